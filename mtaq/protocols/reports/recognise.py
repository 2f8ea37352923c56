"""Detect whether a message is a report, and parse it.

``may_be_report`` takes microseconds and runs on all local mail. ``parse_report`` decompresses and parses, so it belongs
in a thread. Malformed reports, decompression bombs and forwarded reports are treated as ordinary mail.
"""

from __future__ import annotations

import contextlib
from typing import Any

from mtaq.model.address import Address
from mtaq.protocols.mime.entity import parse_entity
from mtaq.protocols.reports.aggregate import parse_aggregate
from mtaq.protocols.reports.arf import FEEDBACK_TYPE, may_be_microsoft_complaint, parse_arf, parse_microsoft_complaint
from mtaq.protocols.reports.dsn import STATUS_TYPES, parse_dsn
from mtaq.protocols.reports.mdn import DISPOSITION_TYPES, parse_mdn
from mtaq.protocols.reports.nonstandard import lowercase_header, may_be_bounce, parse_nonstandard_bounce
from mtaq.protocols.reports.parts import ReportPart, walk_parts
from mtaq.protocols.reports.report import NotAReport, Report
from mtaq.protocols.reports.tlsrpt import parse_tlsrpt
from mtaq.protocols.reports.unpack import UnpackBudget, decompress, is_compressed
from mtaq.protocols.reports.verp import decode_verp_recipient

#: Larger multipart messages are too slow to walk on the event loop and are left to ``parse_report``.
MAX_INLINE_BYTES = 64 * 1024

#: Maximum attachments tried per message.
MAX_ATTACHMENTS = 10

_MACHINE_READABLE_TYPES = frozenset((*STATUS_TYPES, *DISPOSITION_TYPES, FEEDBACK_TYPE))
_ATTACHMENT_TYPES = frozenset(
    (
        "application/gzip", "application/x-gzip", "application/gzip-compressed", "application/x-gunzip",
        "application/zip", "application/x-zip", "application/x-zip-compressed", "multipart/x-zip",
        "application/xml", "text/xml", "application/json", "application/octet-stream", "application/x-compressed",
        "application/tlsrpt", "application/tlsrpt+json", "application/tlsrpt+gzip",
    )
)  # fmt: skip
_ATTACHMENT_SUFFIXES = (".xml", ".gz", ".gzip", ".zip", ".json")
#: Substrings that cover every type and extension above, plus RFC 2231 names. They rule out most mail without parsing
#: headers.
_REPORT_TYPE_HINTS = (
    b"-status", b"-notification", b"feedback-report", b"zip", b"xml", b"json", b".gz", b"octet-stream",
    b"compressed", b"tlsrpt", b"name*",
)  # fmt: skip
_WHITESPACE_AND_BOM = b" \t\r\n\xef\xbb\xbf"
#: The first bytes of XML in ASCII-compatible encodings and in UTF-16.
_XML_PREFIXES = (b"<", b"\xff\xfe<\0", b"\xfe\xff\0<", b"<\0", b"\0<")


def may_be_report(content: bytes, envelope: str, *, has_body: bool = True) -> bool:
    """Return whether a message might be a report, using only quick checks. *envelope* is the envelope sender.

    Unless *has_body* is true, *content* holds only the headers.
    """
    header = lowercase_header(content)
    if may_be_bounce(header, envelope) or may_be_microsoft_complaint(header):
        return True
    if b"multipart/" not in header and not any(hint in header for hint in _REPORT_TYPE_HINTS):
        return False
    root = parse_entity(content, 0, len(content))
    media_type = root.media_type
    if media_type == "multipart/report" or not has_body:
        return True
    if not media_type.startswith("multipart/"):
        return _may_be_report_attachment(ReportPart(content, root, media_type))
    if len(content) > MAX_INLINE_BYTES:
        return True
    try:
        return any(_may_be_report_attachment(part) for part in walk_parts(content))
    except NotAReport:
        return False


