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

from mtaq.deliver.parking import NotYet, Parked

T = TypeVar("T")

#: A healthy server answers within this time, even if one datagram is lost (``dns-interval``).
SLOW_S = 3.5
#: Messages kept waiting per slow domain; enough to notice when it recovers.
FEW = 20
#: All slow domains together may use the prefetch divided by this number.
SHARE = 4
#: Initial and maximum parking delay; the delay doubles each time.
AWAY_S = 15.0
LONGEST_AWAY_S = 300.0


class LookUps:
    """Limits the messages waiting on slow lookups in one process.

    Args:
        prefetch: Maximum number of messages in flight.
    """

    def __init__(self, *, prefetch: int, rng: random.Random) -> None:
        self._most = max(FEW, prefetch // SHARE)
        self._rng = rng
        self._staying: dict[str, int] = {}
        self._all = 0

    async def wait(self, domain: str, look_up: Callable[[], Coroutine[Any, Any, T]], parked: Parked | None = None) -> T:
        """Return the result of *lookup*. It may be called twice, so it should coalesce concurrent requests.

        Args:
            parked: State saved when the message was last parked.

        Raises:
            Postponed: The lookup is slow and too many messages are already waiting.
        """
        if domain not in self._staying:  # not known to be slow
            looking = look_up()
            try:
                waits_for = looking.send(None)
            except StopIteration as known:  # cache hit, the common case: avoid the cost of a timer
                return cast(T, known.value)
            try:
                async with asyncio.timeout(SLOW_S) as patience:
                    return await _rest_of(looking, waits_for)
            except TimeoutError:
                if not patience.expired():
                    raise
        staying = self._staying.get(domain, 0)
        if staying >= FEW or self._all >= self._most:
            raise self._away(domain, parked)
        self._staying[domain] = staying + 1
        self._all += 1
        try:
            return await look_up()
        finally:
            self._all -= 1
            self._staying[domain] -= 1
            if not self._staying[domain]:
                del self._staying[domain]

    def _away(self, domain: str, parked: Parked | None) -> NotYet:
        times = 0 if parked is None else parked.times
        wait_s = min(LONGEST_AWAY_S, AWAY_S * 2.0 ** min(times, 10)) * self._rng.uniform(0.5, 1.0)
        return NotYet(wait_s, "full", site=domain)


@types.coroutine
def _rest_of(coroutine: Coroutine[Any, Any, T], waits_for: Any) -> Generator[Any, Any, T]:
    """Resume a started coroutine that is suspended on *future*."""
    try:
        while True:
            try:
                yield waits_for
            except BaseException as error:  # including cancellation
                waits_for = coroutine.throw(error)
            else:
                waits_for = coroutine.send(None)
    except StopIteration as found:
        return cast(T, found.value)
