# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Ready queues and the connection pools that drain them.

There is one ready queue per combination of route, source IP, TLS requirement, credentials and limits. Connections ramp
up while jobs wait: the pool starts with one and then doubles, up to a cap shared by all processes. Growth is also
limited to two connections for each message that the site has replied to. A connection closes when it is idle, reaches
its message limit, or must yield to a starved queue or process.

If a queue has no connection and cannot open one, all its jobs fail together, so a dead host costs one timeout rather
than one per message. Each connection holds an instance-wide slot; mail that gets no slot in time returns to the outbox
unchanged. Throttled or overflowing mail is ``Postponed``, which is not an attempt. An unexpected exception fails
its job, never the dispatcher.

See docs/develop/scheduler.md for limits, connection sharing between processes, combined transactions and backoff.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.category import reply_signature
from mtaq.deliver.combine import count_within_limits, merge_transactions
from mtaq.deliver.connection import OutboundConnection
from mtaq.deliver.connector import Connector
from mtaq.deliver.live_options import LiveOptions
from mtaq.deliver.routing.router import Route
from mtaq.deliver.scheduler.backoff import LAST_CONNECTION_PAUSE_S, ConnectionBackoff, OnBackoff
from mtaq.deliver.scheduler.cluster_limiter import create_connection_limiter, create_limiter
from mtaq.deliver.scheduler.combiner import Combiner
from mtaq.deliver.scheduler.connection_limiter import CLAIM_RETRY_S, TIME_SLICE_S
from mtaq.deliver.scheduler.counters import DeliveryCounters
from mtaq.deliver.scheduler.cpu_load import CpuMonitor
from mtaq.deliver.scheduler.pool import ConnectionPool
from mtaq.deliver.scheduler.ready import (
    MIN_CAPACITY,
    NO_SHARE_DELAY_S,
    SLOW_SITES_PREFETCH_SHARE,
    ConnectionGroup,
    Job,
    JobResult,
    ReadyQueue,
    RulesChanged,
)
from mtaq.deliver.scheduler.resend import Resend, needs_new_connection, plan_resend
from mtaq.deliver.scheduler.slots import SlotQueue
from mtaq.deliver.stored_body import MEMORY_WAIT_S, NoMemoryForBody
from mtaq.deliver.tls.policy import TlsRequirement
from mtaq.limits.slots import ConnectionSlots
from mtaq.model.errors import ShuttingDown
from mtaq.model.parking import ParkingState, Postponed
from mtaq.protocols.smtp.client_commands import Transaction
from mtaq.rules.types.throttle import NO_LIMITS, EffectiveLimits
from mtaq.rules.types.warm_up import DailyCap
from mtaq.telemetry.metrics import gauge

SWEEP_INTERVAL_S: Final = 1.0
#: Above this CPU utilization, the process itself is considered the bottleneck.
CPU_BOUND_THRESHOLD: Final = 0.7
#: How many stale pooled connections a job may hit before the failure counts as its result.
MAX_STALE_RETRIES: Final = 5
#: Time given to another process to open a connection after we close one for it.
YIELD_S: Final = 0.75
#: Minimum wait for a rate limit, to avoid busy polling.
MIN_HOLD_S: Final = 0.001
#: Rule changes within this interval trigger a single recheck.
RECHECK_DEBOUNCE_S: Final = 0.1

CONNECTIONS: Final = gauge("mtaq_delivery_connections", "Outbound SMTP connections, including those being opened.")
READY: Final = gauge("mtaq_delivery_ready", "Routed messages waiting for a connection or a rate limit.")


@dataclass(slots=True)
class _HeldResources:
    """Resources that a connection task has acquired and must release on exit."""

    slot: int | None = None
    connection: OutboundConnection | None = None


@dataclass(slots=True)
class _Session:
    """A connection, and the part of its history that decides what else may be sent over it.

    Attributes:
        domains: The recipient domains so far; tracked only if the server limits their number.
        rejections: The ``reply_signature`` of each rejection so far.
        is_retired: Whether the next job needs a new connection.
    """

    connection: OutboundConnection
    domains: set[str] = field(default_factory=set)
    rejections: set[str] = field(default_factory=set)
    is_retired: bool = False


