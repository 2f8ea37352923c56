"""Monitoring endpoints: ``/metrics`` for all processes, ``/live``, ``/ready`` and ``/status``."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from fastapi import APIRouter, Request, Response
from fastapi.responses import PlainTextResponse

from mtaq.admin.alerts.state import read_verdict
from mtaq.admin.diagnostics.health.metrics import build_gauges
from mtaq.console.health.alerts import HealthMonitor
from mtaq.console.health.dashboard import reconcile
from mtaq.console.snapshot import ConsoleState
from mtaq.console.stats.flow import count_delayed_messages
from mtaq.runtime.ipc.run_directory import find_supervisors
from mtaq.storage import catalogue
from mtaq.telemetry import metrics
from mtaq.telemetry.metrics import ComputedGauge

#: Only this many sites, those with the largest backlogs, get a time series.
MAX_SITES = 50

CONSOLE_METRICS = {
    "mtaq_waiting": ("Messages waiting for a later attempt, by cause.", "cause"),
    "mtaq_site_waiting": ("Messages waiting per site, for the sites with the largest backlogs.", "site"),
    "mtaq_instance_silent": ("Whether a previously seen instance has stopped reporting.", "node"),
}
"""The help text and label of each metric that only the console provides."""


def collect_metrics(state: ConsoleState, health: HealthMonitor, now: int) -> Iterator[ComputedGauge]:
    """Yield the Prometheus gauges that the console computes: health check results and ``CONSOLE_METRICS``."""
    if health.problems is not None:
        yield from build_gauges(health.problems, health.queue_status())
    digest = state.history.digest
    sites = sorted(digest.sites.items(), key=lambda item: -item[1].total)[:MAX_SITES]
    values: dict[str, Mapping[str, float]] = {
        "mtaq_waiting": reconcile(digest.causes, count_delayed_messages(state)),
        "mtaq_site_waiting": {site: backlog.total for site, backlog in sites if site},
        "mtaq_instance_silent": {node: float(state.is_silent(node, now)) for node in state.traffic.nodes(now)},
    }
    for name, (help, label) in CONSOLE_METRICS.items():
        yield ComputedGauge(name, help, label, values[name])


def list_metrics_directories(run_directory: Path) -> list[str]:
    """Return the metrics directories of the local processes."""
    return [
        str(run_directory / catalogue.METRICS.name.format(supervisor=supervisor.name))
        for supervisor in find_supervisors(run_directory)
    ]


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


@router.get("/status")
async def status(request: Request) -> Response:
    """For uptime monitors: succeeds if the relay's latest health assessment found nothing that needs attention."""
    verdict = read_verdict(request.app.state.console.settings_now)
    return PlainTextResponse(f"{verdict}\n", status_code=200 if verdict == "ok" else 503)
