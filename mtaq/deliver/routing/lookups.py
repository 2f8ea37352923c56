"""Keep slow DNS and MTA-STS lookups from filling the prefetch window.

All mail for a domain with unresponsive DNS waits for the full timeout. Once a lookup is slow, only a few messages per
domain, and a fraction of the prefetch overall, keep waiting in memory. The rest are parked.
"""

from __future__ import annotations

import asyncio
import random
import types
from collections.abc import Callable, Coroutine, Generator
from typing import Any, TypeVar, cast

from mtaq.model.parking import ParkingState, Postponed

T = TypeVar("T")

#: A healthy server answers within this time, even if one datagram is lost (``dns-interval``).
SLOW_LOOKUP_S = 3.5
#: Messages kept waiting per slow domain; enough to notice when it recovers.
MAX_WAITING_PER_DOMAIN = 20
#: All slow domains together may use the prefetch divided by this number.
PREFETCH_DIVISOR = 4
#: Initial and maximum parking delay; the delay doubles each time.
INITIAL_PARK_S = 15.0
MAX_PARK_S = 300.0


class SlowLookupLimiter:
    """Limits the messages waiting on slow lookups in one process.

    Args:
        prefetch: Maximum number of messages in flight.
    """

    def __init__(self, *, prefetch: int, rng: random.Random) -> None:
        self._max_waiting = max(MAX_WAITING_PER_DOMAIN, prefetch // PREFETCH_DIVISOR)
        self._rng = rng
        self._waiting_by_domain: dict[str, int] = {}
        self._total_waiting = 0

    async def run(
        self, domain: str, lookup: Callable[[], Coroutine[Any, Any, T]], parking_state: ParkingState | None = None
    ) -> T | Postponed:
        """Run a DNS or MTA-STS lookup and return its result, unless it is slow and too many messages are waiting.

        *lookup* may be called twice, so it should coalesce concurrent requests.

        Args:
            parking_state: State saved when the message was last parked.
        """
        if domain not in self._waiting_by_domain:  # not known to be slow
            coroutine = lookup()
            try:
                future = coroutine.send(None)
            except StopIteration as stop:  # cache hit, the common case: avoid the cost of a timer
                return cast(T, stop.value)
            try:
                async with asyncio.timeout(SLOW_LOOKUP_S) as timeout:
                    return await _resume(coroutine, future)
            except TimeoutError:
                if not timeout.expired():
                    raise
        waiting_count = self._waiting_by_domain.get(domain, 0)
        if waiting_count >= MAX_WAITING_PER_DOMAIN or self._total_waiting >= self._max_waiting:
            return self._postpone(domain, parking_state)
        self._waiting_by_domain[domain] = waiting_count + 1
        self._total_waiting += 1
        try:
            return await lookup()
        finally:
            self._total_waiting -= 1
            self._waiting_by_domain[domain] -= 1
            if not self._waiting_by_domain[domain]:
                del self._waiting_by_domain[domain]

    def _postpone(self, domain: str, parking_state: ParkingState | None) -> Postponed:
        park_count = 0 if parking_state is None else parking_state.park_count
        wait_s = min(MAX_PARK_S, INITIAL_PARK_S * 2.0 ** min(park_count, 10)) * self._rng.uniform(0.5, 1.0)
        return Postponed(wait_s, "full", site=domain)


@types.coroutine
def _resume(coroutine: Coroutine[Any, Any, T], future: Any) -> Generator[Any, Any, T]:
    """Resume a started coroutine that is suspended on *future*."""
    try:
        while True:
            try:
                yield future
            except BaseException as error:  # including cancellation
                future = coroutine.throw(error)
            else:
                future = coroutine.send(None)
    except StopIteration as stop:
        return cast(T, stop.value)
