"""Monitoring endpoints: ``/metrics`` for all processes, ``/live`` and ``/ready``."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path

from fastapi import APIRouter, Request, Response
from fastapi.responses import PlainTextResponse

from mtaq.console.known import Known
from mtaq.console.queue_watch import waiting
from mtaq.net.run_directory import find_supervisors
from mtaq.telemetry import metrics
from mtaq.telemetry.metrics import Measure

#: Only this many sites, those with the largest backlogs, get a time series.
MOST_SITES = 50

MEASURES = {
    "mtaq_queue_messages": ("Messages in a queue, including delayed ones.", "queue"),
    "mtaq_queue_consumers": ("Consumers attached to a queue.", "queue"),
    "mtaq_waiting": ("Messages waiting for a later attempt, by cause.", "cause"),
    "mtaq_site_waiting": ("Messages waiting per site, for the sites with the largest backlogs.", "site"),
    "mtaq_instance_silent": ("Whether a previously seen instance has stopped reporting.", "node"),
    "mtaq_concerns": ("Active dashboard alerts, by check.", "rule"),
}
"""The help text and label of each metric that the console computes itself."""


def measures(known: Known, concerns: dict[str, float], now: int) -> Iterator[Measure]:
    """Return the values of ``MEASURES``."""
    depths = {name: depth for name, depth in known.queues.depths.items() if depth is not None}
    digest = known.history.digest
    sites = sorted(digest.sites.items(), key=lambda each: -each[1].total)[:MOST_SITES]
    values: dict[str, dict[str, float]] = {
        "mtaq_queue_messages": {name: waiting(depth) for name, depth in depths.items()},
        "mtaq_queue_consumers": {name: depth.consumers for name, depth in depths.items()},
        "mtaq_waiting": dict(digest.causes),
        "mtaq_site_waiting": {site: there.total for site, there in sites if site},
        "mtaq_instance_silent": {node: float(known.is_silent(node, now)) for node in known.traffic.nodes(now)},
        "mtaq_concerns": concerns,
    }
    for name, (help, label) in MEASURES.items():
        yield Measure(name, help, label, values[name])


def folders_of(run_directory: Path) -> list[str]:
    """Return the metrics directories of the local processes."""
    return [str(run_directory / f"metrics-{supervisor.name}") for supervisor in find_supervisors(run_directory)]


router = APIRouter()


@router.get("/metrics")
async def all_metrics(request: Request) -> Response:
    """Return Prometheus metrics for this host's processes, queues and sites."""
    measured = request.app.state.console.measures()
    folders = folders_of(Path(request.app.state.console.settings_now.process.run_directory))
    return Response(await asyncio.to_thread(metrics.render, folders, measured), media_type=metrics.CONTENT_TYPE)


@router.get("/live")
async def live() -> Response:
    """Liveness probe: succeeds while the console is running."""
    return PlainTextResponse("alive\n")


@router.get("/ready")
async def ready(request: Request) -> Response:
    """Readiness probe: succeeds if the workers are reporting and connected to the broker."""
    is_ready = request.app.state.console.is_ready(int(time.time()))
    return PlainTextResponse("ready\n" if is_ready else "not ready\n", status_code=200 if is_ready else 503)
