"""Remove headers that should not be relayed but that some programs send anyway."""

from __future__ import annotations

import re

from mtaq.mime.headers import header_end

#: Bcc reveals recipients, Content-Length may be stale, and only the final server adds Return-Path (RFC 5321 §4.4).
HIDDEN_HEADERS = frozenset((b"bcc", b"resent-bcc", b"content-length", b"return-path"))

_HIDDEN_FIELDS = re.compile(
    rb"^(?:(?:resent-)?bcc|content-length|return-path)[ \t]*+:[^\n]*+(?:\n[ \t][^\n]*+)*+(?:\n|\Z)",
    re.MULTILINE | re.IGNORECASE,
)


def remove_hidden_headers(content: bytes) -> bytes:
    """Return the message without the headers that must not be relayed (``HIDDEN_HEADERS``)."""
    end = header_end(content)
    return b"".join((_HIDDEN_FIELDS.sub(b"", content[:end]), memoryview(content)[end:]))
