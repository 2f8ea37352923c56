"""What delivery processes count together, in files that are gone when the test is."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Callable
from pathlib import Path

from mtaq.deliver.scheduler.counters import DeliveryCounters


def new_counters(now: Callable[[], float] | None = None, *, processes: int = 1) -> DeliveryCounters:
    """Return empty meters, by the event loop's clock unless *now* is given."""
    with tempfile.TemporaryDirectory() as directory:  # what is mapped stays
        meters = DeliveryCounters(Path(directory), Path(directory), min_processes=processes)
    meters.now = now or asyncio.get_running_loop().time
    return meters
