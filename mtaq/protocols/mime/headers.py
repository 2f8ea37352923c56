# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Single-pass parsing of the header section (RFC 5322 §2.2).

Malformed lines are skipped and nothing raises. Both CRLF and bare LF end a line, since scripts may produce either.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from mtaq.protocols.mime.charsets import decode, find_message_charset

#: Limits for informational parsing. Headers that affect sending or editing are parsed in full.
MAX_HEADER_BYTES: Final = 262_144
MAX_FIELDS: Final = 1_000
#: A higher limit for trace headers, so that mail loops are still detected.
MAX_TRACE_BYTES: Final = 2**20

_EMPTY_LINE: Final = re.compile(rb"\n\r?\n")
#: A name is printable ASCII except colon (RFC 5322 §2.2). Whitespace before the colon is obsolete but common (§4.5).
_FIELD: Final = re.compile(rb"^([!-9;-~]++)[ \t]*+:([^\n]*+(?:\n[ \t][^\n]*+)*+)(?:\n|\Z)", re.MULTILINE)
_FOLD_PATTERN: Final = re.compile(rb"\r?\n(?=[ \t])")
# Text versions, to avoid decoding each field separately.
_TEXT_FIELD: Final = re.compile(_FIELD.pattern.decode("ascii"), re.MULTILINE)
_TEXT_FOLD: Final = re.compile(_FOLD_PATTERN.pattern.decode("ascii"))
#: Matches lowercased headers. Starting with a literal newline is five times faster than ``^``.
_SPECIAL_HEADERS: Final = re.compile(
    rb"\n(x-mq-|(?:received|from|to|cc|date|message-id|dkim-signature|bcc|resent-bcc|content-length|return-path)"
    rb"(?=[ \t]*+:)|(?![!-9;-~]++[ \t]*+:|[ \t]|\Z))"
)
#: Control characters that lenient parsers ignore inside a name.
_CONTROL_BYTES: Final = bytes({*range(32), 127} - {*b"\t\n\r\x0b\x0c"})


class Field(NamedTuple):
    """One header field.

    Attributes:
        name: The name in its original case.
        value: The raw value, unfolded and stripped.
    """

    name: bytes
    value: bytes


def header_end(content: bytes, limit_bytes: int | None = None) -> int:
    """Return the offset of the blank line that ends the headers.

    If there is none, return the content length. The result is at most *limit_bytes*.
    """
    limit_bytes = len(content) if limit_bytes is None else min(limit_bytes, len(content))
    if content.startswith((b"\r\n", b"\n")):
        return 0
    match = _EMPTY_LINE.search(content, 0, limit_bytes)
    return match.start() + 1 if match is not None else limit_bytes


def body_start(content: bytes) -> int:
    """Return the offset of the body, or the content length if there is none."""
    end = header_end(content)
    return end + (2 if content.startswith(b"\r\n", end) else content.startswith(b"\n", end))


def iter_fields(content: bytes, *, unlimited: bool = False) -> Iterator[Field]:
    """Yield the header fields in order.

    Args:
        unlimited: Ignore the size and count limits. Required when the headers determine what is sent, or to whom.
    """
    end = header_end(content, None if unlimited else MAX_HEADER_BYTES)
    for match in islice(_FIELD.finditer(content, 0, end), None if unlimited else MAX_FIELDS):
        name, value = match.groups()
        yield Field(name, unfold(value))


def find_special_headers(content: bytes) -> list[bytes]:
    """Return the lowercase names of the headers that the SMTP server acts on, once per occurrence.

    This single scan lets later steps skip unnecessary work. An empty name represents a line that is not a header.
    ``x-mq-`` represents any line with that prefix, and ``authentication-results`` is reported if the name appears
    anywhere, even obfuscated. Only the first ``MAX_TRACE_BYTES`` are scanned; if the header section is larger, those
    two names are always reported, since they may occur in the unscanned part.
    """
    header_section = b"\n" + content[: header_end(content, MAX_TRACE_BYTES)].lower()
    names: list[bytes] = _SPECIAL_HEADERS.findall(header_section)
    is_truncated = len(header_section) > MAX_TRACE_BYTES
    if is_truncated or header_section.translate(None, _CONTROL_BYTES).find(b"authentication-results") >= 0:
        names.append(b"authentication-results")
    if is_truncated:
        names.append(b"x-mq-")
    return names


def headers_to_dict(content: bytes) -> dict[str, str | list[str]]:
    """Map lowercase header names to values, decoded as UTF-8 (RFC 6532) or else with the message's charset.

    Repeated headers map to a list.
    """
    header_section = content[: header_end(content, MAX_HEADER_BYTES)].decode("utf-8", "surrogateescape")
    values_by_name: dict[str, str | list[str]] = {}
    is_plain_ascii = header_section.isascii() and "\x1b" not in header_section
    fallback_charset = None if is_plain_ascii else find_message_charset(content)
    for match in islice(_TEXT_FIELD.finditer(header_section), MAX_FIELDS):
        name, text = match.groups()
        if "\n" in text:
            text = _TEXT_FOLD.sub("", text)
        text = text.strip(" \t\r\n")
        if not is_plain_ascii:
            text = decode(text.encode("utf-8", "surrogateescape"), fallback=fallback_charset)
        name = name.lower()
        existing_text = values_by_name.get(name)
        if existing_text is None:
            values_by_name[name] = text
        elif isinstance(existing_text, list):
            existing_text.append(text)
        else:
            values_by_name[name] = [existing_text, text]
    return values_by_name


def unfold(value: bytes) -> bytes:
    """Unfold and strip *value* (RFC 5322 §2.2.3)."""
    if b"\n" in value:
        value = _FOLD_PATTERN.sub(b"", value)
    return value.strip(b" \t\r\n")
