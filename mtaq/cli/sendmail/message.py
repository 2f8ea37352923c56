"""Turn the input of ``mtaq send`` into a complete message with CRLF line endings, and parse its recipients.

Invalid input raises ``ValueError`` with a message for the user.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterable
from datetime import datetime
from email.utils import format_datetime
from typing import BinaryIO

from mtaq.model.address import Address
from mtaq.model.text_file import to_utf8
from mtaq.protocols.mime.addresses import ADDRESS_TOKEN, extract_addresses
from mtaq.protocols.mime.edit import edit_headers
from mtaq.protocols.mime.headers import header_end, iter_fields
from mtaq.protocols.mime.recipients import parse_mailboxes
from mtaq.protocols.mime.tidy import find_fields_end, starts_with_known_headers
from mtaq.protocols.mime.words import encode_words
from mtaq.protocols.smtp.grammar import parse_mailbox

_LINE_END = re.compile(rb"\r\n|\r|\n")
_LONE_DOT = re.compile(rb"(?:\A|(?<=\n))\.\r\n")
#: Blank lines and mbox separators before the headers.
_PREAMBLE_PATTERN = re.compile(rb"(?>(?:[ \t]*\r\n|>*From [^\n]*\n)+)")
#: An mbox separator with its date, which is recognizable even if no headers follow.
_MBOX_SEPARATOR = re.compile(rb">*From [^\n]*\b(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun)\b[^\n]* \d\d:\d\d[^\n]*\n")
_ADDRESS_FIELD = re.compile(
    rb"(?im)^((?:resent-)?(?:from|sender|reply-to|to|cc|bcc)[ \t]*:)([^\n]*+(?:\n[ \t][^\n]*+)*+)"
)
#: An unqualified local part, optionally in angle brackets. A leading equals sign marks an encoded-word instead.
_UNQUALIFIED_NAME = re.compile(r"(<?\s*)([^\s@<>\"=][^\s@<>\"]*)(\s*>?)")
_is_phrase = re.compile(r"[A-Za-z0-9!#$%&'*+/=?^_`{|}~ -]*").fullmatch


def read_message(source: BinaryIO, *, stop_at_dot: bool) -> bytes:
    """Read a message and return it with every line ending in CRLF.

    UTF-16 is converted to UTF-8. A byte order mark and any preamble before the headers are removed.

    Args:
        stop_at_dot: Whether a line with a single dot ends the message.
    """
    text = b"".join(iter(lambda: _read_line_until_dot(source), b"")) if stop_at_dot else source.read()
    content = _LINE_END.sub(b"\r\n", to_utf8(text))
    if stop_at_dot and (dot := _LONE_DOT.search(content)) is not None:  # missed above in UTF-16 or with CR line endings
        content = content[: dot.start()]
    content = content if not content or content.endswith(b"\r\n") else content + b"\r\n"
    return _strip_preamble(content)


def _read_line_until_dot(source: BinaryIO) -> bytes:
    line = source.readline()
    return b"" if line in (b".\n", b".\r\n", b".") else line


def _strip_preamble(content: bytes) -> bytes:
    """Remove blank lines and mbox separators that precede the headers."""
    preamble = _PREAMBLE_PATTERN.match(content)
    if preamble is not None and starts_with_known_headers(content, preamble.end()):
        return content[preamble.end() :]
    separator = _MBOX_SEPARATOR.match(content)
    return content if separator is None else content[separator.end() :]


def add_missing_headers(
    content: bytes, *, author: Address, hostname: str, now: datetime, full_name: str | None = None
) -> bytes:
    """Fill in required headers that are missing or empty (RFC 5322 §3.6), and the blank line before the body.

    Args:
        author: The default ``From`` address.
        hostname: The domain of a generated ``Message-ID``.
        full_name: The display name for a generated ``From``.
    """
    end = find_fields_end(content)
    if not content.startswith(b"\r\n", end):
        content = content[:end] + b"\r\n" + content[end:]
    present_names = {field.name.lower() for field in iter_fields(content, unlimited=True) if field.value}
    defaults = {
        "Date": format_datetime(now),
        "From": _format_mailbox(author, full_name),
        "Message-ID": f"<{now:%Y%m%d%H%M%S}.{secrets.token_hex(8)}@{hostname}>",
    }
    missing_headers = {name: value for name, value in defaults.items() if name.lower().encode() not in present_names}
    return edit_headers(content, {"remove": list(missing_headers), "append": missing_headers}, smtputf8=True)


def _format_mailbox(address: Address, name: str | None) -> str:
    if not name or not name.strip():
        return str(address)
    if not name.isascii():
        return f"{encode_words(name)} <{address}>"
    if not _is_phrase(name):
        name = '"' + name.replace("\\", "\\\\").replace('"', '\\"') + '"'
    return f"{name} <{address}>"


def qualify_addresses(content: bytes, hostname: str) -> bytes:
    """Append *hostname* to addresses without a domain in From, To and the other address headers."""
    end = header_end(content)

    def qualify_field(field: re.Match[bytes]) -> bytes:
        return field[1] + _qualify_header_value(field[2].decode("latin-1"), hostname).encode("latin-1")

    return _ADDRESS_FIELD.sub(qualify_field, content[:end]) + content[end:]


def _qualify_header_value(value: str, hostname: str) -> str:
    tokens: list[str] = []
    mailbox_indexes: list[int] = []  # token indexes, excluding whitespace and comments
    comment_depth = 0
    for match in ADDRESS_TOKEN.finditer(value + ","):
        kind = match.lastgroup
        if kind == "open" or kind == "close":
            comment_depth = max(0, comment_depth + (1 if kind == "open" else -1))
        elif not comment_depth and kind == "end":
            address_index = next((index for index in mailbox_indexes if tokens[index].startswith("<")), None)
            if address_index is None and len(mailbox_indexes) == 1:
                address_index = mailbox_indexes[0]
            if address_index is not None and (name := _UNQUALIFIED_NAME.fullmatch(tokens[address_index])) is not None:
                tokens[address_index] = f"{name[1]}{name[2]}@{hostname}{name[3]}"
        if not comment_depth and kind in ("end", "group"):
            mailbox_indexes = []
        elif not comment_depth and match[0].strip() and kind != "close":
            mailbox_indexes.append(len(tokens))
        tokens.append(match[0])
    return "".join(tokens)[:-1]


def remove_bcc(content: bytes) -> bytes:
    """Return *content* without its ``Bcc`` and ``Resent-Bcc`` fields."""
    return edit_headers(content, {"remove": ["Bcc", "Resent-Bcc"]})


def split_recipients(text: str, *, allow_unqualified: bool) -> list[str]:
    """Split a comma-separated recipient argument.

    Args:
        allow_unqualified: Whether items may lack a domain. If not, ``a,b@example.org`` is treated as one address.

    Raises:
        ValueError: A quote or comment is not closed.
    """
    if "," not in text:
        return [text]
    addresses = parse_mailboxes(text)
    return addresses if allow_unqualified or all("@" in address for address in addresses) else [text]


def parse_address(text: str, hostname: str) -> Address:
    """Parse an address with an optional display name. The domain defaults to *hostname*.

    Raises:
        ValueError: The address is invalid.
    """
    address = text.strip()
    if not address.isprintable():
        raise ValueError(f"{text!r} is not an address: it contains control characters")
    if "<" in address:
        addresses = extract_addresses(address)
        if len(addresses) != 1:
            raise ValueError(f"{text!r} is not an address")
        address = addresses[0]
    if "@" not in address:
        address = f"{address}@{hostname}"
    try:
        return parse_mailbox(address, strict=False, smtputf8=True)
    except ValueError as error:
        raise ValueError(f"{text!r} is not an address: {error}") from error


def deduplicate(addresses: Iterable[Address]) -> list[Address]:
    """Return each address once, in the order given."""
    return list(dict.fromkeys(addresses))
