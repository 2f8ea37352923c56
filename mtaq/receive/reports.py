"""Detect and parse reports (DSN, ARF, DMARC, TLS-RPT) in mail to local addresses.

Ordinary mail costs only a quick check. Candidates are parsed by ``mtaq.reports`` in a few threads at most, because
decompression uses memory. A parsing failure never rejects the message.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from mtaq.model.message import StoredBody
from mtaq.receive.message import InboxRecipient, ReceivedMessage, SessionFacts
from mtaq.reports import Report, may_be_report, recognise
from mtaq.reports.counts import counts_of
from mtaq.reports.report import REPORT_BYTES
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.history import Detail
from mtaq.telemetry.metrics import counter
from mtaq.telemetry.vocabulary import REPORT_RECOGNISED

#: Maximum reports parsed concurrently per process.
AT_ONCE = 2

#: Allowance for the other JSON properties, as in ``receive.policy``.
BESIDE_BYTES = 16 * 1024
#: The smallest useful ``report`` property.
LEAST_BYTES = 64

RECOGNISED = counter("mtaq_reports_recognised", "Reports recognized in mail to local addresses.", ("type",))


class Reports:
    """Parses incoming reports for one process."""

    def __init__(self, *, events: EventLog, broker_max_bytes: int | None) -> None:
        """Create a reader; the parsed report and the content together must fit in *broker_max_bytes*."""
        self._events = events
        self._broker_max_bytes = broker_max_bytes
        self._turns = asyncio.Semaphore(AT_ONCE)

    async def read(
        self, message: ReceivedMessage, recipients: Sequence[InboxRecipient], facts: SessionFacts
    ) -> dict[str, Any] | None:
        """Return the ``report`` property, or ``None`` if the message is not a report or the property does not fit."""
        if not recipients or not may_be_report(message.content, message.envelope):
            return None
        sole = recipients[0].address if len(recipients) == 1 else None
        try:
            async with self._turns:
                content = message.content + await _beginning(message.stored)
                report = await asyncio.to_thread(recognise, content, envelope=message.envelope, recipient=sole)
        except Exception as error:  # on a parser bug, treat the report as ordinary mail
            self._events.bug(error, message_id=message.transaction_id)
            return None
        room = self._room(len(message.content))
        if report is None or room < LEAST_BYTES:
            return None
        self._tell(report, message, recipients, facts)
        return report.to_json(room)

    def _room(self, content_bytes: int) -> int:
        """Return the space left for the property, assuming base64-encoded content."""
        if self._broker_max_bytes is None:
            return REPORT_BYTES
        return min(REPORT_BYTES, self._broker_max_bytes - BESIDE_BYTES - (content_bytes + 2) // 3 * 4)

    def _tell(
        self, report: Report, message: ReceivedMessage, recipients: Sequence[InboxRecipient], facts: SessionFacts
    ) -> None:
        RECOGNISED.labels(report.type).inc()
        self._events.write(
            REPORT_RECOGNISED,
            Detail(counts=counts_of({"type": report.type, **report.properties})),
            session_id=facts.session_id,
            message_id=message.transaction_id,
            peer_ip=facts.connection.remote_ip,
            reverse_path=message.envelope,
            forward_path=str(recipients[0].address),
            report=report.type,
        )


async def _beginning(stored: StoredBody | None) -> bytes:
    """Return the first block of a stored body; the report part precedes any returned message."""
    if stored is None:
        return b""
    async for block in stored.stream():
        return block
    return b""
