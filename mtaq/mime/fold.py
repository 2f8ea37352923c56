"""Shorten lines over the SMTP limit of 998 bytes (RFC 5321 §4.5.3.1.6).

Headers are folded at existing whitespace, which is transparent to clients and relaxed DKIM (RFC 5322 §2.2.3). Body
parts are re-encoded losslessly. As a last resort, lines are split with CRLF and a space, as Postfix does.

Signed or encrypted bodies are left alone, because changing them would always break the signature, whereas most servers
accept long lines. Our own signing happens afterwards.
"""

from __future__ import annotations

import re

from mtaq.mime.downconvert import ConversionError, downconvert
from mtaq.mime.headers import header_end

#: Excluding the CRLF.
MAX_LINE_BYTES = 998

_LONG_LINE = re.compile(rb"[^\r\n]{%d,}" % (MAX_LINE_BYTES + 1))
_has_signature = re.compile(rb"^dkim-signature[ \t]*+:", re.MULTILINE | re.IGNORECASE).search
_has_mime_version = re.compile(rb"^mime-version[ \t]*+:", re.MULTILINE | re.IGNORECASE).search
_has_protected_part = re.compile(rb"multipart/(?:signed|encrypted)", re.IGNORECASE).search


def shorten_long_lines(content: bytes) -> bytes:
    """Shorten the overlong lines of a message with CRLF line endings, except in a signed or encrypted body."""
    end = header_end(content)
    header, body = content[:end], content[end:]
    is_protected = _has_signature(header) is not None or _has_protected_part(content) is not None
    header = _LONG_LINE.sub(lambda match: _fold_line(match[0], force=not is_protected), header)
    if is_protected or _LONG_LINE.search(body) is None:
        return header + body
    mime_version = b"" if _has_mime_version(header) else b"MIME-Version: 1.0\r\n"
    if header.endswith(b"\r\n") or not header:
        try:
            return downconvert(header + mime_version + body)
        except ConversionError:
            pass
    return header + _LONG_LINE.sub(lambda match: _split_line(match[0]), body)


def _fold_line(line: bytes, *, force: bool) -> bytes:
    """Fold a header line. An overlong word is split only if *force* is true."""
    pieces: list[bytes] = []
    while len(line) > MAX_LINE_BYTES:
        position = max(line.rfind(b" ", 1, MAX_LINE_BYTES + 1), line.rfind(b"\t", 1, MAX_LINE_BYTES + 1))
        # Some clients end a header at a whitespace-only line, or treat a name alone on a line as having no value.
        if position < 0 or not line[:position].strip() or line.endswith(b":", 0, position):
            return b"\r\n".join((*pieces, _split_line(line) if force else line))
        pieces.append(line[:position])
        line = line[position:]
    return b"\r\n".join((*pieces, line))


def _split_line(line: bytes) -> bytes:
    pieces = [line[:MAX_LINE_BYTES]]
    pieces += [
        b" " + line[start : start + MAX_LINE_BYTES - 1]
        for start in range(MAX_LINE_BYTES, len(line), MAX_LINE_BYTES - 1)
    ]
    return b"\r\n".join(pieces)
