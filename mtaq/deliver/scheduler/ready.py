# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Ready queues: their jobs, admission control and connection limits.

A *ready queue* holds jobs that can share connections. A *connection group* is the set of queues under one connection
cap. This module only makes decisions; ``dispatch`` opens the connections and runs the jobs.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import deque
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

from mtaq.config import DeliverOptions
from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.connection import OutboundConnection
from mtaq.deliver.routing.router import Route
from mtaq.deliver.scheduler.connection_limiter import ConnectionLimiter
from mtaq.deliver.scheduler.limiter import PathLimiter
from mtaq.deliver.scheduler.pool import SILENT_THRESHOLD_S, ConnectionPool
from mtaq.deliver.tls.policy import TlsRequirement
from mtaq.model.address import Address
from mtaq.model.parking import ParkingReason, ParkingState, Postponed
from mtaq.model.queue_message import MAX_URGENT_STREAK
from mtaq.protocols.smtp.client_commands import Transaction
from mtaq.rules.types.throttle import EffectiveLimits
from mtaq.rules.types.warm_up import DailyCap

#: Seconds' worth of rate-limited mail kept in memory, matching the precision of the delay queues.
READY_WINDOW_S: Final = 2.0
#: Maximum rate-limited messages kept in memory per queue.
MAX_READY: Final = 50
#: A message that must wait longer than this is parked instead of held in memory.
MAX_HOLD_S: Final = 5.0
#: The shortest delay that the delay queues can honor.
MIN_DELAY_S: Final = 2.0
#: The furthest ahead that a send time can be reserved, regardless of message expiry.
MAX_RESERVATION_S: Final = 366 * 86_400.0
#: Under congestion, an unthrottled site may hold as much mail as it can send in ``BACKLOG_WINDOW_S``, and at least
#: ``MIN_CAPACITY`` messages. All slow sites together may hold a quarter of the prefetch.
BACKLOG_WINDOW_S: Final = 20.0
MIN_CAPACITY: Final = 20
SLOW_SITES_PREFETCH_SHARE: Final = 0.25
#: How long the oldest job must wait before a site that is replying counts as slow.
LATE_THRESHOLD_S: Final = 10.0
#: A CPU-bound process that sends at least this fraction of a site's jobs is itself the bottleneck. Parking more mail
#: would only take CPU time away from sending.
CPU_BOUND_SEND_RATIO: Final = 0.1
#: Initial and maximum parking delay for a slow site's overflow; the delay doubles each time.
INITIAL_OVERFLOW_DELAY_S, MAX_OVERFLOW_DELAY_S = 15.0, 300.0
#: Initial parking delay for mail that this instance has no share of a limit for, so that another one gets it soon.
NO_SHARE_DELAY_S: Final = 4.0

QueueKey = tuple[str | None, TlsRequirement, Route, EffectiveLimits, DailyCap | None]


class RulesChanged:
    """The rules changed before the job started, so they must be applied to the message again."""


JobResult = AttemptResult | Postponed | RulesChanged


@dataclass(eq=False, slots=True)
class Job:
    """A message waiting for a connection, and the identical ones that will share its transaction.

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
        is_last_attempt: Whether even a transient failure would be final.
        followers: The jobs to send with this one; see ``combiner``.
        fingerprint: Its key in ``ReadyQueue.leaders``, if it can be combined.
        is_sealed: Whether it has been taken for a transaction, so that no more jobs may follow it.
    """

    transaction: Transaction
    deadline: float
    expires_in_s: float
    parked: ParkingState | None
    early_s: float
    future: asyncio.Future[JobResult]
    queued_at: float
    stale_count: int = 0
    urgent: bool = False
    is_last_attempt: bool = False
    followers: list[Job] = field(default_factory=list)
    fingerprint: Hashable | None = None
    is_sealed: bool = False

    @property
    def members(self) -> list[Job]:
        """This job and its followers, the identical jobs that share its transaction."""
        return [self, *self.followers]

    @property
    def recipient_count(self) -> int:
        """The number of recipients: one for this job and one for each follower."""
        return 1 + len(self.followers)

    @property
    def size_bytes(self) -> int:
        """The size of the message content."""
        return self.transaction.size_bytes

    def resolve(self, outcome: JobResult | Exception) -> None:
        """Resolve the futures of the job and its followers, unless they are already done or cancelled."""
        for follower in self.followers:
            follower.resolve(outcome)
        if self.future.done():
            return
        if isinstance(outcome, Exception):
            self.future.set_exception(outcome)
        else:
            self.future.set_result(outcome)

    def has_reservation(self, reservation_key: bytes) -> bool:
        """Return whether the message reserved a send time in the given rate limit schedule when it was parked."""
        return bool(reservation_key) and self.parked is not None and self.parked.reservation_key == reservation_key