class Dispatcher:
    """Assigns jobs to connections."""

    def __init__(
        self,
        options: LiveOptions,
        *,
        connector: Connector,
        slots: ConnectionSlots,
        counters: DeliveryCounters,
        rng: random.Random,
        on_full: Callable[[], None],
        is_congested: Callable[[], bool] = lambda: False,
        on_backoff: OnBackoff = lambda queue, overload, result: None,
        prefetch: int = 1000,
    ) -> None:
        """Create an idle dispatcher.

        Args:
            on_full: Called periodically while the instance has no free connection slot.
            is_congested: Returns whether so many messages are in flight that mail for slow sites must be parked.
            on_backoff: Called when a reply has lowered a site's connection limit.
            prefetch: Maximum number of messages in flight.
        """
        self.options = options
        self._connector = connector
        self._counters = counters
        self._connection_slots = slots
        self._rng = rng
        self._is_congested = is_congested
        self._prefetch = prefetch
        self._slots = SlotQueue(slots, close_idle=lambda: _close_one_idle(self.queues()), on_full=on_full)
        self._combiner = Combiner(admit=self._admit, max_lingering=prefetch // 2)
        self._backoff = ConnectionBackoff(counters, slots, on_backoff)
        self._loop = asyncio.get_running_loop()
        self._groups: dict[bytes, ConnectionGroup] = {}
        self._connection_tasks: set[asyncio.Task[None]] = set()
        self._stopping = False
        self._recheck_timer: asyncio.TimerHandle | None = None
        self._cpu_monitor = CpuMonitor()
        self._sweep_timer = self._loop.call_later(SWEEP_INTERVAL_S, self._sweep)

    async def deliver(
        self,
        transaction: Transaction,
        route: Route,
        *,
        source: str | None,
        tls: TlsRequirement,
        deadline: float,
        limits: EffectiveLimits = NO_LIMITS,
        daily: DailyCap | None = None,
        parked: ParkingState | None = None,
        early_s: float = 0.0,
        expires_in_s: float = math.inf,
        is_last_attempt: bool = False,
        urgent: bool = False,
    ) -> JobResult:
        """Run *transaction* over a connection to *route*; return the result, or why no attempt was made.

        The transaction has one recipient. It may be combined with identical ones.

        Args:
            deadline: Event loop time by which the attempt must finish.
            limits: The limits for this source IP and destination.
            daily: The daily warm-up cap, if any.
            parked: State saved when the message was last parked.
            early_s: Seconds by which the parked message returned ahead of schedule.
            expires_in_s: Seconds until the message expires.
            is_last_attempt: Whether even a transient failure would be final.
            urgent: Whether the message goes ahead of normal-priority mail.

        Raises:
            ShuttingDown: No attempt was made.
        """
        if self._stopping:
            raise ShuttingDown
        queue = self._get_queue(route, source, tls, limits, daily)
        job = Job(
            transaction,
            deadline,
            expires_in_s,
            parked,
            early_s,
            self._loop.create_future(),
            self._loop.time(),
            urgent=urgent,
            is_last_attempt=is_last_attempt,
        )
        if parked is not None and parked.park_count and queue.parked_count:
            queue.parked_count -= 1
        max_recipients = queue.max_recipients(self.options.current)
        if max_recipients == 1 or not self._combiner.collect(queue, job, max_recipients):
            self._admit(queue, job)
        try:
            return await job.future
        finally:
            queue.forget(job)

    def _admit(self, queue: ReadyQueue, job: Job) -> None:
        """Add a job to its ready queue, or postpone it if the queue cannot accept it now."""
        postponement = None if job.future.done() else queue.check_admission(job, self.options.current, self._rng)
        if postponement is not None:
            job.resolve(postponement)
        if job.future.done():
            self._drop_if_empty(queue)
        else:
            queue.jobs.add(job)
            self._dispatch(queue)

    def _get_queue(
        self, route: Route, source: str | None, tls: TlsRequirement, limits: EffectiveLimits, daily: DailyCap | None
    ) -> ReadyQueue:
        """Return the ready queue for these connection parameters, creating it if needed."""
        cap = limits.connections
        counter_key = b"site " + route.site.encode() if cap is None else b"connections " + cap.counter
        group = self._groups.get(counter_key)
        if group is None:
            connection_limiter = create_connection_limiter(self._counters, self._connection_slots)
            group = self._groups[counter_key] = ConnectionGroup(counter_key, connection_limiter)
        group.cap = None if cap is None else int(cap.amount)
        key = (source, tls, route, limits, daily)
        queue = group.queues.get(key)
        if queue is None:
            limiter = create_limiter(limits, daily, self._counters, partial(self._get_connection_limit, group))
            pool = ConnectionPool(self._loop.time())
            queue = group.queues[key] = ReadyQueue(group, key, route, source, tls, limiter, pool)
        queue.is_current = True
        return queue

    def _get_connection_limit(self, group: ConnectionGroup) -> tuple[bytes, float]:
        return group.counter, group.configured_connections(self.options.current)

    # Connection lifecycle.

    async def _run_connection(self, queue: ReadyQueue) -> None:
        """Acquire a slot, open a connection, run jobs on it until it is no longer needed, and close it."""
        pool, resources = queue.pool, _HeldResources()
        try:
            pool.without_slot += 1
            try:
                slot = resources.slot = await self._slots.acquire()
            finally:
                pool.without_slot -= 1
            if slot is None:
                return
            CONNECTIONS.inc()
            if not self._claim_connection(queue, slot):
                return
            try:
                try_acquire = partial(self._try_acquire_connection, queue)
                connection = await self._connector.open(queue.route, queue.source, queue.tls, try_acquire)
            except Exception as error:  # the waiting jobs receive and log it
                self._handle_open_failure(queue, error)
                return
            if isinstance(connection, AttemptResult):
                self._handle_open_failure(queue, connection)
                return
            resources.connection = connection
            pool.add(connection, self._loop.time())
            await self._run_jobs(queue, _Session(connection))
            await connection.close()
        finally:
            self._release_connection(queue, resources)

    async def _run_jobs(self, queue: ReadyQueue, session: _Session) -> None:
        """Run jobs on an open connection until it is used up, idle for too long, or needed elsewhere."""
        group, connection, now = queue.group, session.connection, self._loop.time
        opened_at, max_messages = (
            queue.pool.connections[connection],
            queue.messages_per_connection(self.options.current),
        )
        while connection.is_usable and connection.message_count < max_messages and not session.is_retired:
            if self._stopping or queue.should_yield(now(), self.options.current):
                return
            if connection in group.yielding or queue.exceeds_backoff_limit():
                group.yielding.add(connection)
                return
            if group.limiter.should_yield(group, opened_at, now(), self.options.current):
                group.yielding.add(connection)
                group.full_until = self._schedule_dispatch(group, YIELD_S)
                return
            job = self._next_job(queue, session)
            if job is not None:
                jobs = self._take_batch_members(queue, session, job)
                self._grow_pool(queue)  # for the remaining jobs
                await self._run_transaction(queue, session, jobs)
                continue
            if session.is_retired or self._slots.waiting or not queue.is_current:
                return
            if not await queue.pool.wait_for_job(connection, self.options.current.delivery_idle):
                return

    def _take_batch_members(self, queue: ReadyQueue, session: _Session, leader: Job) -> list[Job]:
        """Return the jobs to send in one transaction, as many as the server and the rate limits allow.

        The leader is always included. Followers that do not fit return to the queue.
        """
        jobs, extensions = leader.members, session.connection.extensions
        leader.is_sealed, leader.followers = True, []
        if len(jobs) > 1:
            max_count = count_within_limits([job.transaction for job in jobs], extensions, session.domains)
            count = 1
            while count < max_count and (queue.limiter.is_unlimited or queue.limiter.try_acquire_recipient()):
                count += 1
            queue.jobs.put_back_combined(jobs[count:], len(jobs))
            jobs = jobs[:count]
        if extensions.max_recipient_domains is not None:
            session.domains.update([job.transaction.forward_paths[0].domain for job in jobs])
        return jobs

    async def _run_transaction(self, queue: ReadyQueue, session: _Session, jobs: list[Job]) -> None:
        if not queue.busy:
            queue.progress_at = self._loop.time()
        queue.busy += len(jobs)
        try:
            transaction = (
                jobs[0].transaction if len(jobs) == 1 else merge_transactions([job.transaction for job in jobs])
            )
            results = await session.connection.deliver(transaction, jobs[0].deadline)
        except Exception as error:  # fail only these jobs; their callers log the error
            session.connection.abort()
            for job in jobs:
                job.resolve(Postponed(MEMORY_WAIT_S, "storage") if isinstance(error, NoMemoryForBody) else error)
            return
        except BaseException:
            for job in jobs:
                job.future.cancel()
            raise
        finally:
            queue.busy -= len(jobs)
            queue.progress_at = self._loop.time()
        self._finish_transaction(queue, session, jobs, results)

    def _finish_transaction(
        self, queue: ReadyQueue, session: _Session, jobs: list[Job], results: list[AttemptResult]
    ) -> None:
        """Give each job its result, or put it back if it failed only because of the connection or the other jobs."""
        first_result = results[0]
        queue.completed_count += len(jobs)
        if first_result.code is not None:
            queue.pool.record_reply(queue.progress_at)
        if len(jobs) == 1 and first_result.result == "accepted":
            jobs[0].resolve(first_result)
            return
        sender = jobs[0].transaction.reverse_path
        connection_count = self._backoff.react(queue, results, "" if sender is None else str(sender))
        if connection_count > queue.backoff_limit:
            queue.group.yielding.add(session.connection)
        elif connection_count == 1:
            queue.throttled_until = self._schedule_dispatch(queue.group, LAST_CONNECTION_PAUSE_S)
            queue.jobs.move_to_back(sender)  # the limit may be this sender's, even if the reply does not say so

        resend = self._plan_resend(queue, session, jobs, results)
        if resend.is_server_limit:
            queue.server_max_recipients = resend.batch_size
        jobs_to_resend = {*resend.alone, *resend.together}
        for job, result in zip(jobs, results, strict=True):
            if result.result == "error":
                session.rejections.add(reply_signature(result))
            if job not in jobs_to_resend:
                job.resolve(result)
            elif self._stopping:
                job.resolve(ShuttingDown())
        if jobs_to_resend and not self._stopping:
            queue.jobs.put_back_combined(resend.alone, 1)
            queue.jobs.put_back_combined(resend.together, resend.batch_size)
            queue.pool.wake_one(to_work=True)  # this connection may be about to close

    def _plan_resend(
        self, queue: ReadyQueue, session: _Session, jobs: list[Job], results: list[AttemptResult]
    ) -> Resend:
        if results[0].stale and jobs[0].stale_count < MAX_STALE_RETRIES:
            jobs[0].stale_count += 1
            return Resend(together=jobs, batch_size=len(jobs))
        if len(jobs) > 1 and results[0].state != "mailfrom":
            return plan_resend(jobs, results, queue.route, self._loop.time())
        is_reused = session.connection.message_count > 1
        if is_reused and needs_new_connection(jobs[0], results[0], session.rejections, queue.route):
            session.is_retired = True
            return Resend(together=jobs, batch_size=len(jobs))
        return Resend()

    def _next_job(self, queue: ReadyQueue, session: _Session) -> Job | None:
        """Pop the next job; return ``None`` if the queue is empty or rate-limited, or the job needs a new session."""
        limiter = queue.limiter
        while queue.jobs and self._loop.time() >= queue.throttled_until:
            job = queue.jobs.first
            if session.domains and not count_within_limits(
                [job.transaction], session.connection.extensions, session.domains
            ):
                session.is_retired = True
                return None
            if not (job.future.done() or limiter.is_unlimited):
                wait_s = limiter.try_acquire_message(job.size_bytes)
                if wait_s > 0:
                    self._throttle(queue, job, wait_s)
                    continue
                if not limiter.try_acquire_daily():
                    if not limiter.is_daily_cap_reached:  # other instances hold the rest of the cap
                        self._throttle(queue, job, CLAIM_RETRY_S)
                        continue
                    job.resolve(queue.postpone(0.0, "warm-up"))
            queue.jobs.pop_first()
            if not job.future.done():
                return job
        return None

    def _throttle(self, queue: ReadyQueue, job: Job, wait_s: float) -> None:
        """Pause the queue until the rate limit admits *job*, or postpone the job if the wait is long."""
        postponement = queue.postpone_long_wait(job, wait_s, self.options.current, self._rng)
        if postponement is None:
            queue.throttled_until = self._schedule_dispatch(queue.group, wait_s)
        else:
            job.resolve(postponement)

    def _claim_connection(self, queue: ReadyQueue, slot: int) -> bool:
        """Claim a share of the cross-process connection cap; return false if none is needed or allowed."""
        self._backoff.refresh(queue)
        group, max_connections = queue.group, queue.group.max_connections(self.options.current)
        while queue.jobs and queue.jobs.first.future.done():
            queue.jobs.pop_first()
        if not queue.jobs:
            return False
        wait_s = group.limiter.try_claim(group, slot, self.options.current) if max_connections < math.inf else 0.0
        if wait_s == math.inf:
            self._postpone_for_lack_of_permit(queue)
        if wait_s > 0:
            group.limiter.request_fair_share(group, self.options.current)
            group.full_until = self._schedule_dispatch(group, CLAIM_RETRY_S)
            return False
        wait_s = queue.limiter.try_acquire_connection()
        if wait_s == math.inf:
            self._postpone_for_lack_of_permit(queue)
        if wait_s > 0:
            retry_s = CLAIM_RETRY_S if wait_s == math.inf else wait_s
            queue.pool.throttled_until = self._schedule_dispatch(group, retry_s)
        return wait_s <= 0

    def _postpone_for_lack_of_permit(self, queue: ReadyQueue) -> None:
        """Postpone the mail of a queue that gets no connection permit, so that another instance can send it."""
        while queue.jobs and queue.pool.size == 1:
            job = queue.jobs.pop_first()
            job.resolve(queue.postpone_overflow(job, self._rng, NO_SHARE_DELAY_S))

    def _try_acquire_connection(self, queue: ReadyQueue) -> float:
        """Count a fallback connection against the rate limit; return 0 if allowed, else the seconds to wait."""
        return math.inf if self._stopping else queue.limiter.try_acquire_connection()

    def _handle_open_failure(self, queue: ReadyQueue, failure: AttemptResult | Exception) -> None:
        """Handle a failed connection attempt: stop growing the pool or, if it is empty, fail all waiting jobs."""
        if isinstance(failure, AttemptResult):
            self._backoff.react(queue, [failure])
        if queue.pool.size > 1:
            queue.pool.stop_growing(self._loop.time())
        else:
            self._fail_waiting(queue, failure)

    def _release_connection(self, queue: ReadyQueue, resources: _HeldResources) -> None:
        """Release a closed connection's resources and offer its capacity to other queues, starved ones first."""
        group, connection = queue.group, resources.connection
        queue.pool.remove(connection)
        if connection is not None:
            connection.abort()
            group.yielding.discard(connection)
        if resources.slot is not None:
            CONNECTIONS.dec()
            self._slots.release(resources.slot)
        group.connections -= 1
        for other in sorted(group.queues.values(), key=lambda other: not other.is_starved):
            self._grow_pool(other)
        for other in list(group.queues.values()):
            self._drop_if_empty(other)

    # Pool sizing.

    def _dispatch(self, queue: ReadyQueue) -> None:
        if self._loop.time() < queue.throttled_until:
            return
        if queue.pool.wake_one(to_work=True):
            return
        self._grow_pool(queue)
        if queue.is_starved:
            _close_one_idle(queue.group.queues.values())

    def _grow_pool(self, queue: ReadyQueue) -> None:
        """Open as many connections as the waiting jobs need and the limits allow."""
        while (
            queue.is_rate_limited
            and queue.jobs
            and self._loop.time() >= queue.throttled_until
            and (wait_s := queue.limiter.next_token_s()) > 0
        ):
            job = queue.jobs.first  # a rate-limited job needs no connection yet
            if not job.future.done():
                self._throttle(queue, job, wait_s)
            if job.future.done():
                queue.jobs.pop_first()
        while (
            queue.jobs
            and not self._stopping
            and queue.may_open_connection(self._loop.time(), self.options.current, congested=self._is_congested())
        ):
            queue.pool.opening += 1
            queue.group.connections += 1
            connection_task = self._loop.create_task(self._run_connection(queue))
            self._connection_tasks.add(connection_task)
            connection_task.add_done_callback(self._connection_tasks.discard)

    def _schedule_dispatch(self, group: ConnectionGroup, wait_s: float) -> float:
        """Schedule another dispatch of the group's queues after a delay; return the event loop time it is due."""
        dispatch_at = self._loop.time() + max(wait_s, MIN_HOLD_S)
        # uvloop timers can fire slightly early.
        self._loop.call_at(dispatch_at + MIN_HOLD_S, self._dispatch_group, group)
        return dispatch_at

    def _dispatch_group(self, group: ConnectionGroup) -> None:
        for queue in list(group.queues.values()):
            if queue.jobs and not self._stopping:
                self._dispatch(queue)

    def close_idle(self) -> None:
        """Close all idle connections to free their file descriptors."""
        while _close_one_idle(self.queues()):
            pass

    # Finishing jobs that never got a connection.

    def schedule_recheck(self) -> None:
        """Call ``recheck_waiting`` soon, once for all changes until then."""
        if self._recheck_timer is None:
            self._recheck_timer = self._loop.call_later(RECHECK_DEBOUNCE_S, self.recheck_waiting)

    def recheck_waiting(self) -> None:
        """Re-evaluate all waiting jobs after a change to limits or pauses."""
        self._recheck_timer = None
        self._combiner.fail_lingering(RulesChanged())
        for queue in self.queues():
            queue.is_current = False
            self._fail_waiting(queue, RulesChanged())

    def queues(self) -> list[ReadyQueue]:
        """Return every ready queue."""
        return [queue for group in self._groups.values() for queue in group.queues.values()]

    async def stop(self, grace_s: float) -> None:
        """Release waiting jobs, give running transactions *grace_s* seconds to finish, then cancel them."""
        self._stopping = True
        self._sweep_timer.cancel()
        if self._recheck_timer is not None:
            self._recheck_timer.cancel()
        self._slots.stop()
        self._combiner.fail_lingering(ShuttingDown())
        for queue in self.queues():
            self._fail_waiting(queue, ShuttingDown())
        self.close_idle()
        if self._connection_tasks:
            await asyncio.wait(self._connection_tasks, timeout=grace_s)
        for connection_task in self._connection_tasks:
            connection_task.cancel()
        await asyncio.gather(*self._connection_tasks, return_exceptions=True)

    def _fail_waiting(self, queue: ReadyQueue, failure: JobResult | Exception) -> None:
        while queue.jobs:
            queue.jobs.pop_first().resolve(failure)

    def _drop_if_empty(self, queue: ReadyQueue) -> None:
        group = queue.group
        if not (queue.jobs or queue.pool.size or queue.lingering):
            group.queues.pop(queue.key, None)
        if not group.queues:
            self._groups.pop(group.counter, None)

    def _sweep(self) -> None:
        """Time out overdue jobs and postpone the excess jobs of slow sites."""
        now, congested, is_cpu_bound = (
            self._loop.time(),
            self._is_congested(),
            self._cpu_monitor.utilization() > CPU_BOUND_THRESHOLD,
        )
        slow_queue_count = sum(queue.is_slow for queue in self.queues())
        min_capacity = (
            max(1.0, min(MIN_CAPACITY, self._prefetch * SLOW_SITES_PREFETCH_SHARE / max(slow_queue_count, 1)))
            if congested
            else MIN_CAPACITY
        )
        for group in list(self._groups.values()):
            # A time slice is of no use without jobs.
            has_jobs = any(bool(group_queue.jobs) for group_queue in group.queues.values())
            if group.limiter.should_yield(
                group, now - TIME_SLICE_S if has_jobs else -math.inf, now, self.options.current
            ):
                _close_one_idle(group.queues.values())
            for queue in group.queues.values():
                self._backoff.refresh(queue)
                for job in queue.jobs:
                    if now >= job.deadline:
                        job.resolve(ShuttingDown() if queue.pool.is_waiting_for_slot else _queue_timeout_result(queue))
                queue.update_capacity(
                    SWEEP_INTERVAL_S, now=now, congested=congested, min_capacity=min_capacity, is_cpu_bound=is_cpu_bound
                )
                while queue.jobs and queue.job_count > queue.capacity:  # free prefetch capacity for other sites
                    job = queue.jobs.pop_last()
                    job.resolve(queue.postpone_overflow(job, self._rng))
                if not queue.pool.idle:
                    self._grow_pool(queue)  # congestion may have held the pool back
                while not queue.is_current and queue.pool.wake_one(to_work=False):
                    pass
        READY.set(sum(queue.jobs.recipient_count for queue in self.queues()))
        self._sweep_timer = self._loop.call_later(SWEEP_INTERVAL_S, self._sweep)


def _close_one_idle(queues: Iterable[ReadyQueue]) -> bool:
    """Close one idle connection; return false if there is none."""
    return any(queue.pool.wake_one(to_work=False) for queue in queues)


def _queue_timeout_result(queue: ReadyQueue) -> AttemptResult:
    if queue.pool.connections:
        text = f"timed out waiting for a free connection to {queue.route.site}"
        return AttemptResult(state="process", result="timeout", status="4.4.2", description=text)
    text = f"timed out opening a connection to {queue.route.site}"
    return AttemptResult(state="connect", result="timeout", status="4.4.2", description=text)
