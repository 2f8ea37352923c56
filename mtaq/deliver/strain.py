"""Detect whether the delivery process is CPU-bound."""

from __future__ import annotations

import time
from pathlib import Path

#: Nanoseconds that the calling thread has spent running and waiting for a CPU.
_SCHEDULED = Path("/proc/thread-self/schedstat")


class Strain:
    """Measures the fraction of time that a thread is running or runnable."""

    def __init__(self) -> None:
        """Start measuring the calling thread; later calls must come from the same thread."""
        self._wanted_s, self._at = _wanted_s(), time.monotonic()

    def share(self) -> float:
        """Return the utilization since the last call; close to 1 means CPU-bound."""
        wanted_s, at = _wanted_s(), time.monotonic()
        share = (wanted_s - self._wanted_s) / max(at - self._at, 1e-6)
        self._wanted_s, self._at = wanted_s, at
        return share


def _wanted_s() -> float:
    try:
        worked, waited, _ = _SCHEDULED.read_text("ascii").split()
    except (OSError, ValueError):  # no schedstat on this system, so run queue time is unknown
        return time.thread_time()
    return (int(worked) + int(waited)) / 1e9
