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

from mtaq.console.rings import Ring
from mtaq.console.traffic import DAY_S, NAMES, Traffic

#: Up to this much chart data is lost if the console is killed.
KEEP_EVERY_S = 300.0

#: Identifies the binary layout; stored in the file's first line.
_FORMAT = ["rings", 1, *NAMES, struct.calcsize("I")]


class KeptRings:
    """Saves and restores the ring buffers of *traffic* at *path*."""

    def __init__(self, traffic: Traffic, path: Path) -> None:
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
            await asyncio.sleep(KEEP_EVERY_S)
            await asyncio.to_thread(self.save)


def save(traffic: Traffic, path: Path, now: int) -> None:
    """Atomically write the overall and per-site counts to *path*.

    Raises:
        OSError: Writing failed; the previous file is intact.
    """
    sites = traffic.by_site()
    rings = [ring for counts in (traffic.all, *sites.values()) for ring in counts.rings]
    about = {
        "format": _FORMAT,
        "at": now,
        "gaps": traffic.gaps,
        "sites": list(sites),
        "newest": [r.newest for r in rings],
    }
    new = path.with_name(f"{path.name}.new")
    with new.open("wb") as file:
        file.write(orjson.dumps(about) + b"\n")
        for ring in rings:
            file.write(ring.numbers)
    os.replace(new, path)


def restore(traffic: Traffic, path: Path, now: int) -> None:
    """Load counts saved within the last day into a newly created *traffic*."""
    with contextlib.suppress(OSError, ValueError, KeyError, EOFError), path.open("rb") as file:
        about: dict[str, Any] = orjson.loads(file.readline())
        if about["format"] != _FORMAT or not 0 <= now - about["at"] < DAY_S:
            return
        there = [traffic.all, *(traffic.add_site(name) for name in about["sites"])]
        rings = [ring for counts in there for ring in counts.rings]
        for ring, newest in zip(rings, about["newest"], strict=True):
            _fill(ring, newest, file.read(len(ring.numbers) * ring.numbers.itemsize))
        gaps = [[since, min(until, about["at"])] for since, until in about["gaps"] if until > now - DAY_S]
        traffic.gaps = [*gaps, [about["at"], now]]


def _fill(ring: Ring, newest: int, numbers: bytes) -> None:
    if len(numbers) == len(ring.numbers) * ring.numbers.itemsize:
        ring.newest = newest
        memoryview(ring.numbers).cast("B")[:] = numbers
