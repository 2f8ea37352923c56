"""Shared delivery counters backed by temporary files."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Callable
from pathlib import Path

from mtaq.deliver.scheduler.counters import DeliveryCounters


def new_counters(now: Callable[[], float] | None = None, *, processes: int = 1) -> DeliveryCounters:
    """Return empty counters that use the event loop's clock, unless *now* is given."""
    with tempfile.TemporaryDirectory() as directory:  # the memory mappings outlive the files
        counters = DeliveryCounters(Path(directory), Path(directory), min_processes=processes)
    counters.now = now or asyncio.get_running_loop().time
    return counters
