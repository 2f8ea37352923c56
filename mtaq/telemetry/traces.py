"""Export an OpenTelemetry trace per message, covering inbound SMTP, the consumer script and each attempt.

Spans are built from history events in the history thread, so they add nothing to the message path. The SMTP server
assigns each message a ``traceparent`` with the sampling decision, which follows it through the queues. Spans are
dropped if the collector is slow. Requires the ``traces`` extra.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from datetime import datetime
from hashlib import sha256
from typing import Any

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace import SpanContext, SpanKind, Status, StatusCode, TraceFlags

from mtaq.telemetry.copy_events import get_copy_id
from mtaq.telemetry.events import Record
from mtaq.telemetry.tally import ATTEMPT_EVENTS
from mtaq.version import __version__

_SAMPLED_TRACEPARENT_PATTERN = re.compile(r"00-([0-9a-f]{32})-([0-9a-f]{16})-[0-9a-f][13579bdf]")
_NS_PER_MS = 1_000_000
#: Event field → span attribute. The first ones follow the messaging and network semantic conventions.
_SPAN_ATTRIBUTE_NAMES = {
    "message_id": "messaging.message.id",
    "size_bytes": "messaging.message.body.size",
    "remote_ip": "network.peer.address",
    "peer_ip": "client.address",
    "mx_host": "server.address",
    "egress_source": "network.local.address",
    "copy_id": "mtaq.copy_id",
    "attempt": "mtaq.attempt",
    "forward_path": "mtaq.recipient",
    "outcome": "mtaq.outcome",
    "reply_code": "smtp.reply.code",
    "enhanced_code": "smtp.reply.status",
    "reply_text": "smtp.reply.text",
}


class TraceExporter:
    """Sends spans to an OTLP receiver."""

    def __init__(self, endpoint: str, *, node: str) -> None:
        """Export to the OTLP/HTTP *endpoint*."""
        self._resource = Resource.create(
            {"service.name": "mtaq", "service.version": __version__, "service.instance.id": node}
        )
        self._span_processor = BatchSpanProcessor(OTLPSpanExporter(endpoint=f"{endpoint.rstrip('/')}/v1/traces"))

    def export(self, records: Sequence[Record]) -> None:
        """Convert history events to spans and queue them for export."""
        for record in records:
            for span in self._build_spans(record):
                self._span_processor.on_end(span)

    def close(self) -> None:
        """Flush pending spans and shut down."""
        self._span_processor.shutdown()  # type: ignore[no-untyped-call]  # published without types

    def _build_spans(self, record: Record) -> Iterator[ReadableSpan]:
        match = _SAMPLED_TRACEPARENT_PATTERN.fullmatch(str(record.get("traceparent")))
        if match is None:
            return
        root = _make_span_context(match[1], int(match[2], 16))
        end_ns = _to_nanoseconds(record["at"])
        start_ns = end_ns - int(float(record.get("duration_ms") or 0) * _NS_PER_MS)
        event, parent = record["event"], root
        if event == "message.accepted":
            yield self._make_span("receive", root, None, SpanKind.SERVER, start_ns, end_ns, record)
            return
        started_ms, _, finished_ms = str(record.get("script") or "").partition("-")
        if started_ms.isdecimal() and finished_ms.isdecimal():
            parent = _make_span_context(match[1], _derive_span_id(record, "script"))
            times = (int(started_ms) * _NS_PER_MS, int(finished_ms) * _NS_PER_MS)
            if "shape" in record:  # only the first event after the script has a shape
                yield self._make_span("script", parent, root, SpanKind.CONSUMER, *times, record)
        if event in ATTEMPT_EVENTS:
            context = _make_span_context(match[1], _derive_span_id(record, f"attempt {record.get('attempt')}"))
            yield self._make_span("deliver", context, parent, SpanKind.CLIENT, start_ns, end_ns, record)

    def _make_span(
        self, name: str, context: SpanContext, parent: SpanContext | None, kind: SpanKind, start_ns: int, end_ns: int,
        record: Record,
    ) -> ReadableSpan:  # fmt: skip
        attributes: dict[str, Any] = {
            attribute: record[field]
            for field, attribute in _SPAN_ATTRIBUTE_NAMES.items()
            if record.get(field) is not None
        }
        is_failed = name == "deliver" and record.get("outcome") != "delivered"
        return ReadableSpan(
            name=name, context=context, parent=parent, resource=self._resource, attributes=attributes, kind=kind,
            status=Status(StatusCode.ERROR, str(record.get("reply_text") or "")) if is_failed else Status(),
            start_time=start_ns, end_time=max(start_ns, end_ns),
        )  # fmt: skip


def _make_span_context(trace_id: str, span_id: int) -> SpanContext:
    return SpanContext(int(trace_id, 16), span_id, is_remote=False, trace_flags=TraceFlags(TraceFlags.SAMPLED))


def _derive_span_id(record: Record, label: str) -> int:
    """Return a deterministic span ID, so that a duplicate event does not create a second span."""
    digest = sha256(f"{record['traceparent']} {get_copy_id(record)} {label}".encode()).digest()
    return int.from_bytes(digest[:8]) or 1


def _to_nanoseconds(at: datetime) -> int:
    return int(at.timestamp() * 1_000_000) * 1000
