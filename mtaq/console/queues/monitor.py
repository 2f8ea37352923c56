"""Poll queue depths and derive their growth, trend and message age."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Mapping, Sequence

from mtaq.broker.port import Broker
from mtaq.broker.setup import create_broker, fetch_custom_depths, inspect_script_queues, required_queues
from mtaq.config import Settings
from mtaq.console.pace import Pace
from mtaq.model.errors import BrokerError, BrokerUnavailable
from mtaq.model.queue_message import BrokerState, QueueDepth

POLL_INTERVAL_S = 5
RECONNECT_DELAY_S = 2.0
#: How long an unresponsive broker may delay the console's startup.
STARTUP_TIMEOUT_S = 5.0
_HISTORY_MINUTES = 60


class QueueMonitor:
    """Polls the depths of the configured queues and of the scripts' own queues.

    Attributes:
        broker: The console's broker connection, also used for queue operations.
        names: The names of the configured queues.
        custom_names: The names of the scripts' own queues.
        depths: The depth of each queue; empty before the first poll.
        unavailable_since: When the broker became unreachable, or ``None`` if it is up.
        last_error: The reason for the latest outage.
    """

    def __init__(self, settings: Settings, pace: Pace | None = None) -> None:
        self._pace = pace if pace is not None else Pace()
        self.broker: Broker = create_broker(settings, "console", polls=True)
        self.depths: Mapping[str, QueueDepth | None] = {}
        self.unavailable_since: float | None = None
        self.last_error = ""
        self._settings = settings
        self._connection_attempted = asyncio.Event()
        self.names = [spec.name for spec in required_queues(settings)]
        self.custom_names: list[str] = []
        self._registered_queues: Sequence[str] = ()
        self._samples: deque[tuple[float, dict[str, int]]] = deque(maxlen=_HISTORY_MINUTES * 60 // POLL_INTERVAL_S)

    async def run(self) -> None:
        """Poll until cancelled."""
        try:
            await self._connect()
            while True:
                async with self._pace.poll():
                    await self._poll()
                await asyncio.sleep(POLL_INTERVAL_S)
        finally:
            with contextlib.suppress(BrokerError):
                await self.broker.close()

    async def wait_for_first_attempt(self) -> None:
        """Wait until ``run`` has connected or failed to connect, for at most ``STARTUP_TIMEOUT_S``."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STARTUP_TIMEOUT_S):
                await self._connection_attempted.wait()

    async def _poll(self) -> None:
        try:
            if self.broker.state is BrokerState.DOWN:
                raise BrokerUnavailable(self.broker.failure_reason)
            depths = await self.broker.depths(self.names)
            script_depths = await inspect_script_queues(self._settings, self.broker)
            self.depths = {**depths, **script_depths, **await self.refresh_custom_queues(allow_cached=True)}
            self.unavailable_since = None
            self._samples.append((time.time(), {name: total_depth(depth) for name, depth in self.depths.items()}))
        except BrokerError as error:
            self._mark_unavailable(str(error))

    async def refresh_custom_queues(self, *, allow_cached: bool = False) -> Mapping[str, QueueDepth]:
        """Update ``custom_names``, and return the depths of those queues."""
        with contextlib.suppress(BrokerError):  # the last list will do; `mtaq doctor` reports a lasting failure
            self._registered_queues = await self.broker.list_queues(allow_cached=allow_cached)
        depths = await fetch_custom_depths(self._settings, self.broker, self._registered_queues)
        self.custom_names = list(depths)
        return depths

    async def _connect(self) -> None:
        while True:
            try:
                await self.broker.start()
                return
            except BrokerError as error:
                self._mark_unavailable(str(error))
            finally:
                self._connection_attempted.set()
            await asyncio.sleep(RECONNECT_DELAY_S)

    def _mark_unavailable(self, reason: str) -> None:
        self.unavailable_since = self.unavailable_since or time.time()
        self.last_error = reason

    def growth(self, name: str, seconds: int = 60) -> int | None:
        """Return the change in a queue's depth over the last *seconds*, or ``None`` if unknown."""
        if not self._samples or self._samples[0][0] > time.time() - seconds / 2:
            return None
        baseline_sample = min(self._samples, key=lambda sample: abs(sample[0] - (self._samples[-1][0] - seconds)))
        return self._samples[-1][1].get(name, 0) - baseline_sample[1].get(name, 0)

    def trend(self, name: str, minutes: int = _HISTORY_MINUTES) -> list[int | None]:
        """Return a queue's recent depths, one per minute and oldest first; ``None`` for minutes without a sample."""
        now = time.time()
        values: list[int | None] = [None] * minutes
        for sampled_at, depths in self._samples:
            index = minutes - 1 - int((now - sampled_at) // 60)
            if 0 <= index < minutes:
                values[index] = depths.get(name)
        return values


def total_depth(depth: QueueDepth | None) -> int:
    """Return the number of messages in a queue, including delayed and unacknowledged ones."""
    return 0 if depth is None else depth.queued + sum(depth.delayed.values())


def estimate_oldest_age_s(count: int, arrivals: Sequence[int], step_s: int) -> int | None:
    """Estimate the age in seconds of the oldest of *count* messages in a FIFO queue.

    The queue holds the last *count* arrivals, so the age is the time since the first of them. Return ``None`` if
    *arrivals* does not go back that far.

    Args:
        arrivals: The number of arrivals per step, oldest first.
        step_s: The duration of a step.
    """
    for steps_ago, arrival_count in enumerate(reversed(arrivals)):
        if count <= 0:
            return steps_ago * step_s
        count -= arrival_count
    return None if count > 0 else len(arrivals) * step_s
