# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Ready queue admission and connection pool sizing.

A *ready queue* holds jobs that can share connections. A *connection group* is the set of queues under one connection
cap. This module only makes decisions; ``dispatch`` opens the connections and runs the jobs.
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

#: Seconds' worth of rate-limited mail kept in memory, matching the precision of the delay queues.
READY_S: Final = 2.0
#: Maximum rate-limited messages kept in memory per queue.
MOST_READY: Final = 50
#: A message that must wait longer than this is parked instead of held in memory.
HOLD_S: Final = 5.0
#: The shortest delay that the delay queues can honor.
SHORTEST_S: Final = 2.0
#: The furthest ahead that a send time can be reserved, regardless of message expiry.
LONGEST_S: Final = 366 * 86_400.0
#: Under congestion, an unthrottled site may hold as much mail as it can send in ``BACKLOG_WINDOW_S``, and at least
#: ``MIN_CAPACITY`` messages. All slow sites together may hold a quarter of the prefetch.
SLOW_S: Final = 20.0
FEW: Final = 20
SLOW_SHARE: Final = 0.25
#: Connection limit until a site answers its first message, in case it is a tarpit. Under congestion the limit is one.
UNPROVEN: Final = 2
#: How long the oldest job must wait before a site counts as slow: if the site is silent, and if it is replying.
JUDGED_AFTER_S: Final = 3.0
LATE_S: Final = 10.0
#: A CPU-bound process that sends at least this fraction of a site's jobs is itself the bottleneck. Parking more mail
#: would only take CPU time away from sending.
OUR_FAULT: Final = 0.1
#: Minimum lifetime of a connection before it yields to another process.
SLICE_S: Final = 1.0
#: How often to check whether other processes need or have released a connection.
CLAIM_RETRY_S: Final = 0.25
#: Initial and maximum parking delay for a slow site's overflow; the delay doubles each time.
FULL_S, FULL_LONGEST_S = 15.0, 300.0

QueueKey = tuple[str | None, Demand, Route, LimitsInForce, DailyCap | None]


@dataclass(eq=False, slots=True)
class Job:
    """A transaction waiting for a connection.

    Attributes:
        transaction: A single-recipient transaction.
        deadline: Event loop time by which the attempt must finish.
        expires_in_s: Seconds until the message expires.
        parked: State saved when the message was last parked, if it was.
        early_s: Seconds by which it returned ahead of schedule; 0 or less if it did not.
        future: Receives the attempt result.
        queued_at: Event loop time at which the job was queued.
        stale_count: Number of stale pooled connections it has hit.
        urgent: Whether it goes ahead of normal-priority jobs.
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
        """The size of the message content."""
        return self.transaction.size_bytes

    def end(self, how: Ending | Exception) -> None:
        """Resolve the job's future, unless it is already done or cancelled."""
        if self.done.done():
            return
        if isinstance(how, Ending):
            self.done.set_result(how)
        else:
            self.done.set_exception(how)

    def has_place(self, line: bytes) -> bool:
        """Return whether the message was parked with a reservation under this key."""
        return bool(line) and self.parked is not None and self.parked.line == line


class Jobs:
    """A two-level priority queue: urgent jobs go first, but normal jobs get a periodic turn."""

    def __init__(self) -> None:
        self._urgent: deque[Job] = deque()
        self._others: deque[Job] = deque()
        self._passed = 0  # urgent jobs since the last normal one

    def __len__(self) -> int:
        return len(self._urgent) + len(self._others)

    def __bool__(self) -> bool:
        return bool(self._others or self._urgent)

    def __iter__(self) -> Iterator[Job]:
        return chain(self._urgent, self._others)

    @property
    def urgent(self) -> int:
        """The number of urgent jobs."""
        return len(self._urgent)

    @property
    def oldest(self) -> Job:
        """The oldest normal job or, if there is none, the newest urgent job."""
        return self._others[0] if self._others else self._urgent[-1]

    @property
    def first(self) -> Job:
        """The next job to run."""
        return self._next_line()[0]

    def add(self, job: Job) -> None:
        """Add *job* at the back of its priority level."""
        (self._urgent if job.urgent else self._others).append(job)

    def put_back(self, job: Job) -> None:
        """Add *job* at the front of its priority level."""
        (self._urgent if job.urgent else self._others).appendleft(job)

    def take_first(self) -> Job:
        """Remove and return the next job to run."""
        job = self._next_line().popleft()
        self._passed = self._passed + 1 if job.urgent and self._others else 0
        return job

    def take_last(self) -> Job:
        """Remove and return the job that would run last."""
        return (self._others or self._urgent).pop()

    def _next_line(self) -> deque[Job]:
        return self._others if self._others and (self._passed >= URGENT_TURNS or not self._urgent) else self._urgent


