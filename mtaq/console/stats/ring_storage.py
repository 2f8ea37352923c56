"""Save chart data to disk so that it survives a restart. An incompatible file is ignored."""

from __future__ import annotations

import asyncio
import contextlib
import os
import struct
import time
from pathlib import Path
from typing import Any

import orjson

from mtaq.console.stats.rings import RingBuffer
from mtaq.console.stats.traffic import ALL_COUNTERS, DAY_S, TrafficStats

#: Up to this much chart data is lost if the console is killed.
SAVE_INTERVAL_S = 300.0

#: Identifies the binary layout; stored in the file's first line.
_FORMAT = ["rings", 1, *ALL_COUNTERS, struct.calcsize("I")]


class ChartStore:
    """Saves and restores the ring buffers of *traffic* at *path*."""

    def __init__(self, traffic: TrafficStats, path: Path) -> None:
        self._traffic = traffic
        self._path = path

    def restore(self) -> None:
        """Load the data saved by the previous console process."""
        restore(self._traffic, self._path, int(time.time()))

    def save(self) -> None:
        """Save the data. Errors are ignored, since only chart history is at stake."""
        with contextlib.suppress(OSError):
            save(self._traffic, self._path, int(time.time()))

    async def run(self) -> None:
        """Save periodically until cancelled."""
        while True:
            await asyncio.sleep(SAVE_INTERVAL_S)
            await asyncio.to_thread(self.save)


def save(traffic: TrafficStats, path: Path, now: int) -> None:
    """Atomically write the overall and per-site counts to *path*.

    Raises:
        OSError: Writing failed; the previous file is intact.
    """
    sites = traffic.by_site()
    rings = [ring for counts in (traffic.all, *sites.values()) for ring in counts.rings]
    header = {
        "format": _FORMAT,
        "at": now,
        "gaps": traffic.gaps,
        "sites": list(sites),
        "newest": [r.newest for r in rings],
    }
    temp_path = path.with_name(f"{path.name}.new")
    with temp_path.open("wb") as file:
        file.write(orjson.dumps(header) + b"\n")
        for ring in rings:
            file.write(ring.values)
    os.replace(temp_path, path)


def restore(traffic: TrafficStats, path: Path, now: int) -> None:
    """Load counts saved within the last day into a newly created *traffic*."""
    with contextlib.suppress(OSError, ValueError, KeyError, EOFError), path.open("rb") as file:
        header: dict[str, Any] = orjson.loads(file.readline())
        if header["format"] != _FORMAT or not 0 <= now - header["at"] < DAY_S:
            return
        all_counts = [traffic.all, *(traffic.add_site(name) for name in header["sites"])]
        rings = [ring for counts in all_counts for ring in counts.rings]
        for ring, newest in zip(rings, header["newest"], strict=True):
            _load_ring(ring, newest, file.read(len(ring.values) * ring.values.itemsize))
        gaps = [[since, min(until, header["at"])] for since, until in header["gaps"] if until > now - DAY_S]
        traffic.gaps = [*gaps, [header["at"], now]]


def _load_ring(ring: RingBuffer, newest: int, data: bytes) -> None:
    if len(data) == len(ring.values) * ring.values.itemsize:
        ring.newest = newest
        memoryview(ring.values).cast("B")[:] = data
