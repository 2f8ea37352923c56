"""Send an instance's live statistics to the consoles of all hosts, whether or not it runs a console itself."""

from __future__ import annotations

import asyncio
import contextlib
import time

import orjson

from mtaq.broker.port import Broker
from mtaq.model.errors import BrokerError
from mtaq.runtime.ipc.frames import Frame
from mtaq.runtime.tasks import BackgroundTasks

BROADCAST_INTERVAL_S = 1.0
BROADCAST_TIMEOUT_S = 5.0
_STOP_TIMEOUT_S = 2.0


def stats_exchange(cluster_exchange: str | None) -> str:
    """Return the name of the exchange on which live statistics are broadcast."""
    return f"{cluster_exchange}.console"


async def broadcast_frames(
    broker: Broker, exchange: str, frames: list[Frame], timeout_s: float = BROADCAST_TIMEOUT_S
) -> None:
    """Broadcast frames (batches of counters), if any. Statistics are best effort, so failures are ignored."""
    if frames:
        with contextlib.suppress(BrokerError):
            await broker.broadcast(exchange, orjson.dumps(frames), timeout_s=timeout_s)


class StatsRelay:
    """Broadcasts the live statistics of a supervisor and its workers. It opens and closes the broker connection."""

    def __init__(self, broker: Broker, exchange: str) -> None:
        self._broker = broker
        self._exchange = exchange
        self._frames: list[Frame] = []
        self._processes: dict[str, Frame] = {}
        self._tasks = BackgroundTasks()
        self._tasks.keep_running(self._run)

    def add(self, line: str) -> None:
        """Queue a frame (a batch of counters, as JSON) for the next broadcast."""
        frame = orjson.loads(line)
        self._frames.append(frame)
        self._processes[frame["process"]] = {name: frame[name] for name in ("node", "process", "pid")}

    async def close(self, *, is_clean: bool) -> None:
        """Stop broadcasting.

        A clean shutdown is announced to the consoles, so that they do not report the processes as unresponsive.
        """
        await self._tasks.stop()
        now = time.time()
        final_frame_fields = {"at": int(now), "from": now, "until": now, "counts": [], "notes": [], "stopped": True}
        frames = self._frames + [process | final_frame_fields for process in self._processes.values() if is_clean]
        await broadcast_frames(self._broker, self._exchange, frames, _STOP_TIMEOUT_S)
        with contextlib.suppress(BrokerError):
            await self._broker.close()

    async def _run(self) -> None:
        while True:
            try:
                await self._broker.start()
                break
            except BrokerError:  # the workers log the outage
                self._frames.clear()
                await asyncio.sleep(BROADCAST_INTERVAL_S)
        while True:
            # Processes send their frames at the start of each second.
            await asyncio.sleep(BROADCAST_INTERVAL_S - (time.time() - 0.2) % BROADCAST_INTERVAL_S)
            frames, self._frames = self._frames, []
            await broadcast_frames(self._broker, self._exchange, frames)
