"""Share statistics between the consoles of instances that use the same broker.

Counter frames are broadcast once a second, on an exchange named after ``cluster-exchange``. With a PostgreSQL database,
each supervisor does that; see ``mtaq.broker.stats_relay``. Otherwise the consoles do, so an instance is only visible if
it runs one. Lost frames are not retransmitted.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

import orjson

from mtaq.broker.port import Broker
from mtaq.broker.stats_relay import BROADCAST_INTERVAL_S, broadcast_frames, stats_exchange
from mtaq.config import Settings
from mtaq.model.queue_message import BrokerState
from mtaq.runtime.ipc.frames import Frame

#: Frames without events only show that a process is alive, so they are sent less often, within ``SILENT_AFTER_S``.
IDLE_BROADCAST_INTERVAL_S = 2.5


class ClusterStats:
    """Exchanges counter frames with the other hosts, and passes each frame to *on_frame* once.

    In frames from other hosts, ``at`` is set to this host's time, and ``lag_s`` to how far the sender's clock is
    behind, plus the time in transit.
    """

    def __init__(self, broker: Broker, settings: Settings, on_frame: Callable[[Frame], None]) -> None:
        self._broker = broker
        self._exchange = stats_exchange(settings.state.cluster_exchange)
        self._local_nodes: set[str] = set()
        self._on_frame = on_frame
        self._frames: list[Frame] = []
        self._is_running = False

    def add_local_frame(self, frame: Frame) -> None:
        """Handle a frame of counters from a local process, one that shares the console's ``run-directory``."""
        self._local_nodes.add(frame["node"])
        self._on_frame(frame)
        if self._is_running and not frame.get("relayed"):
            self._frames.append(frame)

    async def run(self) -> None:
        """Send and receive frames until cancelled."""
        while not self._is_running:  # waits at least once, so that the local processes have connected
            await asyncio.sleep(BROADCAST_INTERVAL_S)
            self._is_running = self._broker.state is BrokerState.UP
        self._broker.subscribe(self._exchange, self._on_broadcast)
        sent_at = 0.0
        while True:
            await asyncio.sleep(BROADCAST_INTERVAL_S)
            has_events = any(frame.get("seen") for frame in self._frames)
            if has_events or time.monotonic() - sent_at >= IDLE_BROADCAST_INTERVAL_S:
                frames, self._frames, sent_at = self._frames, [], time.monotonic()
                await broadcast_frames(self._broker, self._exchange, frames)

    def _on_broadcast(self, body: bytes) -> None:
        now = time.time()
        for frame in orjson.loads(body) if body else ():
            if frame["node"] not in self._local_nodes:
                self._on_frame(frame | {"at": int(now), "lag_s": now - frame.get("until", frame["at"])})
            elif frame.get("stopped"):  # the only frame that does not also arrive directly
                self._on_frame(frame)
