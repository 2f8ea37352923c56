"""Poll queue depths and derive their growth, trend and message age."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Mapping, Sequence

from mtaq.broker.port import Broker
from mtaq.broker.setup import broker_for, topology
from mtaq.config import Settings
from mtaq.model.errors import BrokerError, BrokerUnavailable
from mtaq.model.parcel import BrokerState, Depth

ASK_EVERY_S = 5
RETRY_S = 2.0
_MINUTES = 60


class QueueWatch:
    """Polls the depths of the configured queues.

    Attributes:
        broker: The console's broker connection, also used for queue operations.
        names: The queue names.
        depths: The depth of each queue; empty before the first poll.
        unavailable_since: When the broker became unreachable, or ``None`` if it is up.
        last_error: The reason for the latest outage.
    """

    def __init__(self, settings: Settings) -> None:
        self.broker: Broker = broker_for(settings, "console")
        self.depths: Mapping[str, Depth | None] = {}
        self.away_since: float | None = None
        self.trouble = ""
        self.names = [spec.name for spec in topology(settings)]
        self._past: deque[tuple[float, dict[str, int]]] = deque(maxlen=_MINUTES * 60 // ASK_EVERY_S)

    async def run(self) -> None:
        """Poll until cancelled."""
        try:
            await self._connect()
            while True:
                try:
                    if self.broker.state is BrokerState.DOWN:
                        raise BrokerUnavailable(self.broker.trouble)
                    self.depths = await self.broker.depths(self.names)
                    self.away_since = None
                    self._past.append((time.time(), {name: waiting(depth) for name, depth in self.depths.items()}))
                except BrokerError as error:
                    self._is_away(str(error))
                await asyncio.sleep(ASK_EVERY_S)
        finally:
            with contextlib.suppress(BrokerError):
                await self.broker.close()

    async def _connect(self) -> None:
        while True:
            try:
                await self.broker.start()
                return
            except BrokerError as error:
                self._is_away(str(error))
                await asyncio.sleep(RETRY_S)

    def _is_away(self, trouble: str) -> None:
        self.away_since = self.away_since or time.time()
        self.trouble = trouble

    def growth(self, name: str, seconds: int = 60) -> int | None:
        """Return the change in a queue's depth over the last *seconds*, or ``None`` if unknown."""
        if not self._past or self._past[0][0] > time.time() - seconds / 2:
            return None
        before = min(self._past, key=lambda past: abs(past[0] - (self._past[-1][0] - seconds)))
        return self._past[-1][1].get(name, 0) - before[1].get(name, 0)

    def trend(self, name: str, minutes: int = _MINUTES) -> list[int | None]:
        """Return a queue's depth for each of the last *minutes*."""
        now = time.time()
        found: list[int | None] = [None] * minutes
        for at, numbers in self._past:
            place = minutes - 1 - int((now - at) // 60)
            if 0 <= place < minutes:
                found[place] = numbers.get(name)
        return found


def waiting(depth: Depth | None) -> int:
    """Return the number of messages in a queue, including delayed ones."""
    return 0 if depth is None else depth.ready + sum(depth.delayed.values())


def age_of_oldest(number: int, arrivals: Sequence[int], step_s: int) -> int | None:
    """Estimate the age in seconds of the oldest of *count* messages in a FIFO queue.

    This is the time in which the last *count* messages arrived, or ``None`` if *arrivals* is too short.

    Args:
        arrivals: The number of arrivals per step, oldest first.
        step_s: The duration of a step.
    """
    for steps, came in enumerate(reversed(arrivals)):
        if number <= 0:
            return steps * step_s
        number -= came
    return None if number > 0 else len(arrivals) * step_s
