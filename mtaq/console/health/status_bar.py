"""The cluster status and menu badges shown on every page."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime

from mtaq.console.auth.viewer import Viewer
from mtaq.console.formatting import pluralize
from mtaq.console.schemas import Chip, Concern, Frame, InstanceState, Tone
from mtaq.console.snapshot import ConsoleState

_PAGE_BY_ALERT = {"deferred": "sites", "failed": "sites", "dead": "queues", "inbox": "queues", "pauses": "pauses"}


def build_page_frame(state: ConsoleState, alerts: Sequence[Concern], viewer: Viewer, now: int) -> Frame:
    """Return the page frame for *viewer*."""
    instances = [
        InstanceState(
            name=node, processes=len(processes),
            seen_at=datetime.fromtimestamp(max(process.seen_at for process in processes), UTC),
            silent=state.is_silent(node, now),
        )
        for node, processes in sorted(state.traffic.nodes(now).items())
    ]  # fmt: skip
    summary, tone = _summarize_cluster(instances, is_healthy=not alerts)
    return Frame(
        node=state.settings.process.server_id, at=datetime.fromtimestamp(now, UTC), summary=summary, tone=tone,
        instances=instances, badges=_build_badges(alerts), user=viewer.name, role=viewer.role,
        domains=None if viewer.domains is None else list(viewer.domains),
    )  # fmt: skip


def _summarize_cluster(instances: Sequence[InstanceState], *, is_healthy: bool) -> tuple[str, Tone]:
    responding = [each for each in instances if not each.silent]
    if not responding:
        return "the relay is not responding", "lost"
    if len(responding) < len(instances):
        return f"{len(responding)} of {len(instances)} hosts responding", "later"
    processes = pluralize(sum(each.processes for each in responding), "process", "processes")
    return f"{pluralize(len(responding), 'host')}, {processes}{', healthy' if is_healthy else ''}", "gone"


def _build_badges(alerts: Sequence[Concern]) -> dict[str, Chip]:
    """Return a badge for each page that has alerts."""
    alerts_by_page: dict[str, list[Concern]] = {}
    for alert in alerts:
        page = _PAGE_BY_ALERT.get(alert.rule.partition(" ")[0])
        if page is not None:
            alerts_by_page.setdefault(page, []).append(alert)
    return {
        page: Chip(
            text=f"{page_alerts[0].messages:,}" if page == "queues" else str(len(page_alerts)), tone=page_alerts[0].tone
        )
        for page, page_alerts in alerts_by_page.items()
    }