@dataclass(eq=False, slots=True)
class Group:
    """The ready queues that share a connection cap.

    Attributes:
        counter: Key of the cross-process connection count.
        cap: Connection limit; ``None`` for the configured default, 0 for unlimited.
        connections: This process's connections, including those being opened.
        yielding: Connections that are closing in favor of other processes.
        full_until: When to try again after other processes used up the cap.
        share_requested: Whether another process needed a connection as of ``checked_at``.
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
        """Return the connection limit across all processes."""
        cap = options.delivery_connections_per_site if self.cap is None else self.cap
        return cap or math.inf

    def owes(self, since: float, now: float, options: DeliverOptions, meters: Meters) -> bool:
        """Return whether a connection made at *opened_at* should close to give another process its share."""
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
    """Jobs that can share connections, and their connection pool. Times are event loop times.

    Attributes:
        is_current: Whether a job was added since the limits last changed.
        created_at: When the queue was created.
        connections: Open connections and when each was opened.
        opening: Connections being opened.
        without_slot: How many of those are waiting for an instance-wide slot.
        idle: Wake-up futures of idle connections, most recently used last; true means work, false means close.
        woken: Connections that were woken but have not taken a job yet.
        ceiling: Temporary connection limit, valid until ``ceiling_until``.
        throttled_until: When the rate limits next allow a message.
        connect_throttled_until: When the rate limits next allow a connection.
        busy: Jobs in progress.
        progress_at: When a job last finished, or started after an idle period.
        backlog_throughput: Smoothed jobs per second, measured only while there is a backlog.
        late_s: Wait of the oldest job at the last update; 0 if below the threshold.
        overflow_count: Jobs parked for lack of capacity since the last update.
        parked_count: Jobs parked for lack of capacity that have not returned to this process.
        reply_count: Jobs that got a reply, most recently at ``last_reply_at``.
        completed_count: Jobs completed since the last update.
        throughput: Smoothed jobs per second.
        capacity: Maximum jobs under congestion, including those in progress.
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

    # Pool sizing.

    @property
    def starves(self) -> bool:
        """Whether the queue has jobs but no connection."""
        return bool(self.jobs) and not (self.connections or self.opening)

    def may_open_one(self, now: float, options: DeliverOptions, *, crowded: bool) -> bool:
        """Return whether another connection is both needed and allowed."""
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
        """Return the slow-start connection limit, which keeps unresponsive sites from tying up resources."""
        if crowded and now - max(self.answered_at, self.since) >= JUDGED_AFTER_S:
            return 1
        return max(1 if crowded else UNPROVEN, 2 * self.answered)

    def wake_one(self, *, to_work: bool) -> bool:
        """Wake an idle connection to work or to close; return false if none is idle."""
        if not self.idle:
            return False
        self.idle.pop(-1 if to_work else 0).set_result(to_work)  # reuse the newest so that the oldest can time out
        self.woken += 1
        return True

    def should_yield(self, now: float, options: DeliverOptions) -> bool:
        """Return whether a connection should close so that a starved queue in the group can open one."""
        group = self.group
        if len(group.queues) == 1 or (group.connections < group.most(options) and now >= group.full_until):
            return False
        return any(other.starves and now >= other.held_until for other in group.queues.values())

    # Admission control.

    @property
    def held(self) -> int:
        """The number of waiting and running jobs."""
        return len(self.jobs) + self.busy

    def messages_per_connection(self, options: DeliverOptions) -> int:
        """Return the maximum number of messages per connection."""
        limit = self.limiter.limits.messages_per_connection
        return int(limit.amount) if limit and limit.amount else options.delivery_messages_per_connection

    def interval_s(self, job: Job, options: DeliverOptions) -> float:
        """Return the minimum interval between messages of this job's size, or 0 without rate limits."""
        return self.limiter.interval_s(job.size_bytes, self.messages_per_connection(options))

    @property
    def is_slow(self) -> bool:
        """Whether jobs are overdue and throughput is close to zero."""
        return self.late_s > 0 and self.speed * SLOW_S < FEW

    def look(self, seconds: float, *, now: float, crowded: bool, few: float = FEW, strained: bool = False) -> None:
        """Update the throughput estimates for the last *seconds*, and limit the capacity under congestion."""
        rate = self.done / seconds
        self.pace += (rate - self.pace) * 0.3
        if self.jobs or self.turned_away:  # only a backlog reveals the site's maximum rate
            self.speed += (rate - self.speed) * (0.3 if self.speed else 1.0)
        waited_s = now - self.jobs.oldest.since if self.jobs else 0.0
        if self.busy:  # stalled transactions count as waiting too
            waited_s = max(waited_s, now - self.moved_at)
        is_silent = now - max(self.answered_at, self.since) >= JUDGED_AFTER_S
        self.late_s = waited_s if waited_s >= (JUDGED_AFTER_S if is_silent else LATE_S) else 0.0
        waits_for_others = self.without_slot and not self.connections
        waits_for_us = strained and self.done > OUR_FAULT * (self.done + self.turned_away)
        is_held_back = crowded and self.late_s > 0 and not (waits_for_others or waits_for_us)
        self.room = max(few, self.speed * SLOW_S) if is_held_back else math.inf
        self.done = self.turned_away = 0

    def objection(self, job: Job, options: DeliverOptions, rng: random.Random) -> NotYet | None:
        """Return a postponement if *job* cannot be queued, otherwise ``None``."""
        limits, held = self.limiter.limits, len(self.jobs)
        if self.limiter.day_is_full:
            return self.not_yet(0.0, "warm-up")
        if job.urgent and self.jobs.urgent < FEW:
            return None  # urgent mail bypasses the reservations of parked mail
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
            if job.early_s > SHORTEST_S:  # flushed early, but the limits are unchanged
                return self.not_yet(job.early_s, "throttle", line=limiter.line)
            return None if len(self.jobs) < 2 * room else self.full(job, rng)
        if len(self.jobs) < room and limiter.ahead_s() <= READY_S:
            return None
        return self.sent_away(job, interval_s)

    def put_off(self, job: Job, wait_s: float, options: DeliverOptions) -> NotYet | None:
        """Return a postponement if *wait_s* is too long to hold *job* in memory, otherwise ``None``."""
        if wait_s <= HOLD_S:
            return None
        if job.urgent:  # skip the reservations, which bulk mail may have filled for hours
            return self.not_yet(wait_s, "throttle")
        if job.has_place(self.limiter.line):
            return self.not_yet(wait_s, "throttle", line=self.limiter.line)
        return self.sent_away(job, self.interval_s(job, options))

    def sent_away(self, job: Job, takes_s: float) -> NotYet:
        """Postpone *job* to the next free send time, or to its expiry if that comes first."""
        limiter = self.limiter
        patience_s = min(max(SHORTEST_S, job.patience_s), LONGEST_S)
        place_s = limiter.place(takes_s=takes_s, not_before_s=max(SHORTEST_S, limiter.ahead_s()), within_s=patience_s)
        if place_s is None:
            return self.not_yet(patience_s, "throttle")
        return self.not_yet(place_s, "throttle", line=limiter.line)

    def full(self, job: Job, rng: random.Random) -> NotYet:
        """Postpone *job* because the queue is full, keeping any reservation.

        The delay grows each time, but is capped so that the site does not run out of work.
        """
        times = job.parked.times if job.parked is not None else 0
        self.turned_away += 1
        self.away += 1
        longest_s = min(FULL_LONGEST_S, max(FULL_S, self.away / max(self.speed, 0.01)))
        wait_s = min(longest_s, FULL_S * 2.0 ** min(times, 10)) * rng.uniform(0.5, 1.0)
        return self.not_yet(wait_s, "full", line=self.limiter.line if job.has_place(self.limiter.line) else b"")

    def not_yet(self, wait_s: float, reason: Reason, *, line: bytes = b"") -> NotYet:
        """Return a postponement for this queue's site and source IP."""
        return NotYet(wait_s, reason, line=line, site=self.route.site, source=self.source)
