"""Parse a spool file into its envelope and content.

Recipients come from ``To``, ``Cc`` and ``Bcc``. The envelope sender is the first valid address in ``x-mq-envelope`` (if
enabled), ``Return-Path``, ``From`` or ``Sender``. Content that SMTP would reject is rejected here too, and one invalid
recipient rejects the whole file.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from mtaq.mime.addresses import ADDRESS_LIMIT, addresses_in
from mtaq.mime.edit import edit_headers
from mtaq.mime.headers import FIELD_LIMIT, HEADER_LIMIT_BYTES, Field, fields, header_end
from mtaq.mime.recipients import recipients_in
from mtaq.mime.words import text_of
from mtaq.model.address import Address
from mtaq.model.errors import MtaqError
from mtaq.smtp.data import HEADER_LINE_MAX, has_long_header_line
from mtaq.smtp.grammar import parse_mailbox, parse_reverse_path

_ENVELOPE_FIELD = b"x-mq-envelope"
_SENDER_FIELDS = (b"return-path", b"from", b"sender")
_begins_with_field = re.compile(rb"[!-9;-~]++[ \t]*+:").match


class Unfit(MtaqError):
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


class LineEnds:
    """Converts line endings to CRLF incrementally."""

    def __init__(self) -> None:
        self._held = b""

    def feed(self, block: bytes) -> bytes:
        """Return *block* with CRLF line endings, buffering a trailing CR until the next block."""
        block = self._held + block
        self._held = b"\r" if block.endswith(b"\r") else b""
        whole = block[: len(block) - len(self._held)]
        return whole.replace(b"\r\n", b"\n").replace(b"\r", b"\n").replace(b"\n", b"\r\n")

    def finish(self) -> bytes:
        """Flush any buffered line ending."""
        held, self._held = self._held, b""
        return b"\r\n" if held else b""


def read_spooled(content: bytes, *, extract: bool, strict: bool = True) -> SpooledContent:
    """Parse *content*, which must have CRLF line endings.

    Args:
        extract: Whether to honor ``x-mq-*`` headers.
        strict: Whether addresses need strict syntax (``smtp-validate-address``).

    Raises:
        InvalidSpoolFile: The message is invalid or has no recipients.
    """
    if not _begins_with_field(content):
        raise Unfit("does not begin with a header field")
    if b"\0" in content:
        raise Unfit("contains a NUL byte")
    if has_long_header_line(content):
        raise Unfit(f"has a header line longer than {HEADER_LINE_MAX} bytes")
    if header_end(content, HEADER_LIMIT_BYTES + 1) > HEADER_LIMIT_BYTES:
        raise Unfit(f"the header section is longer than {HEADER_LIMIT_BYTES} bytes")
    found = list(fields(content))
    if len(found) >= FIELD_LIMIT:
        raise Unfit(f"the header section has {FIELD_LIMIT} fields or more")
    recipients = _recipients(found, strict=strict)
    envelope = _envelope(found, extract=extract, strict=strict)
    return SpooledContent(envelope, recipients, edit_headers(content, {"remove": "Bcc"}))


def _recipients(found: Iterable[Field], *, strict: bool) -> tuple[Address, ...]:
    try:
        written = recipients_in(found)
        if len(written) >= ADDRESS_LIMIT:
            raise Unfit(f"has {ADDRESS_LIMIT} recipients or more")
        recipients = [parse_mailbox(text, strict=strict, smtputf8=True) for text in written]
    except ValueError as error:
        raise Unfit(f"invalid recipient address: {error}") from error
    if not recipients:
        raise Unfit("no address in To, Cc or Bcc")
    return tuple(dict.fromkeys(recipients))


def _envelope(found: Iterable[Field], *, extract: bool, strict: bool) -> Address | None:
    by_name: dict[bytes, list[bytes]] = {}
    for field in found:
        by_name.setdefault(field.name.lower(), []).append(field.value)
    for name in (_ENVELOPE_FIELD, *_SENDER_FIELDS) if extract else _SENDER_FIELDS:
        for value in by_name.get(name, ()):
            for path in _paths(value):
                try:
                    return parse_reverse_path(path, strict=strict, smtputf8=True)
                except ValueError:
                    continue
    raise Unfit("no sender: expected an address in Return-Path, From or Sender")


def _paths(value: bytes) -> Iterator[bytes]:
    """Yield the possible envelope senders in a header: the null sender, or bare addresses."""
    if value == b"<>":
        yield b""
    yield from (address.encode("utf-8", "replace") for address in addresses_in(text_of(value)))
