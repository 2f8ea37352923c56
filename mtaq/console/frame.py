"""The cluster status and menu badges shown on every page."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime

from mtaq.console.answers import Chip, Concern, Frame, InstanceState, Tone
from mtaq.console.known import Known
from mtaq.console.viewer import Viewer
from mtaq.console.words import count

_PAGES = {"deferred": "sites", "failed": "sites", "dead": "queues", "inbox": "queues", "pauses": "pauses"}


def answer_frame(known: Known, concerns: Sequence[Concern], viewer: Viewer, now: int) -> Frame:
    """Return the page frame for *viewer*."""
    instances = [
        InstanceState(
            name=node, processes=len(processes),
            seen_at=datetime.fromtimestamp(max(process.seen_at for process in processes), UTC),
            silent=known.is_silent(node, now),
        )
        for node, processes in sorted(known.traffic.nodes(now).items())
    ]  # fmt: skip
    summary, tone = _summary(instances, is_well=not concerns)
    return Frame(
        node=known.settings.process.server_id, at=datetime.fromtimestamp(now, UTC), summary=summary, tone=tone,
        instances=instances, badges=_badges(concerns), user=viewer.name, role=viewer.role,
        domains=None if viewer.domains is None else list(viewer.domains),
    )  # fmt: skip


def _summary(instances: Sequence[InstanceState], *, is_well: bool) -> tuple[str, Tone]:
    heard = [each for each in instances if not each.silent]
    if not heard:
        return "the relay is not responding", "lost"
    if len(heard) < len(instances):
        return f"{len(heard)} of {len(instances)} hosts responding", "later"
    processes = count(sum(each.processes for each in heard), "process", "processes")
    return f"{count(len(heard), 'host')}, {processes}{', healthy' if is_well else ''}", "gone"


def _badges(concerns: Sequence[Concern]) -> dict[str, Chip]:
    """Return a badge for each page that has alerts."""
    found: dict[str, list[Concern]] = {}
    for concern in concerns:
        page = _PAGES.get(concern.rule.partition(" ")[0])
        if page is not None:
            found.setdefault(page, []).append(concern)
    return {
        page: Chip(text=f"{some[0].messages:,}" if page == "queues" else str(len(some)), tone=some[0].tone)
        for page, some in found.items()
    }
