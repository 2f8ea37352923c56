"""Share statistics between the consoles of instances that use the same broker.

Each console broadcasts its processes' counter frames once a second, on an exchange named after ``cluster-exchange``. An
instance is therefore only visible if it runs a console. Lost frames are not retransmitted.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

import orjson

from mtaq.broker.port import Broker
from mtaq.model.errors import BrokerError
from mtaq.model.queue_message import BrokerState
from mtaq.net.frames import Frame

BROADCAST_INTERVAL_S = 1.0
BROADCAST_TIMEOUT_S = 5.0


class ClusterStats:
    """Exchanges counter frames with the other consoles."""

    def __init__(self, broker: Broker, exchange: str, node: str, on_frame: Callable[[Frame], None]) -> None:
        """Initialize for the local instance *node*. *on_frame* receives the frames of other instances."""
        self._broker = broker
        self._exchange = exchange
        self._node = node
        self._on_frame = on_frame
        self._frames: list[Frame] = []

    def enqueue(self, frame: Frame) -> None:
        """Queue a local process's frame for the next broadcast."""
        self._frames.append(frame)

    async def run(self) -> None:
        """Send and receive frames until cancelled."""
        while self._broker.state is not BrokerState.UP:
            self._frames.clear()
            await asyncio.sleep(BROADCAST_INTERVAL_S)
        self._broker.subscribe(self._exchange, self._on_broadcast)
        while True:
            await asyncio.sleep(BROADCAST_INTERVAL_S)
            frames, self._frames = self._frames, []
            if frames:
                with contextlib.suppress(BrokerError):  # statistics are best effort
                    await self._broker.broadcast(self._exchange, orjson.dumps(frames), timeout_s=BROADCAST_TIMEOUT_S)

    def _on_broadcast(self, body: bytes) -> None:
        for frame in orjson.loads(body) if body else ():
            if frame["node"] != self._node:
                self._on_frame(frame)