class JobQueue:
    """A two-level priority queue: urgent jobs go first, but normal jobs get a periodic turn.

    Attributes:
        recipient_count: The number of jobs including their followers, which ``len`` does not count.
    """

    def __init__(self) -> None:
        self.recipient_count = 0
        self._urgent_jobs: deque[Job] = deque()
        self._normal_jobs: deque[Job] = deque()
        self._urgent_streak = 0  # urgent jobs since the last normal one

    def __len__(self) -> int:
        return len(self._urgent_jobs) + len(self._normal_jobs)

    def __bool__(self) -> bool:
        return bool(self._normal_jobs or self._urgent_jobs)

    def __iter__(self) -> Iterator[Job]:
        return chain(self._urgent_jobs, self._normal_jobs)

    @property
    def urgent_count(self) -> int:
        """The number of urgent jobs."""
        return len(self._urgent_jobs)

    @property
    def oldest(self) -> Job:
        """The oldest normal job or, if there is none, the newest urgent job."""
        return self._normal_jobs[0] if self._normal_jobs else self._urgent_jobs[-1]

    @property
    def first(self) -> Job:
        """The next job to run."""
        return self._select_next_deque()[0]

    def add(self, job: Job) -> None:
        """Add *job* at the back of its priority level."""
        (self._urgent_jobs if job.urgent else self._normal_jobs).append(job)
        self.recipient_count += job.recipient_count

    def add_follower(self, leader: Job, job: Job) -> None:
        """Attach a job to an identical job in this queue (its leader), so that they share a transaction."""
        leader.followers.append(job)
        self.recipient_count += 1

    def put_back(self, job: Job) -> None:
        """Add *job* at the front of its priority level."""
        (self._urgent_jobs if job.urgent else self._normal_jobs).appendleft(job)
        self.recipient_count += job.recipient_count

    def put_back_combined(self, jobs: Sequence[Job], batch_size: int) -> None:
        """Return jobs to the front of the queue, in order, grouped into transactions of *batch_size* recipients.

        The jobs must not have followers.
        """
        pending = [job for job in jobs if not job.future.done()]  # a cancelled leader would strand its followers
        for start in reversed(range(0, len(pending), batch_size)):
            pending[start].followers = pending[start + 1 : start + batch_size]
            self.put_back(pending[start])

    def move_to_back(self, sender: Address | None) -> None:
        """Let all other senders' jobs go before those of *sender*, within each priority level."""
        self._urgent_jobs = deque(sorted(self._urgent_jobs, key=lambda job: job.transaction.reverse_path == sender))
        self._normal_jobs = deque(sorted(self._normal_jobs, key=lambda job: job.transaction.reverse_path == sender))

    def pop_first(self) -> Job:
        """Remove and return the next job to run."""
        job = self._select_next_deque().popleft()
        self._urgent_streak = self._urgent_streak + 1 if job.urgent and self._normal_jobs else 0
        self.recipient_count -= job.recipient_count
        return job

    def pop_last(self) -> Job:
        """Remove and return the job that would run last."""
        job = (self._normal_jobs or self._urgent_jobs).pop()
        self.recipient_count -= job.recipient_count
        return job

    def _select_next_deque(self) -> deque[Job]:
        return (
            self._normal_jobs
            if self._normal_jobs and (self._urgent_streak >= MAX_URGENT_STREAK or not self._urgent_jobs)
            else self._urgent_jobs
        )


