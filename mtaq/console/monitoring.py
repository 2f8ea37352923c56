"""For those who watch by machine: ``/metrics`` of all processes, ``/live`` and ``/ready``."""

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

#: Sites with most waiting messages that have a number of their own.
MOST_SITES = 50

MEASURES = {
    "mtaq_queue_messages": ("Messages that wait in a queue, delayed ones included.", "queue"),
    "mtaq_queue_consumers": ("Programs that take messages from a queue.", "queue"),
    "mtaq_waiting": ("Messages that wait for a later attempt, by cause.", "cause"),
    "mtaq_site_waiting": ("Messages that wait for a site, of those with most.", "site"),
    "mtaq_instance_silent": ("Is an instance silent that was heard before?", "node"),
    "mtaq_concerns": ("Things that need a look, by the rule that found them.", "rule"),
}
"""What the console knows and no process counts: name → help, label."""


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
    """Return where the processes that run here count."""
    return [str(run_directory / f"metrics-{supervisor.name}") for supervisor in find_supervisors(run_directory)]


router = APIRouter()


@router.get("/metrics")
async def all_metrics(request: Request) -> Response:
    """Numbers for Prometheus, of all processes of this host, its queues and sites."""
    measured = request.app.state.console.measures()
    folders = folders_of(Path(request.app.state.console.settings_now.process.run_directory))
    return Response(await asyncio.to_thread(metrics.render, folders, measured), media_type=metrics.CONTENT_TYPE)


@router.get("/live")
async def live() -> Response:
    """Does the console run?"""
    return PlainTextResponse("alive\n")


@router.get("/ready")
async def ready(request: Request) -> Response:
    """Can the relay work: do its processes say so, and does their broker answer?"""
    is_ready = request.app.state.console.is_ready(int(time.time()))
    return PlainTextResponse("ready\n" if is_ready else "not ready\n", status_code=200 if is_ready else 503)
