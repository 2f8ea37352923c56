"""Detect whether the delivery process is CPU-bound."""

from __future__ import annotations

import time
from pathlib import Path

#: Nanoseconds that the calling thread has spent running and waiting for a CPU.
_SCHEDSTAT_PATH = Path("/proc/thread-self/schedstat")


class CpuMonitor:
    """Measures the fraction of time that a thread is running or runnable."""

    def __init__(self) -> None:
        """Start measuring the calling thread; later calls must come from the same thread."""
        self._demand_s, self._sampled_at = _measure_cpu_demand_s(), time.monotonic()

    def utilization(self) -> float:
        """Return the CPU utilization since the last call; a value close to 1 means the thread is CPU-bound."""
        demand_s, now = _measure_cpu_demand_s(), time.monotonic()
        fraction = (demand_s - self._demand_s) / max(now - self._sampled_at, 1e-6)
        self._demand_s, self._sampled_at = demand_s, now
        return fraction


def _measure_cpu_demand_s() -> float:
    try:
        running_ns, waiting_ns, _ = _SCHEDSTAT_PATH.read_text("ascii").split()
    except (OSError, ValueError):  # no schedstat on this system, so run queue time is unknown
        return time.thread_time()
    return (int(running_ns) + int(waiting_ns)) / 1e9
