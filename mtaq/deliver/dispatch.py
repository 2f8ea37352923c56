# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Ready queues and the connection pools that drain them.

There is one ready queue per combination of route, source IP, TLS requirement, credentials and limits. Connections ramp
up while jobs wait: one at first, then doubling, with at most two per answered message, up to a cap shared by all
processes. A connection closes when it is idle, reaches its message limit, or must yield to a starved queue or process.

If a queue has no connection and cannot open one, all its jobs fail together, so a dead host costs one timeout rather
than one per message. Each connection holds an instance-wide slot; mail that gets no slot in time returns to the outbox
unchanged. Throttled or overflowing mail raises ``Postponed``, which is not an attempt. An unexpected exception fails
its job, never the dispatcher.

See docs/develop/scheduler.md for limits and connection sharing between processes.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final

from mtaq.config import DeliverOptions
from mtaq.deliver.connection import Connection
from mtaq.deliver.ending import Ending, HostFailure
from mtaq.deliver.limiter import Limiter, want
from mtaq.deliver.meters import Meters
from mtaq.deliver.opening import Opener
from mtaq.deliver.parking import Parked
from mtaq.deliver.ready import CLAIM_RETRY_S, FEW, SLICE_S, SLOW_SHARE, Group, Job, ReadyQueue
from mtaq.deliver.route import Route
from mtaq.deliver.slots import SlotQueue
from mtaq.deliver.strain import Strain
from mtaq.deliver.tls_policy import Demand
from mtaq.net.slots import Slots
from mtaq.smtp.client_commands import Transaction
from mtaq.state.kinds.throttle import NO_LIMITS, LimitsInForce
from mtaq.state.kinds.warm_up import DailyCap
from mtaq.telemetry.metrics import gauge

SWEEP_S: Final = 1.0
#: Above this CPU utilization, the process itself is considered the bottleneck.
NO_TIME_LEFT: Final = 0.7
#: After a site rejects an additional connection, the pool stays at its current size for this long.
CEILING_S: Final = 60.0
#: How many stale pooled connections a job may hit before the failure counts as its result.
MAX_STALE: Final = 5
#: Time given to another process to open a connection after we close one for it.
YIELD_S: Final = 0.75
#: Minimum wait for a rate limit, to avoid busy polling.
SHORTEST_HOLD_S: Final = 0.001

CONNECTIONS: Final = gauge("mtaq_delivery_connections", "Outbound SMTP connections, including those being opened.")
READY: Final = gauge("mtaq_delivery_ready", "Routed messages waiting for a connection or a rate limit.")


class Stopped(Exception):
    """The job never started: the dispatcher is stopping, or no connection slot became free in time."""


class Reconsider(Exception):
    """Limits or pauses changed before the job started, so it must be re-evaluated."""


@dataclass(slots=True)
class _Place:
    """Resources that a connection task has acquired and must release on exit."""

    slot: int | None = None
    connection: Connection | None = None


