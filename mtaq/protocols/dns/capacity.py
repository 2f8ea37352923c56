"""Limit in-flight DNS queries to ``dns-capacity``, without letting unanswered ones starve the rest.

Each transmission holds a slot. When a query has to wait, the oldest slot's timeout is cut to half a second, and retries
queue behind first attempts. Unresponsive names therefore delay other lookups by at most half a second, as long as fewer
than twice the capacity arrive per second. Without contention, timeouts are unchanged.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from mtaq.telemetry.metrics import gauge

#: Nearly all responses arrive sooner, and a retry finds a late answer in the resolver's cache.
CONTENDED_TIMEOUT_S = 0.5

IN_FLIGHT = gauge("mtaq_dns_in_flight", "DNS queries waiting for a response.")


class QueryLimiter:
    """A priority semaphore for DNS queries.

    Args:
        capacity: The number of slots.
        contended_timeout_s: The query timeout while others are waiting.
    """

    def __init__(self, capacity: int, *, contended_timeout_s: float) -> None:
        self._free_slots = capacity
        self._contended_timeout_s = contended_timeout_s
        self._sequence = itertools.count()
        self._waiters: list[tuple[int, int, asyncio.Future[None]]] = []  # a heap; includes cancelled waiters
        self._waiter_count = 0
        self._unshortened_timers: dict[asyncio.Timeout, float] = {}  # timer -> start time, oldest first

    @asynccontextmanager
    async def slot(self, attempt: int) -> AsyncIterator[None]:
        """Acquire and hold a query slot. Queries with a lower attempt number are served first."""
        await self._acquire(attempt)
        try:
            yield
        finally:
            self._release()

    @asynccontextmanager
    async def timeout(self, timeout_s: float) -> AsyncIterator[None]:
        """Raise ``TimeoutError`` after *timeout_s*, or sooner if other queries are waiting for a slot."""
        async with asyncio.timeout(
            min(timeout_s, self._contended_timeout_s) if self._waiter_count else timeout_s
        ) as timer:
            if not self._waiter_count:
                self._unshortened_timers[timer] = asyncio.get_running_loop().time()
            try:
                yield
            finally:
                self._unshortened_timers.pop(timer, None)

    async def _acquire(self, attempt: int) -> None:
        if self._free_slots:
            self._free_slots -= 1
            IN_FLIGHT.inc()
            return
        future = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiters, (attempt, next(self._sequence), future))
        self._waiter_count += 1
        self._shorten_oldest_timeout()
        try:
            await future
        except asyncio.CancelledError:
            if future.cancelled():
                self._waiter_count -= 1
            else:  # the slot was granted just before the cancellation
                self._release()
            raise

    def _shorten_oldest_timeout(self) -> None:
        """Shorten the timeout of the oldest query whose timeout has not been shortened yet."""
        while self._unshortened_timers:
            timer = next(iter(self._unshortened_timers))
            started_at = self._unshortened_timers.pop(timer)
            if not timer.expired():
                deadline = started_at + self._contended_timeout_s
                timer.reschedule(deadline if (old_deadline := timer.when()) is None else min(deadline, old_deadline))
                return

    def _release(self) -> None:
        while self._waiters:
            _, _, future = heapq.heappop(self._waiters)
            if not future.done():
                self._waiter_count -= 1
                future.set_result(None)
                return
        self._free_slots += 1
        IN_FLIGHT.dec()
