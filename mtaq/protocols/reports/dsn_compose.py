"""Compose delivery status notifications (RFC 3464, RFC 3461, RFC 6522, RFC 6533).

The output is deterministic. The caller decides whether a DSN is due. Untrusted values are sanitized so that they cannot
inject headers, parts or lines.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from datetime import datetime
from email.utils import format_datetime
from typing import NamedTuple

from mtaq.protocols.mime.headers import header_end
from mtaq.protocols.mime.transfer import to_quoted_printable
from mtaq.protocols.reports.dsn_input import DsnAction, DsnType, OriginalMessage, RecipientStatus
from mtaq.protocols.reports.dsn_text import format_dsn_subject, format_dsn_text, sanitize_text
from mtaq.protocols.reports.fields import get_first_value, parse_group

#: For larger messages only the headers are returned, regardless of RET (RFC 3461 §4.3).
MAX_RETURN_BYTES = 2**20
#: Returned headers are truncated to this size.
MAX_RETURN_HEADER_BYTES = 65_536

ACTIONS: dict[DsnType, frozenset[DsnAction]] = {
    "failure": frozenset(("failed",)),
    "delay": frozenset(("delayed",)),
    "success": frozenset(("delivered", "relayed", "expanded")),
}
"""The recipient actions that are valid in each type of DSN."""

_LINE_WIDTH = 76
_MAX_WORD_BYTES = 900
_MAX_VALUE_CHARS = 2_000

_is_message_id = re.compile(r"<[!-;=?-~]{1,250}>").fullmatch
_LINE_END = re.compile(rb"\r?\n")
_INVALID_LINE = re.compile(rb"\r(?!\n)|\0|(?<![^\r\n])[^\r\n]{999}")  # the lookbehind keeps the search linear
#: Characters other than QCHAR, which must be escaped in a utf-8 address (RFC 6533 §3).
_NON_QCHAR = re.compile(r"[^!-*,-<>-\[\]-~]")


class _MimePart(NamedTuple):
    """A MIME part of the DSN."""

    content_type: str
    body: bytes
    encoding: str = ""


def needs_smtputf8(original: OriginalMessage, recipients: Sequence[RecipientStatus]) -> bool:
    """Return whether the DSN must be sent with SMTPUTF8."""
    if not original.envelope.isascii():
        return True
    header = original.content[: header_end(original.content, MAX_RETURN_HEADER_BYTES)]
    addresses = [text for recipient in recipients for text in (recipient.recipient, recipient.original_recipient or "")]
    return original.smtputf8 and not (header.isascii() and all(text.isascii() for text in addresses))


def compose_dsn(
    dsn_type: DsnType,
    original: OriginalMessage,
    recipients: Sequence[RecipientStatus],
    *,
    hostname: str,
    sender: str,
    unique_id: str,
    now: datetime,
    max_return_bytes: int = MAX_RETURN_BYTES,
) -> bytes:
    """Compose a DSN for the sender of *original*. It must be sent with the null sender (RFC 3464 §2).

    Args:
        dsn_type: The DSN type; each recipient's action must match it (``ACTIONS``).
        original: The message being reported on.
        recipients: At least one recipient status.
        hostname: The reporting MTA's name.
        sender: The ``From:`` address.
        unique_id: A unique ID for the ``Message-ID`` and MIME boundary.
        now: Timezone-aware.
        max_return_bytes: For larger messages, only the headers are returned.

    Raises:
        ValueError: The original has the null sender, or an action does not match *dsn_type*.
    """
    if not original.envelope:
        raise ValueError("cannot send a DSN to the null sender")
    if not recipients or any(recipient.action not in ACTIONS[dsn_type] for recipient in recipients):
        raise ValueError(
            f"a {dsn_type} DSN needs recipients with one of these actions: {', '.join(sorted(ACTIONS[dsn_type]))}"
        )
    utf8 = needs_smtputf8(original, recipients)
    parts = [
        _build_text_part(format_dsn_text(dsn_type, original, recipients, hostname)),
        _build_status_part(original, recipients, hostname, utf8=utf8),
        _build_returned_part(dsn_type, original, max_return_bytes, utf8=utf8),
    ]
    boundary = _choose_boundary(unique_id, parts)
    subject = format_dsn_subject(dsn_type, recipients)
    header = _build_headers(original, subject, hostname=hostname, sender=sender, unique_id=unique_id, now=now)
    eight_bit = any(part.encoding == "8bit" for part in parts)
    return b"".join(
        [*header, *_render_multipart_headers(boundary, eight_bit=eight_bit), *_render_multipart_body(boundary, parts)]
    )


def _build_headers(
    original: OriginalMessage, subject: str, *, hostname: str, sender: str, unique_id: str, now: datetime
) -> Iterator[bytes]:
    yield _format_field("From", f"Mail Delivery System <{sanitize_text(sender)}>")
    yield _format_field("To", f"<{sanitize_text(original.envelope)}>")
    yield _format_field("Subject", subject)
    yield _format_field("Date", format_datetime(now.replace(microsecond=0)))
    yield _format_field("Message-ID", f"<{sanitize_text(unique_id)}@{sanitize_text(hostname)}>")
    original_message_id = get_first_value(parse_group(original.content), "message-id")
    if original_message_id is not None and _is_message_id(original_message_id):
        yield _format_field("In-Reply-To", original_message_id)
        yield _format_field("References", original_message_id)
    yield _format_field("Auto-Submitted", "auto-replied")  # RFC 3834 §5
    yield _format_field("MIME-Version", "1.0")


def _render_multipart_headers(boundary: str, *, eight_bit: bool) -> Iterator[bytes]:
    yield f'Content-Type: multipart/report; report-type=delivery-status;\r\n boundary="{boundary}"\r\n'.encode()
    if eight_bit:  # a multipart must declare its parts' widest encoding (RFC 2045 §6.4)
        yield b"Content-Transfer-Encoding: 8bit\r\n"
    yield b"\r\n"


def _render_multipart_body(boundary: str, parts: Sequence[_MimePart]) -> Iterator[bytes]:
    for part in parts:
        yield f"--{boundary}\r\nContent-Type: {part.content_type}\r\n".encode()
        if part.encoding:
            yield f"Content-Transfer-Encoding: {part.encoding}\r\n".encode()
        yield b"\r\n" + part.body + b"\r\n"
    yield f"--{boundary}--\r\n".encode()


def _choose_boundary(unique_id: str, parts: Sequence[_MimePart]) -> str:
    """Return a boundary that occurs in no part (RFC 2046 §5.1.1)."""
    stem = re.sub(r"[^A-Za-z0-9.-]", "-", unique_id)[:50]
    collision_count = 0
    while any(f"--=_{collision_count}.{stem}".encode() in part.body for part in parts):
        collision_count += 1
    return f"=_{collision_count}.{stem}"


def _build_text_part(text: str) -> _MimePart:
    data = text.encode("utf-8", "replace").replace(b"\n", b"\r\n")
    if data.isascii():
        return _MimePart("text/plain; charset=us-ascii", data)
    return _MimePart("text/plain; charset=utf-8", to_quoted_printable(data, b"\r\n"), "quoted-printable")


def _build_status_part(
    original: OriginalMessage, recipients: Sequence[RecipientStatus], hostname: str, *, utf8: bool
) -> _MimePart:
    """Build the machine-readable part: per-message fields, then per-recipient fields (RFC 3464 §2.1)."""
    groups = [
        _iter_per_message_fields(original, hostname),
        *(_iter_per_recipient_fields(recipient, utf8=utf8) for recipient in recipients),
    ]
    data = b"\r\n".join(
        b"".join(_format_field(name, _to_ascii_unless_utf8(value, utf8=utf8)) for name, value in group)
        for group in groups
    )
    media_type = "message/global-delivery-status" if utf8 else "message/delivery-status"
    return _MimePart(media_type, data, "" if data.isascii() else "8bit")


def _iter_per_message_fields(original: OriginalMessage, hostname: str) -> Iterator[tuple[str, str]]:
    if original.envelope_id:
        yield "Original-Envelope-Id", original.envelope_id
    yield "Reporting-MTA", f"dns; {hostname}"
    if original.received_from:
        yield "Received-From-MTA", f"dns; {original.received_from}"
    if original.arrived_at is not None:
        yield "Arrival-Date", _format_date(original.arrived_at)


def _iter_per_recipient_fields(recipient: RecipientStatus, *, utf8: bool) -> Iterator[tuple[str, str]]:
    if recipient.original_recipient:
        address_type, _, address = recipient.original_recipient.partition(";")
        yield "Original-Recipient", _format_typed_address(address_type, address, utf8=utf8)
    yield (
        "Final-Recipient",
        _format_typed_address("rfc822" if recipient.recipient.isascii() else "utf-8", recipient.recipient, utf8=utf8),
    )
    yield "Action", recipient.action
    yield "Status", recipient.status
    if recipient.remote_mta:
        yield "Remote-MTA", f"dns; {recipient.remote_mta}"
    if recipient.diagnostic:
        yield "Diagnostic-Code", f"smtp; {recipient.diagnostic}"
    if recipient.last_attempt_at is not None:
        yield "Last-Attempt-Date", _format_date(recipient.last_attempt_at)
    if recipient.action == "delayed" and recipient.will_retry_until is not None:
        yield "Will-Retry-Until", _format_date(recipient.will_retry_until)


def _format_typed_address(address_type: str, address: str, *, utf8: bool) -> str:
    """Format ``type; address``, using utf-8-addr-xtext in an ASCII DSN (RFC 6533 §3)."""
    if address_type.lower() == "utf-8" and not utf8:
        address = _NON_QCHAR.sub(lambda match: f"\\x{{{ord(match[0]):X}}}", address)
    return f"{address_type}; {address}"


def _build_returned_part(dsn_type: DsnType, original: OriginalMessage, max_bytes: int, *, utf8: bool) -> _MimePart:
    """Build the returned message part. Only failure DSNs can include the body (RFC 3461 §4.3)."""
    content = original.content
    if (
        dsn_type == "failure"
        and original.ret == "FULL"
        and len(content) <= max_bytes
        and not _INVALID_LINE.search(content)
    ):
        data, media_type = content, "message/global" if utf8 else "message/rfc822"
    else:
        data, media_type = _extract_header_section(content), "message/global-headers" if utf8 else "text/rfc822-headers"
    data = _LINE_END.sub(b"\r\n", data)
    return _MimePart(media_type, data, "" if data.isascii() else "8bit")


def _extract_header_section(content: bytes) -> bytes:
    """Return the headers, stopping before the first one that is invalid or exceeds the size limit."""
    header_section = content[: header_end(content)]
    invalid_match = _INVALID_LINE.search(header_section)
    end = min(invalid_match.start() if invalid_match else len(header_section), MAX_RETURN_HEADER_BYTES)
    if end == len(header_section):
        return header_section
    lines = header_section[:end].splitlines(keepends=True)
    while lines and lines.pop().startswith((b" ", b"\t")):
        pass
    return b"".join(lines)


def _format_field(name: str, value: str) -> bytes:
    """Format a header folded at spaces, truncating words too long for a line (RFC 5322 §2.1.1)."""
    data = line = f"{name}:".encode()
    for index, word in enumerate(sanitize_text(value, _MAX_VALUE_CHARS).encode("utf-8", "replace").split(b" ")):
        if len(word) > _MAX_WORD_BYTES:
            word = word[:_MAX_WORD_BYTES].decode("utf-8", "ignore").encode()
        if index and len(line) + 1 + len(word) > _LINE_WIDTH:
            data += b"\r\n"
            line = b""
        data += b" " + word
        line += b" " + word
    return data + b"\r\n"


def _to_ascii_unless_utf8(value: str, *, utf8: bool) -> str:
    return value if utf8 else value.encode("ascii", "replace").decode("ascii")


def _format_date(timestamp: datetime) -> str:
    return format_datetime(timestamp.replace(microsecond=0))
