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
PATIENCE_S = 0.5

IN_FLIGHT = gauge("mtaq_dns_in_flight", "DNS queries waiting for a response.")


class Turns:
    """A priority semaphore for DNS queries.

    Args:
        capacity: The number of slots.
        contended_timeout_s: The query timeout while others are waiting.
    """

    def __init__(self, capacity: int, *, patience_s: float) -> None:
        self._free = capacity
        self._patience_s = patience_s
        self._numbers = itertools.count()
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []  # a heap; includes cancelled waiters
        self._wanted = 0
        self._uncut: dict[asyncio.Timeout, float] = {}  # timer -> start time, oldest first

    @asynccontextmanager
    async def turn(self, attempt: int) -> AsyncIterator[None]:
        """Acquire and hold a slot. Lower *attempt* numbers go first."""
        await self._take(attempt)
        try:
            yield
        finally:
            self._give_back()

    @asynccontextmanager
    async def patience(self, timeout_s: float) -> AsyncIterator[None]:
        """Raise ``TimeoutError`` after *timeout_s*, or sooner if other queries are waiting for a slot."""
        async with asyncio.timeout(min(timeout_s, self._patience_s) if self._wanted else timeout_s) as timer:
            if not self._wanted:
                self._uncut[timer] = asyncio.get_running_loop().time()
            try:
                yield
            finally:
                self._uncut.pop(timer, None)

    async def _take(self, attempt: int) -> None:
        if self._free:
            self._free -= 1
            IN_FLIGHT.inc()
            return
        future = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiting, (attempt, next(self._numbers), future))
        self._wanted += 1
        self._cut_short()
        try:
            await future
        except asyncio.CancelledError:
            if future.cancelled():
                self._wanted -= 1
            else:  # the slot was granted just before the cancellation
                self._give_back()
            raise

    def _cut_short(self) -> None:
        """Apply the contended timeout to the oldest slot that still has its full timeout."""
        while self._uncut:
            timer = next(iter(self._uncut))
            began = self._uncut.pop(timer)
            if not timer.expired():
                until = began + self._patience_s
                timer.reschedule(until if (ends := timer.when()) is None else min(until, ends))
                return

    def _give_back(self) -> None:
        while self._waiting:
            _, _, future = heapq.heappop(self._waiting)
            if not future.done():
                self._wanted -= 1
                future.set_result(None)
                return
        self._free += 1
        IN_FLIGHT.dec()
