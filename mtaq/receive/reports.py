"""Detect and parse reports (DSN, ARF, DMARC, TLS-RPT) in mail to local addresses.

Ordinary mail costs only a quick check. Possible reports are parsed by ``mtaq.reports`` in threads. Only a few run at
once, to limit the memory used for decompression. A parsing failure never rejects the message.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from mtaq.config.queues import JSON_OVERHEAD_BYTES
from mtaq.model.message import StoredBody
from mtaq.receive.message import InboxRecipient, ReceivedMessage, SessionContext
from mtaq.reports import Report, may_be_report, parse_report
from mtaq.reports.counts import count_by_domain
from mtaq.reports.report import MAX_REPORT_BYTES
from mtaq.telemetry.event_types import REPORT_RECOGNIZED
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.history import EventDetail
from mtaq.telemetry.metrics import counter

#: Maximum reports parsed concurrently per process.
MAX_CONCURRENT_PARSES = 2

#: The smallest useful ``report`` property.
MIN_REPORT_BYTES = 64

REPORTS_RECOGNIZED = counter("mtaq_reports_recognised", "Reports recognized in mail to local addresses.", ("type",))


class ReportReader:
    """Parses incoming reports for one process."""

    def __init__(self, *, events: EventLog, broker_max_bytes: int | None) -> None:
        """Create a reader. *broker_max_bytes* limits the combined size of a message and its parsed report."""
        self._events = events
        self._broker_max_bytes = broker_max_bytes
        self._parser_slots = asyncio.Semaphore(MAX_CONCURRENT_PARSES)

    async def read(
        self, message: ReceivedMessage, recipients: Sequence[InboxRecipient], context: SessionContext
    ) -> dict[str, Any] | None:
        """Return the ``report`` property, or ``None`` if the message is not a report or the property does not fit."""
        if not recipients or not may_be_report(message.content, message.envelope):
            return None
        only_recipient = recipients[0].address if len(recipients) == 1 else None
        try:
            async with self._parser_slots:
                content = message.content + await _read_first_block(message.stored)
                report = await asyncio.to_thread(
                    parse_report, content, envelope=message.envelope, recipient=only_recipient
                )
        except Exception as error:  # on a parser bug, treat the report as ordinary mail
            self._events.bug(error, message_id=message.transaction_id)
            return None
        available_bytes = self._compute_available_bytes(len(message.content))
        if report is None or available_bytes < MIN_REPORT_BYTES:
            return None
        self._log_report(report, message, recipients, context)
        return report.to_json(available_bytes)

    def _compute_available_bytes(self, content_bytes: int) -> int:
        """Return the number of bytes left for the ``report`` property, assuming base64-encoded content."""
        if self._broker_max_bytes is None:
            return MAX_REPORT_BYTES
        return min(MAX_REPORT_BYTES, self._broker_max_bytes - JSON_OVERHEAD_BYTES - (content_bytes + 2) // 3 * 4)

    def _log_report(
        self, report: Report, message: ReceivedMessage, recipients: Sequence[InboxRecipient], context: SessionContext
    ) -> None:
        REPORTS_RECOGNIZED.labels(report.type).inc()
        self._events.write(
            REPORT_RECOGNIZED,
            EventDetail(counts=count_by_domain({"type": report.type, **report.properties})),
            session_id=context.session_id,
            message_id=message.transaction_id,
            peer_ip=context.connection.remote_ip,
            reverse_path=message.envelope,
            forward_path=str(recipients[0].address),
            report=report.type,
        )


async def _read_first_block(stored_body: StoredBody | None) -> bytes:
    """Return the first block of a stored body.

    One block is enough, because the report part comes before any returned message.
    """
    if stored_body is None:
        return b""
    async for block in stored_body.stream():
        return block
    return b""