class Dispatcher:
    """Assigns jobs to connections.

    Attributes:
        options: May be replaced at any time.
    """

    def __init__(
        self,
        options: DeliverOptions,
        *,
        opener: Opener,
        slots: Slots,
        meters: Meters,
        rng: random.Random,
        on_full: Callable[[], None],
        is_crowded: Callable[[], bool] = lambda: False,
        prefetch: int = 1000,
    ) -> None:
        """Create an idle dispatcher.

        Args:
            on_full: Called periodically while the instance has no free connection slot.
            is_congested: Returns whether so many messages are in flight that slow sites must shed theirs.
            prefetch: Maximum number of messages in flight.
        """
        self.options = options
        self._opener = opener
        self._meters = meters
        self._rng = rng
        self._is_crowded = is_crowded
        self._prefetch = prefetch
        self._slots = SlotQueue(slots, make_room=lambda: _close_one(self.queues()), on_full=on_full)
        self._loop = asyncio.get_running_loop()
        self._groups: dict[bytes, Group] = {}
        self._workers: set[asyncio.Task[None]] = set()
        self._stopping = False
        self._strain = Strain()
        self._sweeper = self._loop.call_later(SWEEP_S, self._sweep)

    async def deliver(
        self,
        transaction: Transaction,
        route: Route,
        *,
        source: str | None,
        tls: Demand,
        deadline: float,
        limits: LimitsInForce = NO_LIMITS,
        daily: DailyCap | None = None,
        parked: Parked | None = None,
        early_s: float = 0.0,
        patience_s: float = math.inf,
        urgent: bool = False,
    ) -> Ending:
        """Run *transaction* over a connection to *route* and return the result.

        Args:
            deadline: Event loop time by which the attempt must finish.
            limits: The limits for this source IP and destination.
            daily: The daily warm-up cap, if any.
            parked: State saved when the message was last parked.
            early_s: Seconds by which the parked message returned ahead of schedule.
            expires_in_s: Seconds until the message expires.
            urgent: Whether the message goes ahead of normal-priority mail.

        Raises:
            Postponed: No attempt was made; the message must be parked.
            RulesChanged: No attempt was made; the limits may have changed.
            ShuttingDown: No attempt was made.
        """
        if self._stopping:
            raise Stopped
        queue = self._queue(route, source, tls, limits, daily)
        job = Job(
            transaction,
            deadline,
            patience_s,
            parked,
            early_s,
            self._loop.create_future(),
            self._loop.time(),
            urgent=urgent,
        )
        if parked is not None and parked.times and queue.away:
            queue.away -= 1
        objection = queue.objection(job, self.options, self._rng)
        if objection is not None:
            self._drop_if_empty(queue)
            raise objection
        queue.jobs.add(job)
        self._set_to_work(queue)
        return await job.done

    def _queue(
        self, route: Route, source: str | None, tls: Demand, limits: LimitsInForce, daily: DailyCap | None
    ) -> ReadyQueue:
        """Return the ready queue for these connection parameters, creating it if needed."""
        cap = limits.connections
        counter = b"site " + route.site.encode() if cap is None else b"connections " + cap.counter
        group = self._groups.get(counter)
        if group is None:
            group = self._groups[counter] = Group(counter)
        group.cap = None if cap is None else int(cap.amount)
        key = (source, tls, route, limits, daily)
        queue = group.queues.get(key)
        if queue is None:
            limiter = Limiter(limits, daily, self._meters)
            queue = group.queues[key] = ReadyQueue(group, key, route, source, tls, limiter, since=self._loop.time())
        queue.is_current = True
        return queue

    # Connection lifecycle.

    async def _work(self, queue: ReadyQueue) -> None:
        """Acquire a slot, open a connection, run jobs on it until it is no longer needed, and close it."""
        group, now = queue.group, self._loop.time
        place = _Place()
        try:
            queue.without_slot += 1
            try:
                slot = place.slot = await self._slots.take()
            finally:
                queue.without_slot -= 1
            if slot is None:
                return
            CONNECTIONS.inc()
            if not self._may_open(queue, slot):
                return
            try:
                wait_for_turn = partial(self._wait_for_connection, queue)
                connection = await self._opener.open(queue.route, queue.source, queue.tls, wait_for_turn)
            except Exception as error:  # unexpected errors too: the waiting jobs receive and log them
                self._not_opened(queue, error.ending if isinstance(error, HostFailure) else error)
                return
            place.connection = connection
            since = queue.connections[connection] = now()
            queue.opening -= 1
            most = queue.messages_per_connection(self.options)
            while connection.usable and connection.messages < most:
                if self._stopping or queue.should_yield(now(), self.options):
                    break
                if group.owes(since, now(), self.options, self._meters):
                    group.leaving.add(connection)
                    group.full_until = self._again(group, YIELD_S)
                    break
                job = self._next_job(queue)
                if job is not None:
                    self._grow(queue)  # for the remaining jobs
                    await self._carry(queue, connection, job)
                elif self._slots.waiting or not queue.is_current or not await self._rest(queue, connection):
                    break
            await connection.close()
        finally:
            self._left(queue, place)

    async def _carry(self, queue: ReadyQueue, connection: Connection, job: Job) -> None:
        if not queue.busy:
            queue.moved_at = self._loop.time()
        queue.busy += 1
        try:
            ending = await connection.deliver(job.transaction, job.deadline)
        except Exception as error:  # fail only this job; its caller logs the error
            connection.abort()
            job.end(error)
            return
        except BaseException:
            job.done.cancel()
            raise
        finally:
            queue.busy -= 1
            queue.moved_at = self._loop.time()
        queue.done += 1
        if ending.code is not None:
            queue.answered += 1
            queue.answered_at = queue.moved_at
        if ending.stale and job.stale < MAX_STALE:
            job.stale += 1
            queue.jobs.put_back(job)
        else:
            job.end(ending)

    async def _rest(self, queue: ReadyQueue, connection: Connection) -> bool:
        """Wait for a job; return false if the connection should close instead."""
        wake: asyncio.Future[bool] = self._loop.create_future()
        queue.idle.append(wake)
        try:
            await connection.rest(wake, self.options.delivery_idle)
        finally:
            if wake.done():
                queue.woken -= 1
            else:
                queue.idle.remove(wake)
        return wake.done() and wake.result()

    def _next_job(self, queue: ReadyQueue) -> Job | None:
        """Pop the next job; return ``None`` if the queue is empty or rate-limited."""
        limiter = queue.limiter
        while queue.jobs and self._loop.time() >= queue.held_until:
            job = queue.jobs.first
            if not (job.done.done() or limiter.is_open):
                wait_s = limiter.wait_for_message(job.size_bytes)
                if wait_s > 0:
                    self._hold(queue, job, wait_s)
                    continue
                if not limiter.take_daily():
                    job.end(queue.not_yet(0.0, "warm-up"))
            queue.jobs.take_first()
            if not job.done.done():
                return job
        return None

    def _hold(self, queue: ReadyQueue, job: Job, wait_s: float) -> None:
        """Pause the queue until the rate limit admits *job*, or postpone the job if the wait is long."""
        away = queue.put_off(job, wait_s, self.options)
        if away is None:
            queue.held_until = self._again(queue.group, wait_s)
        else:
            job.end(away)

    def _may_open(self, queue: ReadyQueue, slot: int) -> bool:
        """Claim a share of the cross-process connection cap; return false if none is needed or allowed."""
        group, most = queue.group, queue.group.most(self.options)
        while queue.jobs and queue.jobs.first.done.done():
            queue.jobs.take_first()
        if not queue.jobs:
            return False
        if most < math.inf and not self._slots.claim_for(slot, group.counter, int(most)):
            if group.connections - 1 < most / self._meters.processes:
                want(self._meters, group.counter)
            group.full_until = self._again(group, CLAIM_RETRY_S)
            return False
        wait_s = queue.limiter.wait_for_connection()
        if wait_s > 0:
            queue.closed_until = self._again(group, wait_s)
        return wait_s <= 0

    def _wait_for_connection(self, queue: ReadyQueue) -> float:
        """Charge a fallback connection to the rate limit and return 0, or return the seconds to wait."""
        return math.inf if self._stopping else queue.limiter.wait_for_connection()

    def _not_opened(self, queue: ReadyQueue, how: Ending | Exception) -> None:
        """Cap the pool at its current size or, if it has no connections, fail all waiting jobs."""
        if queue.connections or queue.opening > 1:
            queue.ceiling = max(len(queue.connections), 1)
            queue.ceiling_until = self._loop.time() + CEILING_S
        else:
            self._end_waiting(queue, how)

    def _left(self, queue: ReadyQueue, place: _Place) -> None:
        """Release a closed connection's resources and offer its capacity to other queues, starved ones first."""
        group, connection = queue.group, place.connection
        if connection is None:
            queue.opening -= 1
        else:
            connection.abort()
            del queue.connections[connection]
            group.leaving.discard(connection)
        if place.slot is not None:
            CONNECTIONS.dec()
            self._slots.release(place.slot)
        group.connections -= 1
        for other in sorted(group.queues.values(), key=lambda other: not other.starves):
            self._grow(other)
        for other in list(group.queues.values()):
            self._drop_if_empty(other)

    # Pool sizing.

    def _set_to_work(self, queue: ReadyQueue) -> None:
        if self._loop.time() < queue.held_until:
            return
        if queue.wake_one(to_work=True):
            return
        self._grow(queue)
        if queue.starves:
            _close_one(queue.group.queues.values())

    def _grow(self, queue: ReadyQueue) -> None:
        """Open as many connections as the waiting jobs need and the limits allow."""
        while queue.jobs and self._loop.time() >= queue.held_until and (wait_s := queue.limiter.next_turn_s()) > 0:
            job = queue.jobs.first  # a rate-limited job needs no connection yet
            if not job.done.done():
                self._hold(queue, job, wait_s)
            if job.done.done():
                queue.jobs.take_first()
        while (
            queue.jobs
            and not self._stopping
            and queue.may_open_one(self._loop.time(), self.options, crowded=self._is_crowded())
        ):
            queue.opening += 1
            queue.group.connections += 1
            worker = self._loop.create_task(self._work(queue))
            self._workers.add(worker)
            worker.add_done_callback(self._workers.discard)

    def _again(self, group: Group, wait_s: float) -> float:
        """Dispatch *group* again in *wait_s* seconds; return that event loop time."""
        at = self._loop.time() + max(wait_s, SHORTEST_HOLD_S)
        self._loop.call_at(at + SHORTEST_HOLD_S, self._try_again, group)  # uvloop timers can fire slightly early
        return at

    def _try_again(self, group: Group) -> None:
        for queue in list(group.queues.values()):
            if queue.jobs and not self._stopping:
                self._set_to_work(queue)

    def close_idle(self) -> None:
        """Close all idle connections to free their file descriptors."""
        while _close_one(self.queues()):
            pass

    # Finishing jobs that never got a connection.

    def reconsider(self) -> None:
        """Re-evaluate all waiting jobs after a change to limits or pauses."""
        for queue in self.queues():
            queue.is_current = False
            self._end_waiting(queue, Reconsider())

    def queues(self) -> list[ReadyQueue]:
        """Return every ready queue."""
        return [queue for group in self._groups.values() for queue in group.queues.values()]

    async def stop(self, grace_s: float) -> None:
        """Release waiting jobs, give running transactions *grace_s* seconds to finish, then cancel them."""
        self._stopping = True
        self._sweeper.cancel()
        self._slots.stop()
        for queue in self.queues():
            self._end_waiting(queue, Stopped())
        self.close_idle()
        if self._workers:
            await asyncio.wait(self._workers, timeout=grace_s)
        for worker in self._workers:
            worker.cancel()
        await asyncio.gather(*self._workers, return_exceptions=True)

    def _end_waiting(self, queue: ReadyQueue, how: Ending | Exception) -> None:
        while queue.jobs:
            queue.jobs.take_first().end(how)

    def _drop_if_empty(self, queue: ReadyQueue) -> None:
        group = queue.group
        if not (queue.jobs or queue.connections or queue.opening):
            group.queues.pop(queue.key, None)
        if not group.queues:
            self._groups.pop(group.counter, None)

    def _sweep(self) -> None:
        """Time out overdue jobs and postpone the overflow of slow sites."""
        now, crowded, strained = self._loop.time(), self._is_crowded(), self._strain.share() > NO_TIME_LEFT
        slow = sum(queue.is_slow for queue in self.queues())
        few = max(1.0, min(FEW, self._prefetch * SLOW_SHARE / max(slow, 1))) if crowded else FEW
        for group in list(self._groups.values()):
            if group.owes(now - SLICE_S, now, self.options, self._meters):
                _close_one(group.queues.values())
            for queue in group.queues.values():
                for job in queue.jobs:
                    if now >= job.deadline:
                        job.end(Stopped() if queue.without_slot and not queue.connections else _no_turn(queue))
                queue.look(SWEEP_S, now=now, crowded=crowded, few=few, strained=strained)
                while queue.jobs and queue.held > queue.room:  # free prefetch capacity for other sites
                    job = queue.jobs.take_last()
                    job.end(queue.full(job, self._rng))
                if not queue.idle:
                    self._grow(queue)  # congestion may have held the pool back
                while not queue.is_current and queue.wake_one(to_work=False):
                    pass
        READY.set(sum(len(queue.jobs) for queue in self.queues()))
        self._sweeper = self._loop.call_later(SWEEP_S, self._sweep)


def _close_one(queues: Iterable[ReadyQueue]) -> bool:
    """Close one idle connection; return false if there is none."""
    return any(queue.wake_one(to_work=False) for queue in queues)


def _no_turn(queue: ReadyQueue) -> Ending:
    if queue.connections:
        text = f"timed out waiting for a free connection to {queue.route.site}"
    else:
        text = f"timed out opening a connection to {queue.route.site}"
    return Ending(
        state="process" if queue.connections else "connect", result="timeout", status="4.4.2", description=text
    )
