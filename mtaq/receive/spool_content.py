"""Parse a spool file into its envelope and content.

Recipients come from ``To``, ``Cc`` and ``Bcc``. The envelope sender is the first valid address in ``x-mq-envelope`` (if
enabled), ``Return-Path``, ``From`` or ``Sender``. Content that SMTP would reject is rejected here too, and one invalid
recipient rejects the whole file.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from mtaq.model.address import Address
from mtaq.model.errors import MtaqError
from mtaq.protocols.mime.addresses import MAX_ADDRESSES, extract_addresses
from mtaq.protocols.mime.edit import edit_headers
from mtaq.protocols.mime.headers import MAX_FIELDS, MAX_HEADER_BYTES, Field, header_end, iter_fields
from mtaq.protocols.mime.recipients import recipients_from_headers
from mtaq.protocols.mime.words import decode_header_bytes
from mtaq.protocols.smtp.data import MAX_HEADER_LINE_BYTES, has_long_header_line
from mtaq.protocols.smtp.grammar import parse_mailbox, parse_reverse_path

_ENVELOPE_FIELD = b"x-mq-envelope"
_SENDER_FIELDS = (b"return-path", b"from", b"sender")
_begins_with_field = re.compile(rb"[!-9;-~]++[ \t]*+:").match


class InvalidSpoolFile(MtaqError):
    """A spool file is not a valid message."""


class SpooledContent(NamedTuple):
    """A parsed spool file.

    Attributes:
        envelope: The envelope sender; ``None`` for the null sender.
        recipients: Unique recipients in their original order.
        content: The message with CRLF line endings and no ``Bcc`` headers.
    """

    envelope: Address | None
    recipients: tuple[Address, ...]
    content: bytes


class LineEndingConverter:
    """Converts line endings to CRLF incrementally."""

    def __init__(self) -> None:
        self._pending_cr = b""

    def feed(self, block: bytes) -> bytes:
        """Return *block* with CRLF line endings, buffering a trailing CR until the next block."""
        block = self._pending_cr + block
        self._pending_cr = b"\r" if block.endswith(b"\r") else b""
        complete_lines = block[: len(block) - len(self._pending_cr)]
        return complete_lines.replace(b"\r\n", b"\n").replace(b"\r", b"\n").replace(b"\n", b"\r\n")

    def finish(self) -> bytes:
        """Flush any buffered line ending."""
        pending_cr, self._pending_cr = self._pending_cr, b""
        return b"\r\n" if pending_cr else b""


def parse_spool_file(content: bytes, *, extract: bool, strict: bool = True) -> SpooledContent:
    """Parse *content*, which must have CRLF line endings.

    Args:
        extract: Whether to honor ``x-mq-*`` headers.
        strict: Whether addresses need strict syntax (``smtp-validate-address``).

    Raises:
        InvalidSpoolFile: The message is invalid or has no recipients.
    """
    if not _begins_with_field(content):
        raise InvalidSpoolFile("the file does not begin with a header field")
    if b"\0" in content:
        raise InvalidSpoolFile("the file contains a NUL byte")
    if has_long_header_line(content):
        raise InvalidSpoolFile(f"the message has a header line longer than {MAX_HEADER_LINE_BYTES} bytes")
    if header_end(content, MAX_HEADER_BYTES + 1) > MAX_HEADER_BYTES:
        raise InvalidSpoolFile(f"the header section is longer than {MAX_HEADER_BYTES} bytes")
    headers = list(iter_fields(content))
    if len(headers) >= MAX_FIELDS:
        raise InvalidSpoolFile(f"the message has {MAX_FIELDS} or more headers")
    recipients = _parse_recipients(headers, strict=strict)
    envelope = _find_sender(headers, extract=extract, strict=strict)
    return SpooledContent(envelope, recipients, edit_headers(content, {"remove": "Bcc"}))


def _parse_recipients(headers: Iterable[Field], *, strict: bool) -> tuple[Address, ...]:
    try:
        mailboxes = recipients_from_headers(headers)
        if len(mailboxes) >= MAX_ADDRESSES:
            raise InvalidSpoolFile(f"the message has {MAX_ADDRESSES} or more recipients")
        recipients = [parse_mailbox(text, strict=strict, smtputf8=True) for text in mailboxes]
    except ValueError as error:
        raise InvalidSpoolFile(f"invalid recipient address: {error}") from error
    if not recipients:
        raise InvalidSpoolFile("no address in To, Cc or Bcc")
    return tuple(dict.fromkeys(recipients))


def _find_sender(headers: Iterable[Field], *, extract: bool, strict: bool) -> Address | None:
    values_by_name: dict[bytes, list[bytes]] = {}
    for field in headers:
        values_by_name.setdefault(field.name.lower(), []).append(field.value)
    for name in (_ENVELOPE_FIELD, *_SENDER_FIELDS) if extract else _SENDER_FIELDS:
        for value in values_by_name.get(name, ()):
            for path in _iter_sender_candidates(value):
                try:
                    return parse_reverse_path(path, strict=strict, smtputf8=True)
                except ValueError:
                    continue
    raise InvalidSpoolFile("no sender: expected an address in Return-Path, From or Sender")


def _iter_sender_candidates(value: bytes) -> Iterator[bytes]:
    """Yield the possible envelope senders in a header: the null sender, or bare addresses."""
    if value == b"<>":
        yield b""
    yield from (address.encode("utf-8", "replace") for address in extract_addresses(decode_header_bytes(value)))