def parse_report(content: bytes, *, envelope: str, recipient: Address | None = None) -> Report | None:
    """Parse *content* as a report, or return ``None``.

    Args:
        content: The whole message.
        envelope: The envelope sender; empty for the null sender.
        recipient: The sole local recipient, if any, for VERP decoding.
    """
    try:
        report = _parse_parts(content, list(walk_parts(content)), envelope, recipient)
    except NotAReport:
        return None
    verp_address = decode_verp_recipient(recipient) if report.type == "dsn" else None
    return (
        report
        if verp_address is None
        else Report(report.type, {**report.properties, "verp": verp_address}, report.truncatable_path)
    )


def _parse_parts(content: bytes, all_parts: list[ReportPart], envelope: str, recipient: Address | None) -> Report:
    for part in all_parts:
        if part.media_type in _MACHINE_READABLE_TYPES:
            try:
                return _parse_machine_readable(part, all_parts)
            except NotAReport:
                continue
    if may_be_microsoft_complaint(lowercase_header(content)):
        with contextlib.suppress(NotAReport):
            return parse_microsoft_complaint(all_parts)
    budget = UnpackBudget()
    for part in [part for part in all_parts if _may_be_report_attachment(part)][:MAX_ATTACHMENTS]:
        try:
            return _parse_attachment(part, budget)
        except NotAReport:
            continue
    if may_be_bounce(lowercase_header(content), envelope):
        try:
            return _parse_wrapped_dsn(all_parts) or parse_nonstandard_bounce(content, all_parts, recipient)
        except NotAReport:
            pass
    for part in all_parts:
        if part.media_type in STATUS_TYPES:
            return parse_dsn(part, all_parts, allow_no_recipients=True)
    raise NotAReport("no report found")


def _parse_machine_readable(part: ReportPart, all_parts: list[ReportPart]) -> Report:
    if part.media_type in STATUS_TYPES:
        return parse_dsn(part, all_parts)
    return parse_arf(part, all_parts) if part.media_type == FEEDBACK_TYPE else parse_mdn(part, all_parts)


def _parse_wrapped_dsn(all_parts: list[ReportPart]) -> Report | None:
    """Parse a DSN inside an attached message, as some content filters forward bounces."""
    for part in [part for part in all_parts if part.media_type == "message/rfc822"][:MAX_ATTACHMENTS]:
        inner_parts = list(walk_parts(part.decode_body()))
        for status_part in [inner_part for inner_part in inner_parts if inner_part.media_type in STATUS_TYPES]:
            return parse_dsn(status_part, inner_parts)
    return None


def _may_be_report_attachment(part: ReportPart) -> bool:
    """Return whether *part* is machine-readable or may contain a report document."""
    if part.media_type in _MACHINE_READABLE_TYPES:
        return True
    if part.media_type not in _ATTACHMENT_TYPES and not part.filename.endswith(_ATTACHMENT_SUFFIXES):
        return False
    head = part.peek_body()
    if is_compressed(head):
        return (
            part.media_type != "application/octet-stream"
            or not part.filename
            or part.filename.endswith(_ATTACHMENT_SUFFIXES)
        )
    return head.startswith(_XML_PREFIXES) or head.lstrip(_WHITESPACE_AND_BOM).startswith((b"<", b"{"))


def _parse_attachment(part: ReportPart, budget: UnpackBudget) -> Report:
    if part.media_type in _MACHINE_READABLE_TYPES:
        raise NotAReport("an earlier attempt to parse this MIME part failed")
    chunks: Any = decompress(part.decode_body(), budget)
    head = next(chunks, b"")
    return (parse_tlsrpt if head.lstrip(_WHITESPACE_AND_BOM).startswith(b"{") else parse_aggregate)(
        _prepend_chunk(head, chunks)
    )


def _prepend_chunk(head: bytes, chunks: Any) -> Any:
    yield head
    yield from chunks
