# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Ready queues: which job may wait in one, and how many connections does it get?

A *ready queue* holds the jobs that may share connections, and knows those connections; a *group* is all queues under
one cap on connections. Decides only: connections are opened, and jobs are carried, by ``mtaq.deliver.dispatch``.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

from mtaq.config import DeliverOptions
from mtaq.deliver.connection import Connection
from mtaq.deliver.ending import Ending
from mtaq.deliver.limiter import Limiter, is_wanted
from mtaq.deliver.meters import Meters
from mtaq.deliver.parking import NotYet, Parked, Reason
from mtaq.deliver.route import Route
from mtaq.deliver.tls_policy import Demand
from mtaq.model.parcel import URGENT_TURNS
from mtaq.smtp.client_commands import Transaction
from mtaq.state.kinds.throttle import LimitsInForce
from mtaq.state.kinds.warm_up import DailyCap

#: Under a rate, so much time's worth of messages is held ready: the delay queues are precise to two seconds.
READY_S: Final = 2.0
#: And no more than this.
MOST_READY: Final = 50
#: A message whose turn is further away than this is not held for it.
HOLD_S: Final = 5.0
#: Nobody is sent away for less: the delay queues could not keep it.
SHORTEST_S: Final = 2.0
#: No line is longer, though some message's patience may be.
LONGEST_S: Final = 366 * 86_400.0
#: When memory is short, a site without rates holds what it can send in this time, but always a few messages. The slow
#: ones together hold a quarter of the prefetch, however many they are.
SLOW_S: Final = 20.0
FEW: Final = 20
SLOW_SHARE: Final = 0.25
#: Connections of a site that never answered a message, which may be a tarpit; with memory short, one.
UNPROVEN: Final = 2
#: Slow is a site whose first message has waited so long while it said nothing; and so long although it answers others.
JUDGED_AFTER_S: Final = 3.0
LATE_S: Final = 10.0
#: A site is not slow when we are: when this process has no time left, and so much of what it does for the site is
#: sending. Sending mail away then costs the time in which it could go.
OUR_FAULT: Final = 0.1
#: A connection works at least so long before it is closed for the sake of another process.
SLICE_S: Final = 1.0
#: How often it is looked whether other processes want a connection, or have one to spare.
CLAIM_RETRY_S: Final = 0.25
#: Waits of what a slow site has no room for; doubled each time, up to the last.
FULL_S, FULL_LONGEST_S = 15.0, 300.0

QueueKey = tuple[str | None, Demand, Route, LimitsInForce, DailyCap | None]


@dataclass(eq=False, slots=True)
class Job:
    """One transaction that waits for a connection.

    Attributes:
        transaction: With one forward-path.
        deadline: The loop's time at which the attempt must have ended.
        patience_s: Seconds after which its message would have expired.
        parked: What it remembers of waiting in the delay queues; ``None`` when it did not.
        early_s: How much too early it came back from there; at most 0 when it did not.
        done: Where its ending goes.
        since: The loop's time at which it came.
        stale: How many reused connections failed under it.
        urgent: It passes those that are not.
    """

    transaction: Transaction
    deadline: float
    patience_s: float
    parked: Parked | None
    early_s: float
    done: asyncio.Future[Ending]
    since: float
    stale: int = 0
    urgent: bool = False

    @property
    def size_bytes(self) -> int:
        """Of its content."""
        return self.transaction.size_bytes

    def end(self, how: Ending | Exception) -> None:
        """Return *how* it ended to its caller, unless that has given up."""
        if self.done.done():
            return
        if isinstance(how, Ending):
            self.done.set_result(how)
        else:
            self.done.set_exception(how)

    def has_place(self, line: bytes) -> bool:
        """Does it come back for its place in *line*?"""
        return bool(line) and self.parked is not None and self.parked.line == line