@dataclass(eq=False, slots=True)
class ConnectionGroup:
    """The ready queues that share a connection cap.

    Attributes:
        counter: Key of the cross-process connection count.
        limiter: Shares the cap with other processes.
        cap: Connection limit; ``None`` for the configured default, 0 for unlimited.
        connections: This process's connections, including those being opened.
        yielding: Connections that are closing in favor of other processes, or to back off.
        full_until: When to try again after other processes used up the cap.
        backoff_limit: A lower limit after the site reported overload; see ``backoff``.
    """

    counter: bytes
    limiter: ConnectionLimiter
    cap: int | None = None
    connections: int = 0
    yielding: set[OutboundConnection] = field(default_factory=set)
    full_until: float = 0.0
    backoff_limit: float = math.inf
    queues: dict[QueueKey, ReadyQueue] = field(default_factory=dict)

    def configured_connections(self, options: DeliverOptions) -> float:
        """Return the connection limit across all processes, without any backoff."""
        cap = options.delivery_connections_per_site if self.cap is None else self.cap
        return cap or math.inf

    def max_connections(self, options: DeliverOptions) -> float:
        """Return the current connection limit across all processes."""
        return min(self.configured_connections(options), self.backoff_limit)

    def has_backlog(self, now: float) -> bool:
        """Return whether any job is waiting for a connection, rather than for a rate limit."""
        return any(bool(queue.jobs) and now >= queue.throttled_until for queue in self.queues.values())


