"""Monitoring endpoints: ``/metrics`` for all processes, ``/live`` and ``/ready``."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path

from fastapi import APIRouter, Request, Response
from fastapi.responses import PlainTextResponse

from mtaq.console.queues.monitor import total_depth
from mtaq.console.snapshot import ConsoleState
from mtaq.net.run_directory import find_supervisors
from mtaq.telemetry import metrics
from mtaq.telemetry.metrics import ComputedGauge

#: Only this many sites, those with the largest backlogs, get a time series.
MAX_SITES = 50

CONSOLE_METRICS = {
    "mtaq_queue_messages": ("Messages in a queue, including delayed ones.", "queue"),
    "mtaq_queue_consumers": ("Consumers attached to a queue.", "queue"),
    "mtaq_waiting": ("Messages waiting for a later attempt, by cause.", "cause"),
    "mtaq_site_waiting": ("Messages waiting per site, for the sites with the largest backlogs.", "site"),
    "mtaq_instance_silent": ("Whether a previously seen instance has stopped reporting.", "node"),
    "mtaq_concerns": ("Active dashboard alerts, by check.", "rule"),
}
"""The help text and label of each metric that the console computes itself."""


def collect_metrics(state: ConsoleState, alert_counts: dict[str, float], now: int) -> Iterator[ComputedGauge]:
    """Return the values of ``CONSOLE_METRICS``."""
    depths = {name: depth for name, depth in state.queues.depths.items() if depth is not None}
    digest = state.history.digest
    sites = sorted(digest.sites.items(), key=lambda each: -each[1].total)[:MAX_SITES]
    values: dict[str, dict[str, float]] = {
        "mtaq_queue_messages": {name: total_depth(depth) for name, depth in depths.items()},
        "mtaq_queue_consumers": {name: depth.consumers for name, depth in depths.items()},
        "mtaq_waiting": dict(digest.causes),
        "mtaq_site_waiting": {site: backlog.total for site, backlog in sites if site},
        "mtaq_instance_silent": {node: float(state.is_silent(node, now)) for node in state.traffic.nodes(now)},
        "mtaq_concerns": alert_counts,
    }
    for name, (help, label) in CONSOLE_METRICS.items():
        yield ComputedGauge(name, help, label, values[name])


def list_metrics_directories(run_directory: Path) -> list[str]:
    """Return the metrics directories of the local processes."""
    return [str(run_directory / f"metrics-{supervisor.name}") for supervisor in find_supervisors(run_directory)]


router = APIRouter()


@router.get("/metrics")
async def all_metrics(request: Request) -> Response:
    """Return Prometheus metrics for this host's processes, queues and sites."""
    gauges = request.app.state.console.collect_metrics()
    directories = list_metrics_directories(Path(request.app.state.console.settings_now.process.run_directory))
    return Response(await asyncio.to_thread(metrics.render, directories, gauges), media_type=metrics.CONTENT_TYPE)


@router.get("/live")
async def live() -> Response:
    """Liveness probe: succeeds while the console is running."""
    return PlainTextResponse("alive\n")


@router.get("/ready")
async def ready(request: Request) -> Response:
    """Readiness probe: succeeds if the workers are reporting and connected to the broker."""
    is_ready = request.app.state.console.is_ready(int(time.time()))
    return PlainTextResponse("ready\n" if is_ready else "not ready\n", status_code=200 if is_ready else 503)
