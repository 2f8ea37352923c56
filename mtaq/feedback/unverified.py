"""Link a report without a valid token to the message that it quotes. Anyone can forge one, so this changes nothing.

The event only records what the report says; ``mtaq.telemetry.copy_events`` matches it when a trace is read, on any
host. The report's JSON depends on a short search of the history.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from pathlib import Path
from typing import Any

from mtaq.config import Settings
from mtaq.feedback.classify import classify_report, list_reported_recipients
from mtaq.feedback.sealing import PropertySealer
from mtaq.limits.deadlines import scale_deadline
from mtaq.protocols.reports import Report
from mtaq.rules.blocking import start_in_thread
from mtaq.storage import catalogue
from mtaq.storage.history.files import HistorySearch
from mtaq.storage.history.writer import WRITE_INTERVAL_S, EventDetail, clean_header_id
from mtaq.storage.postgresql.database import DatabaseUnavailable
from mtaq.storage.stores import open_stores
from mtaq.telemetry.copy_events import choose_reported_copies, get_copy_id, group_by_copy, is_quoted
from mtaq.telemetry.event_types import REPORT_LINKED
from mtaq.telemetry.events import EventLog, Record

SEARCH_TIMEOUT_S, DOWNLOAD_TIMEOUT_S = 0.5, 10.0
#: Untrusted clients cause these searches, so they get a tenth of the time, after an initial burst.
SEARCH_TIME_SHARE, SEARCH_BURST_S = 0.1, 3.0
_MAX_RECIPIENTS = 20


class UnverifiedLinker:
    """Links the unverified reports that one process receives."""

    def __init__(self, settings: Settings, events: EventLog) -> None:
        self._settings = settings
        self._directory = Path(settings.process.data_directory, catalogue.HISTORY)
        self._sealer = PropertySealer(settings.database_address)
        self._download: asyncio.Future[None] | None = None
        self._events = events
        self._budget_spent_until = 0.0

    async def link(self, report: Report) -> dict[str, Any] | None:
        """Log the link, and return ``report.linked`` if the history has the message."""
        original = report.properties.get("original", {})
        header_id, transaction_id = clean_header_id(original.get("message-id")), original.get("mtaq-id")
        if not header_id and not transaction_id:
            return None
        recipients = " ".join(list_reported_recipients(report)[:_MAX_RECIPIENTS]) or None
        feedback = classify_report(report)
        reason = f"a bounce: {feedback.description}" if feedback.type == "bounce" else feedback.description
        detail = EventDetail(header_id=header_id)
        self._events.write(REPORT_LINKED, detail, original_id=transaction_id, forward_path=recipients, reason=reason)
        link = {"header_id": header_id, "original_id": transaction_id, "forward_path": recipients}
        event = await self._search(link)
        if event is None or event["event"] != "delivery.delivered":
            await self._wait_for_history()
            event = await self._search(link) or event
        if event is None:
            return None
        return {
            "message-id": event.get("message_id") or "",
            "copy-id": get_copy_id(event),
            "recipient": event["forward_path"],
            "tags": str(event["tags"]).split(",") if event.get("tags") else [],
            "properties": await asyncio.to_thread(self._sealer.unseal, event.get("sealed")),
            "verified": False,
        }

    async def _wait_for_history(self) -> None:
        """Wait for recent events, since a bounce can be faster than the history, and for those of other hosts."""
        await asyncio.sleep(1.2 * WRITE_INTERVAL_S)
        if delay_s := open_stores(self._settings).history_delay_s:
            await asyncio.sleep(2 * delay_s)
            if self._download is None or self._download.done():
                self._download = start_in_thread(lambda: asyncio.run(self._download_history()))
            await asyncio.wait([self._download], timeout=DOWNLOAD_TIMEOUT_S)

    async def _download_history(self) -> None:
        """Copy the other hosts' history once, if possible. File access blocks, so this needs its own event loop."""
        async with open_stores(self._settings) as stores:
            if (history := stores.open_history_sync()) is not None:
                with contextlib.suppress(DatabaseUnavailable, OSError):
                    await history.sync()

    async def _search(self, link: Record) -> Record | None:
        now, reserved_s = time.monotonic(), SEARCH_TIMEOUT_S / SEARCH_TIME_SHARE
        if self._budget_spent_until - now > SEARCH_BURST_S / SEARCH_TIME_SHARE:
            return None
        self._budget_spent_until = max(self._budget_spent_until, now) + reserved_s
        event, used_s = await asyncio.to_thread(self._find_event, link)
        self._budget_spent_until += used_s / SEARCH_TIME_SHARE - reserved_s
        return event

    def _find_event(self, link: Record) -> tuple[Record | None, float]:
        """Return a delivery event of the one copy that *link* is about, and the CPU time of the search."""
        started_at = time.thread_time()
        try:
            events = HistorySearch(self._directory, timeout_s=scale_deadline(SEARCH_TIMEOUT_S)).find(
                [id for id in (link["header_id"], link["original_id"]) if id],
                shares=("mail",),
                matches=lambda event: str(event.get("event")).startswith("delivery.") and is_quoted(event, link),
            )
        except OSError:
            events = []
        copies = choose_reported_copies(group_by_copy(event for event in events if event.get("forward_path")), link)
        latest_first = copies[-1][::-1] if copies else []
        event = max(latest_first, key=lambda event: event["event"] == "delivery.delivered", default=None)
        return event, time.thread_time() - started_at
