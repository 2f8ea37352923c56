"""The cluster status and menu badges shown on every page."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime

from mtaq.console.auth.viewer import Viewer
from mtaq.console.formatting import pluralize
from mtaq.console.schemas.common import Chip, Tone
from mtaq.console.schemas.traffic import Alert, Frame, InstanceState
from mtaq.console.snapshot import ConsoleState

_PAGE_BY_ALERT = {
    **dict.fromkeys(("deferred", "failed", "stuck", "destination", "backoff"), "sites"),
    **dict.fromkeys(("dead", "held", "inbox", "outbox", "script-errors", "unread"), "queues"),
    **dict.fromkeys(("pauses", "route"), "pauses"),
}


def build_page_frame(state: ConsoleState, alerts: Sequence[Alert] | None, viewer: Viewer, now: int) -> Frame:
    """Return the status bar and menu badges for a user. *alerts* is ``None`` if the health is unknown."""
    instances = [
        InstanceState(
            name=node, processes=len(processes),
            seen_at=datetime.fromtimestamp(max(process.seen_at for process in processes), UTC),
            silent=state.is_silent(node, now),
        )
        for node, processes in sorted(state.traffic.nodes(now).items())
    ]  # fmt: skip
    summary, tone = _summarize_cluster(instances, alerts)
    return Frame(
        node=state.settings.process.server_id, at=datetime.fromtimestamp(now, UTC), summary=summary, tone=tone,
        instances=instances, badges=_build_badges(alerts or ()), user=viewer.name, role=viewer.role,
        domains=None if viewer.domains is None else list(viewer.domains),
        trial_server=(state.settings_in_force or state.settings).deliver.smtp_sink_address,
    )  # fmt: skip


def _summarize_cluster(instances: Sequence[InstanceState], alerts: Sequence[Alert] | None) -> tuple[str, Tone]:
    live_instances = [instance for instance in instances if not instance.silent]
    if not live_instances:
        return "the relay is not responding", "lost"
    if len(live_instances) < len(instances):
        return f"{len(live_instances)} of {len(instances)} hosts responding", "later"
    process_count_text = pluralize(sum(instance.processes for instance in live_instances), "process", "processes")
    summary = f"{pluralize(len(live_instances), 'host')}, {process_count_text}"
    if alerts is None:
        return summary, "plain"
    if not alerts:
        return f"{summary}, healthy", "gone"
    return f"{summary}, {pluralize(len(alerts), 'alert')}", "lost" if alerts[0].severity == "error" else "later"


def _build_badges(alerts: Sequence[Alert]) -> dict[str, Chip]:
    """Return a badge for each page that has alerts."""
    alerts_by_page: dict[str, list[Alert]] = {}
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
