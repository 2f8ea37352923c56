"""Detect and parse reports (DSN, ARF, DMARC, TLS-RPT) in mail to local addresses.

Ordinary mail costs only a quick check. Possible reports are parsed by ``mtaq.protocols.reports`` in threads. Only a few
run at once, to limit the memory used for decompression. A parsing failure never rejects the message.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from mtaq.config.queues import JSON_OVERHEAD_BYTES
from mtaq.feedback.incoming import IncomingFeedback
from mtaq.feedback.unverified import UnverifiedLinker
from mtaq.model.errors import StoreError
from mtaq.model.message import StoredBody
from mtaq.protocols.reports import Report, may_be_report, parse_report
from mtaq.protocols.reports.counts import count_by_domain
from mtaq.protocols.reports.report import MAX_REPORT_BYTES
from mtaq.protocols.smtp import codes
from mtaq.receive.message import InboxRecipient, MessageRejected, ReceivedMessage, SessionContext
from mtaq.rules.database import StateUnavailable
from mtaq.storage.history.writer import EventDetail
from mtaq.telemetry.event_types import REPORT_RECOGNIZED
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import counter

#: Maximum reports parsed concurrently per process.
MAX_CONCURRENT_PARSES = 2
#: Only the first block of a larger stored body is parsed.
MAX_LOADED_BYTES = 10 << 20

#: The smallest useful ``report`` property.
MIN_REPORT_BYTES = 64

REPORTS_RECOGNIZED = counter("mtaq_reports_recognised", "Reports recognized in mail to local addresses.", ("type",))


class ReadResult(NamedTuple):
    """What a message to local addresses turned out to be.

    Attributes:
        report: The ``report`` property; ``None`` if the message is not a report or the property does not fit.
        is_handled: Whether it is verified mail to ``feedback-address``, which no script needs to see.
    """

    report: dict[str, Any] | None = None
    is_handled: bool = False


class ReportReader:
    """Parses incoming reports for one process."""

    def __init__(
        self,
        *,
        events: EventLog,
        broker_max_bytes: int | None,
        feedback: IncomingFeedback | None = None,
        linker: UnverifiedLinker | None = None,
    ) -> None:
        """Create a reader. *broker_max_bytes* limits the combined size of a message and its parsed report."""
        self._events = events
        self._broker_max_bytes = broker_max_bytes
        self._feedback = feedback
        self._linker = linker
        self._parser_slots = asyncio.Semaphore(MAX_CONCURRENT_PARSES)

    async def read(
        self, message: ReceivedMessage, recipients: Sequence[InboxRecipient], context: SessionContext
    ) -> ReadResult:
        """Parse a message to local recipients if it is a report, and act on any feedback in it.

        Raises:
            BrokerError, MessageRejected: The feedback could not be handled; the client must try again.
        """
        feedback, addresses = self._feedback, [recipient.address for recipient in recipients]
        feedback_addresses = [] if feedback is None else list(filter(feedback.is_feedback_address, addresses))
        if not feedback_addresses and not (
            recipients and may_be_report(message.content, message.envelope, has_body=message.stored is None)
        ):
            return ReadResult()
        content, report = message.content, None
        try:
            async with self._parser_slots:
                if message.stored is not None:
                    content = await _append_body(content, message.stored)
                only_recipient = addresses[0] if len(addresses) == 1 else None
                report = await asyncio.to_thread(
                    parse_report, content, envelope=message.envelope, recipient=only_recipient
                )
        except Exception as error:  # on a parser bug, treat the report as ordinary mail
            if feedback_addresses and isinstance(error, StoreError):  # or a bounce would pass for an automatic reply
                raise MessageRejected(codes.TRY_LATER, stage="content", reason=str(error)) from error
            self._events.bug(error, message_id=message.transaction_id)
        link, is_handled = None, False
        if feedback is not None:
            # Each call may search the whole message, and a client can repeat a recipient many times.
            distinct = {address.local_part.lower(): address for address in feedback_addresses or addresses[:1]}
            try:
                links = [await feedback.handle(content, report, address) for address in distinct.values()]
            except StateUnavailable as error:
                raise MessageRejected(codes.TRY_LATER, stage="content", reason=str(error)) from error
            link, is_handled = next(filter(None, links), None), all(links) and feedback_addresses == addresses
        available_bytes = self._compute_available_bytes(len(message.content))
        if report is None or available_bytes < MIN_REPORT_BYTES:
            return ReadResult(None, is_handled)
        self._log_report(report, message, recipients, context)
        if link is None and self._linker is not None:
            link = await self._linker.link(report)
        if link is not None:
            report = replace(report, properties={**report.properties, "linked": link})
        return ReadResult(report.to_json(available_bytes), is_handled)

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


async def _append_body(header: bytes, body: StoredBody) -> bytes:
    """Return the whole message or, if it is very large, its start: the report part precedes any returned message."""
    if body.size_bytes > MAX_LOADED_BYTES:
        return header + await anext(body.stream(), b"")
    return await body.read(header)
