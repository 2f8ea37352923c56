"""The health assessment as Prometheus gauges, for ``metrics-port`` and the console."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Mapping, Sequence

from mtaq.admin.diagnostics.health.assessment import assess
from mtaq.admin.diagnostics.health.observation import QueueStatus, observe
from mtaq.admin.diagnostics.health.problem import Problem
from mtaq.config import Settings
from mtaq.telemetry.metrics import ComputedGauge

#: Scrapes within this time share one assessment, so that they cannot flood the broker with connections.
CACHE_S = 2.0

HEALTH_METRICS = {
    "mtaq_health_problems": ("Problems found by the health assessment, by severity.", "severity"),
    "mtaq_concerns": ("Problems found by the health assessment, by check.", "rule"),
    "mtaq_queue_messages": ("Messages in a queue, including delayed ones and those that a script holds.", "queue"),
    "mtaq_queue_ready": ("Messages in a queue that are due and that no consumer holds.", "queue"),
    "mtaq_queue_consumers": ("Consumers attached to a queue.", "queue"),
}
"""The help text and label of each gauge."""


def build_gauges(problems: Sequence[Problem], queues: QueueStatus) -> list[ComputedGauge]:
    """Return the values of ``HEALTH_METRICS``. Queues with an unknown depth are omitted."""
    depths = {name: depth for name, depth in queues.depths.items() if depth is not None}
    values: dict[str, Mapping[str, float]] = {
        "mtaq_health_problems": {"error": 0, "warning": 0} | Counter(problem.level for problem in problems),
        "mtaq_concerns": Counter(problem.check for problem in problems),
        "mtaq_queue_messages": {name: depth.queued + sum(depth.delayed.values()) for name, depth in depths.items()},
        "mtaq_queue_ready": {name: depth.ready for name, depth in depths.items()},
        "mtaq_queue_consumers": {name: depth.consumers for name, depth in depths.items()},
    }
    return [ComputedGauge(name, help, label, values[name]) for name, (help, label) in HEALTH_METRICS.items()]


class _Cache:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.gauges: list[ComputedGauge] = []
        self.expires_at = 0.0


_CACHE = _Cache()


def collect_gauges(settings: Settings) -> list[ComputedGauge]:
    """Run the health checks for a Prometheus scrape.

    Blocks for up to a few seconds, so it must not run in an event loop.
    """
    with _CACHE.lock:
        if time.monotonic() >= _CACHE.expires_at:
            observation = asyncio.run(observe(settings))
            _CACHE.gauges = build_gauges(assess(observation), observation.queues)
            _CACHE.expires_at = time.monotonic() + CACHE_S
        return _CACHE.gauges
