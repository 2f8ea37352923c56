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
from mtaq.console.stats.traffic import ALL_COUNTERS, DAY_S, CountedIntervals, TrafficStats

#: If the console is killed, up to this much has to be restored from the history.
SAVE_INTERVAL_S = 300.0

#: Identifies the binary layout; stored in the file's first line.
_FORMAT = ["rings", 1, *ALL_COUNTERS, struct.calcsize("I")]


class ChartStore:
    """Saves the traffic counters' ring buffers to a file, and restores them after a restart."""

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
            with contextlib.suppress(OSError):  # serialized here, so that no frame is added halfway
                await asyncio.to_thread(_write, self._path, _serialize(self._traffic, int(time.time())))


def save(traffic: TrafficStats, path: Path, now: int) -> None:
    """Atomically write the counts to *path*.

    Raises:
        OSError: Writing failed; the previous file is intact.
    """
    _write(path, _serialize(traffic, now))


def _serialize(traffic: TrafficStats, now: int) -> bytes:
    sites, sources = traffic.by_site(), traffic.by_source()
    rings = [ring for counts in (traffic.all, *sites.values()) for ring in counts.rings]
    source_rings = {key: counts.rings[0] for key, counts in sources.items()}
    header = {
        "format": _FORMAT,
        "at": now,
        "gaps": traffic.gaps,
        "sites": list(sites),
        "newest": [ring.newest for ring in rings],
        # Optional: older releases neither write nor read these, nor the rings of the sources.
        "sources": [[*key, ring.newest] for key, ring in source_rings.items()],
        "counted_until": traffic.coverage.counted_until,
        "missing": traffic.coverage.missing,
    }
    return b"".join([orjson.dumps(header), b"\n", *(ring.values for ring in (*rings, *source_rings.values()))])


def _write(path: Path, data: bytes) -> None:
    temp_path = path.with_name(f"{path.name}.new")
    temp_path.write_bytes(data)
    os.replace(temp_path, path)


def restore(traffic: TrafficStats, path: Path, now: int) -> None:
    """Load counts saved within the last day into newly created traffic counters."""
    with contextlib.suppress(OSError, ValueError, KeyError, EOFError), path.open("rb") as file:
        header: dict[str, Any] = orjson.loads(file.readline())
        if header["format"] != _FORMAT or not 0 <= now - header["at"] < DAY_S:
            return
        all_counts = [traffic.all, *(traffic.add_site(name) for name in header["sites"])]
        rings = [ring for counts in all_counts for ring in counts.rings]
        for ring, newest_bucket in zip(rings, header["newest"], strict=True):
            _load_ring(ring, newest_bucket, file.read(len(ring.values) * ring.values.itemsize))
        for site, source, newest_bucket in header.get("sources", ()):
            ring = traffic.add_source(site, source).rings[0]
            _load_ring(ring, newest_bucket, file.read(len(ring.values) * ring.values.itemsize))
        missing_ranges = [(process, since, until) for process, since, until in header.get("missing", ())]
        traffic.coverage = CountedIntervals(header.get("counted_until", {}), header["at"], missing_ranges)
        gaps = [[since, min(until, header["at"])] for since, until in header["gaps"] if until > now - DAY_S]
        traffic.gaps = [*gaps, [header["at"], now]]


def _load_ring(ring: RingBuffer, newest_bucket: int, data: bytes) -> None:
    if len(data) == len(ring.values) * ring.values.itemsize:
        ring.newest = newest_bucket
        memoryview(ring.values).cast("B")[:] = data