class Jobs:
    """Jobs in the order in which they begin: urgent ones first, but now and then one of the others."""

    def __init__(self) -> None:
        self._urgent: deque[Job] = deque()
        self._others: deque[Job] = deque()
        self._passed = 0  # urgent ones since one of the others had its turn

    def __len__(self) -> int:
        return len(self._urgent) + len(self._others)

    def __bool__(self) -> bool:
        return bool(self._others or self._urgent)

    def __iter__(self) -> Iterator[Job]:
        return chain(self._urgent, self._others)

    @property
    def urgent(self) -> int:
        """How many are urgent."""
        return len(self._urgent)

    @property
    def oldest(self) -> Job:
        """The one that has waited longest of those that are not urgent, if there are any."""
        return self._others[0] if self._others else self._urgent[-1]

    @property
    def first(self) -> Job:
        """The one that begins next."""
        return self._next_line()[0]

    def add(self, job: Job) -> None:
        """Put *job* behind its like."""
        (self._urgent if job.urgent else self._others).append(job)

    def put_back(self, job: Job) -> None:
        """Put *job* before its like."""
        (self._urgent if job.urgent else self._others).appendleft(job)

    def take_first(self) -> Job:
        """Take out the one that begins next."""
        job = self._next_line().popleft()
        self._passed = self._passed + 1 if job.urgent and self._others else 0
        return job

    def take_last(self) -> Job:
        """Take out the one that would begin last."""
        return (self._others or self._urgent).pop()

    def _next_line(self) -> deque[Job]:
        return self._others if self._others and (self._passed >= URGENT_TURNS or not self._urgent) else self._urgent


@dataclass(eq=False, slots=True)
class Group:
    """Every connection under one cap.

    Attributes:
        counter: Under what the processes of the instance count them together.
        cap: Of them; ``None`` for what the configuration says, 0 for none.
        connections: Of this process, being opened ones included.
        leaving: Of those, which close so that other processes have a share.
        full_until: No connection is opened before: others have them all.
        wanted: Does another process want one, as far as was seen at ``asked_at``?
    """

    counter: bytes
    cap: int | None = None
    connections: int = 0
    leaving: set[Connection] = field(default_factory=set)
    full_until: float = 0.0
    wanted: bool = False
    asked_at: float = 0.0
    queues: dict[QueueKey, ReadyQueue] = field(default_factory=dict)

    def most(self, options: DeliverOptions) -> float:
        """Return how many connections there may be, in all processes together."""
        cap = options.delivery_connections_per_site if self.cap is None else self.cap
        return cap or math.inf

    def owes(self, since: float, now: float, options: DeliverOptions, meters: Meters) -> bool:
        """Should a connection that works *since* then close, because another process has less than its share?"""
        if meters.processes == 1 or now - since < SLICE_S:
            return False
        if self.connections - len(self.leaving) <= self.most(options) / meters.processes:
            return False
        if now >= self.asked_at + CLAIM_RETRY_S:
            self.asked_at = now
            self.wanted = is_wanted(meters, self.counter)
        return self.wanted