@dataclass(eq=False, slots=True)
class ReadyQueue:
    """Jobs that can share connections, and their connection pool. Times are event loop times.

    Attributes:
        is_current: Whether a job was added since the limits last changed.
        throttled_until: When the rate limits next allow a message.
        busy: Jobs in progress, including followers.
        progress_at: When a job last finished, or started after an idle period.
        backlog_throughput: Smoothed jobs per second, measured only while there is a backlog.
        late_s: How long the oldest job had waited at the last update; 0 if below the threshold.
        overflow_count: Jobs parked for lack of capacity since the last update.
        parked_count: Jobs parked for lack of capacity that have not returned to this process.
        completed_count: Jobs completed since the last update.
        throughput: Smoothed jobs per second.
        capacity: Maximum jobs under congestion, including those in progress.
        backoff_limit: A lower connection limit after the site reported overload; see ``backoff``.
        leaders: The latest unfinished job with each fingerprint.
        lingering: Leaders that are waiting for followers before they enter ``jobs``.
        last_large_message: The fingerprint and arrival time of the most recent large message.
        server_max_recipients: The recipient limit that the site's replies revealed; 0 if none.
    """

    group: ConnectionGroup
    key: QueueKey
    route: Route
    source: str | None
    tls: TlsRequirement
    limiter: PathLimiter
    pool: ConnectionPool
    is_current: bool = True
    jobs: JobQueue = field(default_factory=JobQueue)
    throttled_until: float = 0.0
    busy: int = 0
    completed_count: int = 0
    throughput: float = 0.0
    capacity: float = math.inf
    progress_at: float = 0.0
    backlog_throughput: float = 0.0
    late_s: float = 0.0
    overflow_count: int = 0
    parked_count: int = 0
    backoff_limit: float = math.inf
    leaders: dict[Hashable, Job] = field(default_factory=dict)
    lingering: int = 0
    last_large_message: tuple[Hashable, float] = (None, 0.0)
    server_max_recipients: int = 0

    # Pool sizing.

    @property
    def is_starved(self) -> bool:
        """Whether the queue has jobs but no connection."""
        return bool(self.jobs) and not self.pool.size

    def may_open_connection(self, now: float, options: DeliverOptions, *, congested: bool) -> bool:
        """Return whether another connection is both needed and allowed."""
        group = self.group
        return (
            self.pool.may_grow(len(self.jobs), now, congested=congested)
            and group.connections < group.max_connections(options)
            and now >= max(self.throttled_until, group.full_until)
            and self.pool.size < self.backoff_limit
        )

    def exceeds_backoff_limit(self) -> bool:
        """Return whether this queue alone has more connections than the backoff allows."""
        connections = self.pool.connections
        if len(connections) <= self.backoff_limit:
            return False
        return len(connections.keys() - self.group.yielding) > self.backoff_limit

    def should_yield(self, now: float, options: DeliverOptions) -> bool:
        """Return whether a connection should close so that a starved queue in the group can open one."""
        group = self.group
        if len(group.queues) == 1 or (group.connections < group.max_connections(options) and now >= group.full_until):
            return False
        return any(other.is_starved and now >= other.throttled_until for other in group.queues.values())

    # Admission control.

    @property
    def is_rate_limited(self) -> bool:
        """Whether messages are counted against a rate limit or a daily cap."""
        return not self.limiter.is_unlimited

    @property
    def job_count(self) -> int:
        """The number of waiting and running jobs, including followers."""
        return self.jobs.recipient_count + self.busy

    def max_recipients(self, options: DeliverOptions) -> int:
        """Return how many jobs may share a transaction, before the server's LIMITS are known."""
        limiter, limit = self.limiter, options.delivery_max_recipients
        limit = min(limit, self.route.max_recipients or limit, self.server_max_recipients or limit)
        if limiter.counts_recipients:
            limit = min(limit, limiter.burst)
        ready_limit = limiter.limits.ready_messages
        return min(limit, int(ready_limit.amount)) if ready_limit is not None and ready_limit.amount else limit

    @property
    def has_room_for_follower(self) -> bool:
        """Whether a job may bypass ``check_admission`` by following one that is already queued."""
        ready_limit, queued_recipients = self.limiter.limits.ready_messages, self.jobs.recipient_count
        if ready_limit is not None and 0 < ready_limit.amount <= queued_recipients:
            return False
        if self.limiter.counts_recipients and queued_recipients >= min(self.limiter.burst, MAX_READY):
            return False
        return self.job_count < self.capacity

    def forget(self, job: Job) -> None:
        """Stop tracking a finished job.

        If it was cancelled, its followers are cancelled too, because they would otherwise never be sent.
        """
        if self.leaders.get(job.fingerprint) is job:
            del self.leaders[job.fingerprint]
        for follower in job.followers:
            follower.future.cancel()  # no effect on a resolved future

    def messages_per_connection(self, options: DeliverOptions) -> int:
        """Return the maximum number of messages per connection."""
        limit = self.limiter.limits.messages_per_connection
        return int(limit.amount) if limit and limit.amount else options.delivery_messages_per_connection

    def interval_s(self, job: Job, options: DeliverOptions) -> float:
        """Return the minimum interval between transactions like this job's, or 0 without rate limits."""
        return self.limiter.interval_s(job.size_bytes, self.messages_per_connection(options), job.recipient_count)

    @property
    def is_slow(self) -> bool:
        """Whether jobs are overdue and throughput is close to zero."""
        return self.late_s > 0 and self.backlog_throughput * BACKLOG_WINDOW_S < MIN_CAPACITY

    def update_capacity(
        self,
        elapsed_s: float,
        *,
        now: float,
        congested: bool,
        min_capacity: float = MIN_CAPACITY,
        is_cpu_bound: bool = False,
    ) -> None:
        """Update the throughput estimates and, under congestion, limit how many jobs the queue may hold.

        *elapsed_s* is the time since the last update.
        """
        rate = self.completed_count / elapsed_s
        self.throughput += (rate - self.throughput) * 0.3
        if self.jobs or self.overflow_count:  # only a backlog reveals the site's maximum rate
            self.backlog_throughput += (rate - self.backlog_throughput) * (0.3 if self.backlog_throughput else 1.0)
        waited_s = now - self.jobs.oldest.queued_at if self.jobs else 0.0
        if self.busy:  # stalled transactions count as waiting too
            waited_s = max(waited_s, now - self.progress_at)
        threshold_s = SILENT_THRESHOLD_S if self.pool.is_silent(now) else LATE_THRESHOLD_S
        self.late_s = waited_s if waited_s >= threshold_s else 0.0
        waits_for_cpu = is_cpu_bound and self.completed_count > CPU_BOUND_SEND_RATIO * (
            self.completed_count + self.overflow_count
        )
        is_limited = congested and self.late_s > 0 and not (self.pool.is_waiting_for_slot or waits_for_cpu)
        self.capacity = max(min_capacity, self.backlog_throughput * BACKLOG_WINDOW_S) if is_limited else math.inf
        self.completed_count = self.overflow_count = 0

    def check_admission(self, job: Job, options: DeliverOptions, rng: random.Random) -> Postponed | None:
        """Return ``None`` if the job can be queued now, or its postponement if it must be parked."""
        limits, queued_recipients = self.limiter.limits, self.jobs.recipient_count
        if self.is_rate_limited and self.limiter.is_daily_cap_reached:
            return self.postpone(0.0, "warm-up")
        if job.urgent and self.jobs.urgent_count < MIN_CAPACITY:
            return None  # urgent mail bypasses the reservations of parked mail
        interval_s = self.interval_s(job, options) if self.limiter.reservation_key else 0.0
        if limits.ready_messages is not None and 0 < limits.ready_messages.amount <= queued_recipients:
            return self.postpone_with_reservation(job, interval_s) if interval_s else self.postpone_overflow(job, rng)
        if interval_s:
            return self._check_rate_admission(job, interval_s, rng)
        return self.postpone_overflow(job, rng) if self.job_count >= self.capacity else None

    def _check_rate_admission(self, job: Job, interval_s: float, rng: random.Random) -> Postponed | None:
        limiter = self.limiter
        max_queued = min(max(limiter.burst, math.ceil(READY_WINDOW_S / interval_s)), MAX_READY)
        queued_recipients = self.jobs.recipient_count if limiter.counts_recipients else len(self.jobs)
        if job.has_reservation(limiter.reservation_key):
            if job.early_s > MIN_DELAY_S:  # flushed early, but the limits are unchanged
                return self.postpone(job.early_s, "throttle", reservation_key=limiter.reservation_key)
            if queued_recipients < 2 * max_queued:
                return None
            return self._postpone_on_standby(job, interval_s, 0.0) or self.postpone_overflow(job, rng)
        if queued_recipients < max_queued and limiter.backlog_s() <= READY_WINDOW_S:
            return None
        return self.postpone_with_reservation(job, interval_s)

    def postpone_long_wait(
        self, job: Job, wait_s: float, options: DeliverOptions, rng: random.Random
    ) -> Postponed | None:
        """Return a postponement if the job would wait too long to keep in memory, otherwise ``None``."""
        if wait_s <= MAX_HOLD_S:
            return None
        if not self.limiter.reservation_key:  # only a warm-up's share is missing
            return self.postpone_overflow(job, rng, NO_SHARE_DELAY_S)
        if wait_s == math.inf:
            wait_s = NO_SHARE_DELAY_S
        if job.urgent:  # skip the reservations, which bulk mail may have filled for hours
            return self.postpone(wait_s, "throttle")
        if job.has_reservation(self.limiter.reservation_key):
            standby_postponement = self._postpone_on_standby(job, self.interval_s(job, options), wait_s)
            return standby_postponement or self.postpone(
                wait_s, "throttle", reservation_key=self.limiter.reservation_key
            )
        return self.postpone_with_reservation(job, self.interval_s(job, options))

    def _postpone_on_standby(self, job: Job, cost_s: float, wait_s: float) -> Postponed | None:
        """Reserve a new send time for a job whose time was double-booked; ``None`` if the limiter rules that out."""
        return self._reserve_and_postpone(job, cost_s, wait_s, standby=True) if self.limiter.standby_key else None

    def postpone_with_reservation(self, job: Job, cost_s: float) -> Postponed:
        """Postpone *job* to the next free send time, or to its expiry if that comes first."""
        return self._reserve_and_postpone(job, cost_s, self.limiter.backlog_s(), standby=False)

    def _reserve_and_postpone(self, job: Job, cost_s: float, wait_s: float, *, standby: bool) -> Postponed:
        limiter = self.limiter
        horizon_s = min(max(MIN_DELAY_S, job.expires_in_s), MAX_RESERVATION_S)
        reserved_in_s = limiter.reserve(
            cost_s=cost_s, not_before_s=max(MIN_DELAY_S, wait_s), within_s=horizon_s, standby=standby
        )
        if reserved_in_s is None:
            return self.postpone(horizon_s, "throttle")
        return self.postpone(reserved_in_s, "throttle", reservation_key=limiter.reservation_key)

    def postpone_overflow(
        self, job: Job, rng: random.Random, initial_delay_s: float = INITIAL_OVERFLOW_DELAY_S
    ) -> Postponed:
        """Postpone *job* because the queue is full, keeping any reservation.

        The delay grows each time, but is capped so that the site does not run out of work.
        """
        park_count = job.parked.park_count if job.parked is not None else 0
        self.overflow_count += job.recipient_count
        self.parked_count += job.recipient_count
        max_wait_s = min(
            MAX_OVERFLOW_DELAY_S, max(INITIAL_OVERFLOW_DELAY_S, self.parked_count / max(self.backlog_throughput, 0.01))
        )
        wait_s = min(max_wait_s, initial_delay_s * 2.0 ** min(park_count, 10)) * rng.uniform(0.5, 1.0)
        return self.postpone(
            wait_s,
            "full",
            reservation_key=self.limiter.reservation_key if job.has_reservation(self.limiter.reservation_key) else b"",
        )

    def postpone(self, wait_s: float, reason: ParkingReason, *, reservation_key: bytes = b"") -> Postponed:
        """Build the postponement that parks a message, filling in this queue's site and source IP."""
        return Postponed(wait_s, reason, reservation_key=reservation_key, site=self.route.site, source=self.source)
