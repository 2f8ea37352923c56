"""Shorten lines over the SMTP limit of 998 bytes (RFC 5321 §4.5.3.1.6).

Headers are folded at existing whitespace, which is transparent to clients and relaxed DKIM (RFC 5322 §2.2.3). Body
parts are re-encoded losslessly. As a last resort, lines are split with CRLF and a space, as Postfix does. A MIME
boundary is never split, either in its parameter or in a delimiter line.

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
#: RFC 2046 §5.1.1 allows a boundary of 70 characters, but longer ones work in most clients.
_BOUNDARY_PARAMETER = re.compile(
    rb'(?<=[; \t])boundary[0-9*]{0,4}[ \t]{0,9}=[ \t]{0,9}(?:"([^"\r\n]{1,2000}+)"|([^\s;"]{1,2000}))', re.IGNORECASE
)
_MAX_PARAMETER_BYTES = 2048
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
    boundaries = {match[1] or match[2] for match in _BOUNDARY_PARAMETER.finditer(content)}
    return header + _LONG_LINE.sub(lambda match: _shorten_body_line(match[0], boundaries), body)


def _shorten_body_line(line: bytes, boundaries: set[bytes]) -> bytes:
    unpadded_line = line.rstrip(b" \t")
    if line.startswith(b"--") and not boundaries.isdisjoint((unpadded_line[2:], unpadded_line[2:].removesuffix(b"--"))):
        return unpadded_line
    return _split_line(line)


def _fold_line(line: bytes, *, force: bool) -> bytes:
    """Fold a header line. An overlong word is split only if *force* is true."""
    pieces: list[bytes] = []
    while len(line) > MAX_LINE_BYTES:
        position = _find_last_whitespace(line, MAX_LINE_BYTES)
        while (parameter := _find_boundary_at(line, 0, position)) is not None:
            position = _find_last_whitespace(line, parameter.start())
        # Some clients end a header at a whitespace-only line, or treat a name alone on a line as having no value.
        if position < 0 or not line[:position].strip() or line.endswith(b":", 0, position):
            return b"\r\n".join((*pieces, _split_line(line) if force else line))
        pieces.append(line[:position])
        line = line[position:]
    return b"\r\n".join((*pieces, line))


def _find_last_whitespace(line: bytes, max_position: int) -> int:
    return max(line.rfind(b" ", 1, max_position + 1), line.rfind(b"\t", 1, max_position + 1))


def _split_line(line: bytes) -> bytes:
    pieces: list[bytes] = []
    start = 0
    while start < len(line):
        end = start + MAX_LINE_BYTES - bool(pieces)
        if (parameter := _find_boundary_at(line, start, end)) is not None:
            end = parameter.start() if line[start : parameter.start()].strip() else parameter.end()
        pieces.append(line[start:end])
        start = end
    return b"\r\n ".join(pieces)


def _find_boundary_at(line: bytes, start: int, position: int) -> re.Match[bytes] | None:
    """Return the boundary parameter after *start* that a line break at *position* would split, if any."""
    parameters = _BOUNDARY_PARAMETER.finditer(line, start, position + _MAX_PARAMETER_BYTES)
    return next((parameter for parameter in parameters if parameter.start() < position < parameter.end()), None)