@dataclass(eq=False, slots=True)
class ReadyQueue:
    """Jobs that may share connections, and those connections.

    Attributes:
        is_current: Was a job put in since limits were last changed?
        since: When it was made.
        connections: Those that are ready for work or working, each with the loop's time when it was opened.
        opening: Connections being opened.
        without_slot: Of those, how many wait until the instance may have one more.
        idle: Connections without work, the most recently used last; true wakes one to work, false to close.
        woken: Of those, how many have been woken and did not yet take a job.
        ceiling: No more connections than this until ``ceiling_until``.
        held_until: No message begins before, by its limits.
        closed_until: No connection is opened before, by its limits.
        busy: Jobs that are being carried.
        moved_at: When a job was last taken up after a rest, or ended.
        speed: Jobs a second, lately, while others waited.
        late_s: How long its oldest job had waited at the last look; 0 when none did, or it may not be judged yet.
        turned_away: For want of room, since the last look.
        away: Jobs that were sent away for want of room, and did not come back to this process.
        answered: Jobs that ended with a reply; ``answered_at`` is the loop's time of the last one.
        done: Jobs carried since the last look.
        pace: Jobs a second, lately.
        room: Jobs it may hold while memory is short, those being carried included.
    """

    group: Group
    key: QueueKey
    route: Route
    source: str | None
    tls: Demand
    limiter: Limiter
    since: float
    is_current: bool = True
    jobs: Jobs = field(default_factory=Jobs)
    connections: dict[Connection, float] = field(default_factory=dict)
    opening: int = 0
    without_slot: int = 0
    idle: list[asyncio.Future[bool]] = field(default_factory=list)
    woken: int = 0
    ceiling: int = 0
    ceiling_until: float = 0.0
    held_until: float = 0.0
    closed_until: float = 0.0
    busy: int = 0
    answered: int = 0
    answered_at: float = -math.inf
    done: int = 0
    pace: float = 0.0
    room: float = math.inf
    moved_at: float = 0.0
    speed: float = 0.0
    late_s: float = 0.0
    turned_away: int = 0
    away: int = 0

    # How many connections?

    @property
    def starves(self) -> bool:
        """Is there work, and no connection to do it?"""
        return bool(self.jobs) and not (self.connections or self.opening)

    def may_open_one(self, now: float, options: DeliverOptions, *, crowded: bool) -> bool:
        """Is there work for one more connection, and may this process open it?"""
        group, connections = self.group, len(self.connections) + self.opening
        return (
            len(self.jobs) > self.opening + self.woken
            and self.opening < max(1, len(self.connections))
            and group.connections < group.most(options)
            and now >= max(self.held_until, self.closed_until, group.full_until)
            and (connections < self.ceiling or now >= self.ceiling_until)
            and connections < self.most_connections(now, crowded=crowded)
        )

    def most_connections(self, now: float, *, crowded: bool) -> int:
        """Return how many connections it has earned: what never answers must not double them, nor fill the memory."""
        if crowded and now - max(self.answered_at, self.since) >= JUDGED_AFTER_S:
            return 1
        return max(1 if crowded else UNPROVEN, 2 * self.answered)

    def wake_one(self, *, to_work: bool) -> bool:
        """Wake a connection that rests, to work or to close; false when none does."""
        if not self.idle:
            return False
        self.idle.pop(-1 if to_work else 0).set_result(to_work)  # those used longest ago may grow old and close
        self.woken += 1
        return True

    def should_yield(self, now: float, options: DeliverOptions) -> bool:
        """Has another queue under the same cap no connection, and can it have none while one of these works on?"""
        group = self.group
        if len(group.queues) == 1 or (group.connections < group.most(options) and now >= group.full_until):
            return False
        return any(other.starves and now >= other.held_until for other in group.queues.values())

    # How many jobs?

    @property
    def held(self) -> int:
        """How many jobs wait here or are being carried."""
        return len(self.jobs) + self.busy

    def messages_per_connection(self, options: DeliverOptions) -> int:
        """Return how many messages a connection carries."""
        limit = self.limiter.limits.messages_per_connection
        return int(limit.amount) if limit and limit.amount else options.delivery_messages_per_connection

    def interval_s(self, job: Job, options: DeliverOptions) -> float:
        """Return how far apart messages like *job*'s can go; 0 without rates."""
        return self.limiter.interval_s(job.size_bytes, self.messages_per_connection(options))

    @property
    def is_slow(self) -> bool:
        """Did it keep its messages waiting, and hardly take any?"""
        return self.late_s > 0 and self.speed * SLOW_S < FEW

    def look(self, seconds: float, *, now: float, crowded: bool, few: float = FEW, strained: bool = False) -> None:
        """See how fast it is, *seconds* after the last look; when memory is short, it may hold so much and no more.

        *strained* is a process that has no time left.
        """
        rate = self.done / seconds
        self.pace += (rate - self.pace) * 0.3
        if self.jobs or self.turned_away:  # else it was not to be seen how fast it could be
            self.speed += (rate - self.speed) * (0.3 if self.speed else 1.0)
        waited_s = now - self.jobs.oldest.since if self.jobs else 0.0
        if self.busy:  # what is under way and does not come to its end waits as well
            waited_s = max(waited_s, now - self.moved_at)
        is_silent = now - max(self.answered_at, self.since) >= JUDGED_AFTER_S
        self.late_s = waited_s if waited_s >= (JUDGED_AFTER_S if is_silent else LATE_S) else 0.0
        waits_for_others = self.without_slot and not self.connections
        waits_for_us = strained and self.done > OUR_FAULT * (self.done + self.turned_away)
        is_held_back = crowded and self.late_s > 0 and not (waits_for_others or waits_for_us)
        self.room = max(few, self.speed * SLOW_S) if is_held_back else math.inf
        self.done = self.turned_away = 0

    def objection(self, job: Job, options: DeliverOptions, rng: random.Random) -> NotYet | None:
        """Return why *job* cannot wait here; ``None`` when it can."""
        limits, held = self.limiter.limits, len(self.jobs)
        if self.limiter.day_is_full:
            return self.not_yet(0.0, "warm-up")
        if job.urgent and self.jobs.urgent < FEW:
            return None  # not behind the line of those that wait elsewhere; it takes the next turn there is
        interval_s = self.interval_s(job, options) if self.limiter.line else 0.0
        if limits.ready_messages is not None and 0 < limits.ready_messages.amount <= held:
            return self.sent_away(job, interval_s) if interval_s else self.full(job, rng)
        if interval_s:
            return self._objection_of_rate(job, interval_s, rng)
        return self.full(job, rng) if self.held >= self.room else None

    def _objection_of_rate(self, job: Job, interval_s: float, rng: random.Random) -> NotYet | None:
        limiter = self.limiter
        room = min(max(limiter.burst, math.ceil(READY_S / interval_s)), MOST_READY)
        if job.has_place(limiter.line):
            if job.early_s > SHORTEST_S:  # somebody sent it forward, and the limits are what they were
                return self.not_yet(job.early_s, "throttle", line=limiter.line)
            return None if len(self.jobs) < 2 * room else self.full(job, rng)
        if len(self.jobs) < room and limiter.ahead_s() <= READY_S:
            return None
        return self.sent_away(job, interval_s)

    def put_off(self, job: Job, wait_s: float, options: DeliverOptions) -> NotYet | None:
        """Return how *job*, the first, waits elsewhere for a turn so far away; ``None`` when it can be held here."""
        if wait_s <= HOLD_S:
            return None
        if job.urgent:  # not behind the line, in which a newsletter may have hours
            return self.not_yet(wait_s, "throttle")
        if job.has_place(self.limiter.line):
            return self.not_yet(wait_s, "throttle", line=self.limiter.line)
        return self.sent_away(job, self.interval_s(job, options))

    def sent_away(self, job: Job, takes_s: float) -> NotYet:
        """Return *job*'s place in the line, or the end of its message's life."""
        limiter = self.limiter
        patience_s = min(max(SHORTEST_S, job.patience_s), LONGEST_S)
        place_s = limiter.place(takes_s=takes_s, not_before_s=max(SHORTEST_S, limiter.ahead_s()), within_s=patience_s)
        if place_s is None:
            return self.not_yet(patience_s, "throttle")
        return self.not_yet(place_s, "throttle", line=limiter.line)

    def full(self, job: Job, rng: random.Random) -> NotYet:
        """Say that there is no room for *job*; a place in the line that it has is kept.

        Each time it waits longer, but not so long that the site would have nothing to do.
        """
        times = job.parked.times if job.parked is not None else 0
        self.turned_away += 1
        self.away += 1
        longest_s = min(FULL_LONGEST_S, max(FULL_S, self.away / max(self.speed, 0.01)))
        wait_s = min(longest_s, FULL_S * 2.0 ** min(times, 10)) * rng.uniform(0.5, 1.0)
        return self.not_yet(wait_s, "full", line=self.limiter.line if job.has_place(self.limiter.line) else b"")

    def not_yet(self, wait_s: float, reason: Reason, *, line: bytes = b"") -> NotYet:
        """Say that a job has to wait elsewhere."""
        return NotYet(wait_s, reason, line=line, site=self.route.site, source=self.source)
