"""Shorten lines over the SMTP limit of 998 bytes (RFC 5321 §4.5.3.1.6).

Headers are folded at existing whitespace, which is transparent to clients and relaxed DKIM (RFC 5322 §2.2.3). Body
parts are re-encoded losslessly. As a last resort, lines are split with CRLF and a space, as Postfix does.

Signed or encrypted bodies are left alone: most servers accept long lines, but all would see a broken signature. Our own
signing happens afterwards.
"""

from __future__ import annotations

import re

from mtaq.mime.downconvert import CannotConvert, without_binary
from mtaq.mime.headers import header_end

#: Excluding the CRLF.
LINE_MAX = 998

_LONG_LINE = re.compile(rb"[^\r\n]{%d,}" % (LINE_MAX + 1))
_has_signature = re.compile(rb"^dkim-signature[ \t]*+:", re.MULTILINE | re.IGNORECASE).search
_has_mime_version = re.compile(rb"^mime-version[ \t]*+:", re.MULTILINE | re.IGNORECASE).search
_has_sealed_part = re.compile(rb"multipart/(?:signed|encrypted)", re.IGNORECASE).search


def fitted(content: bytes) -> bytes:
    """Shorten the long lines of CRLF *content*, except in a signed or encrypted body."""
    end = header_end(content)
    header, body = content[:end], content[end:]
    is_sealed = _has_signature(header) is not None or _has_sealed_part(content) is not None
    header = _LONG_LINE.sub(lambda match: _folded(match[0], cut=not is_sealed), header)
    if is_sealed or _LONG_LINE.search(body) is None:
        return header + body
    mime_version = b"" if _has_mime_version(header) else b"MIME-Version: 1.0\r\n"
    if header.endswith(b"\r\n") or not header:
        try:
            return without_binary(header + mime_version + body)
        except CannotConvert:
            pass
    return header + _LONG_LINE.sub(lambda match: _cut(match[0]), body)


def _folded(line: bytes, *, cut: bool) -> bytes:
    """Fold a header line. An overlong word is split only if *force* is true."""
    pieces: list[bytes] = []
    while len(line) > LINE_MAX:
        place = max(line.rfind(b" ", 1, LINE_MAX + 1), line.rfind(b"\t", 1, LINE_MAX + 1))
        # Some clients end a header at a whitespace-only line, or treat a name alone on a line as having no value.
        if place < 0 or not line[:place].strip() or line.endswith(b":", 0, place):
            return b"\r\n".join((*pieces, _cut(line) if cut else line))
        pieces.append(line[:place])
        line = line[place:]
    return b"\r\n".join((*pieces, line))


def _cut(line: bytes) -> bytes:
    pieces = [line[:LINE_MAX]]
    pieces += [b" " + line[start : start + LINE_MAX - 1] for start in range(LINE_MAX, len(line), LINE_MAX - 1)]
    return b"\r\n".join(pieces)
