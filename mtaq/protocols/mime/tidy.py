"""Repair the header section of mail from devices and simple scripts (``smtp-repair``)."""

from __future__ import annotations

import re

from mtaq.protocols.mime.headers import header_end

#: Bcc reveals recipients, Content-Length may be stale, and only the final server adds Return-Path (RFC 5321 §4.4).
HIDDEN_HEADERS = frozenset((b"bcc", b"resent-bcc", b"content-length", b"return-path"))

_HIDDEN_FIELDS = re.compile(
    rb"^(?:(?:resent-)?bcc|content-length|return-path)[ \t]*+:[^\n]*+(?:\n[ \t][^\n]*+)*+(?:\n|\Z)",
    re.MULTILINE | re.IGNORECASE,
)
_RECIPIENT_FIELDS = tuple(
    re.compile(rb"^(%b[ \t]*+:)([^\n]*+(?:\n[ \t][^\n]*+)*+)(?:\n|\Z)" % name, re.MULTILINE | re.IGNORECASE)
    for name in (b"to", b"cc")
)
#: The leading header fields. Anything after them is the body, even if the blank line is missing.
_LEADING_FIELDS = re.compile(rb"(?>(?:[!-9;-~]++[ \t]*+:[^\n]*+(?:\n[ \t][^\n]*+)*+(?:\n|\Z))*)")
#: Well-known header names, to tell real headers from body text such as "Error: disk full".
_KNOWN_HEADER = re.compile(
    rb"(?im)^(?:(?:resent|x|content|list)-[!-9;-~]*+|from|sender|reply-to|to|cc|bcc|subject|date|message-id"
    rb"|mime-version|received|return-path|in-reply-to|references|auto-submitted|precedence)[ \t]*+:"
)
#: An mbox separator or a byte order mark, which some programs send before the headers.
_PREAMBLES = (b"From ", b">From ", b"\xef\xbb\xbf")


def remove_hidden_headers(content: bytes) -> bytes:
    """Return the message without the headers that must not be relayed (``HIDDEN_HEADERS``)."""
    end = header_end(content)
    return b"".join((_HIDDEN_FIELDS.sub(b"", content[:end]), memoryview(content)[end:]))


def starts_with_known_headers(content: bytes, start: int = 0) -> bool:
    """Return whether the lines at *start* are header fields, and at least one of them is well known."""
    fields = _LEADING_FIELDS.match(content, start)
    return fields is not None and _KNOWN_HEADER.search(fields[0]) is not None


def find_fields_end(content: bytes) -> int:
    """Return the offset at which the leading header fields end, or 0 if the first lines only resemble headers."""
    fields = _LEADING_FIELDS.match(content)
    if fields is None or not (content.startswith((b"\r\n", b"\n"), fields.end()) or _KNOWN_HEADER.search(fields[0])):
        return 0
    return fields.end()


def find_missing_blank_line(content: bytes) -> int | None:
    """Return the offset at which the body starts without a blank line before it, or ``None``.

    A malformed line among real headers does not start the body. That would turn the headers after it into text, which
    breaks the MIME structure and discloses ``Bcc`` and ``x-mq-*`` headers.
    """
    fields_end, section_end = find_fields_end(content), header_end(content)
    if fields_end == section_end or content[fields_end : fields_end + 5].lower() == b"x-mq-":
        return None
    has_header_section = section_end < len(content) and (fields_end > 0 or content.startswith(_PREAMBLES))
    return None if has_header_section and _KNOWN_HEADER.search(content, fields_end, section_end) else fields_end


def merge_recipient_headers(content: bytes) -> bytes:
    """Merge repeated ``To`` headers into the first one, and likewise ``Cc``. RFC 5322 §3.6 allows one of each."""
    end = header_end(content)
    header = content[:end]
    for pattern in _RECIPIENT_FIELDS:
        fields = list(pattern.finditer(header))
        if len(fields) > 1:
            values = filter(None, (field[2].strip(b" \t\r\n,") for field in fields))
            merged_field = b"%b %b\r\n" % (fields[0][1], b",\r\n ".join(values))
            header = header[: fields[0].start()] + merged_field + pattern.sub(b"", header[fields[0].end() :])
    return b"".join((header, memoryview(content)[end:]))
