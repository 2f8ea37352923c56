"""Shorten lines over the SMTP limit of 998 bytes (RFC 5321 §4.5.3.1.6).

Headers are folded at existing whitespace, which is transparent to clients and relaxed DKIM (RFC 5322 §2.2.3). Body
parts are re-encoded losslessly. As a last resort, lines are split with CRLF and a space, as Postfix does. A MIME
boundary is never split, either in its parameter or in a delimiter line.

Signed or encrypted bodies are left alone, because changing them would always break the signature, whereas most servers
accept long lines. Our own signing happens afterwards.
"""

from __future__ import annotations

import re

from mtaq.protocols.mime.downconvert import ConversionError, downconvert
from mtaq.protocols.mime.headers import header_end

#: Excluding the CRLF.
MAX_LINE_BYTES = 998

#: The lookbehind keeps a line that is just short enough from being scanned again from each of its bytes.
_LONG_LINE = re.compile(rb"(?<![^\r\n])[^\r\n]{%d,}" % (MAX_LINE_BYTES + 1))
_GAP_BETWEEN_WORDS = re.compile(rb"(?<=[^ \t])[ \t]++[^ \t]")
#: RFC 2046 §5.1.1 allows a boundary of 70 characters, but longer ones work in most clients.
_BOUNDARY_PARAMETER = re.compile(
    rb'(?<=[; \t])boundary[0-9*]{0,4}[ \t]{0,9}=[ \t]{0,9}(?:"([^"\r\n]{1,2000}+)"|([^\s;"]{1,2000}))', re.IGNORECASE
)
_MAX_PARAMETER_BYTES = 2048
_is_only_name = re.compile(rb"[^ \t:]++[ \t]*+:[ \t]*+").fullmatch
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
    """Fold a header line. An overlong word is split if *force* is true, and otherwise stays on an overlong line."""
    pieces: list[bytes] = []
    start, indent = 0, b""
    while (limit := start + MAX_LINE_BYTES - len(indent)) < len(line):
        fold = _find_fold_before(line, start, limit)
        if fold is None and not force and (fold := _find_fold_after(line, limit)) is None:
            break
        end = _find_split(line, start, limit) if fold is None else fold
        if end == len(line):
            break
        pieces.append(indent + line[start:end])
        start, indent = end, b" " if fold is None else b""
    return b"\r\n".join((*pieces, indent + line[start:]))


def _find_fold_before(line: bytes, start: int, limit: int) -> int | None:
    """Return the last position after *start* and up to *limit* where the line can be folded, if any."""
    position = _find_last_whitespace(line, start, limit)
    while position > 0 and (parameter := _find_boundary_at(line, start, position)) is not None:
        position = _find_last_whitespace(line, start, parameter.start())
    # Some clients end a header at a whitespace-only line, or treat a name alone on a line as having no value.
    if position < 0 or not line[start:position].strip() or (start == 0 and _is_only_name(line, 0, position)):
        return None
    return position


def _find_fold_after(line: bytes, position: int) -> int | None:
    """Return the first position from *position* on where the line can be folded, if any."""
    while (gap := _GAP_BETWEEN_WORDS.search(line, position)) is not None:
        parameter = _find_boundary_at(line, max(gap.start() - _MAX_PARAMETER_BYTES, 0), gap.start())
        if parameter is None:
            return gap.start()
        position = parameter.end()
    return None


def _find_last_whitespace(line: bytes, start: int, limit: int) -> int:
    return max(line.rfind(b" ", start + 1, limit + 1), line.rfind(b"\t", start + 1, limit + 1))


def _split_line(line: bytes) -> bytes:
    pieces: list[bytes] = []
    start = 0
    while start < len(line):
        end = _find_split(line, start, start + MAX_LINE_BYTES - bool(pieces))
        pieces.append(line[start:end])
        start = end
    return b"\r\n ".join(pieces)


def _find_split(line: bytes, start: int, limit: int) -> int:
    """Return *limit*, or the edge of the boundary parameter that a line break there would split."""
    parameter = _find_boundary_at(line, start, limit)
    if parameter is None:
        return limit
    return parameter.start() if line[start : parameter.start()].strip() else parameter.end()


def _find_boundary_at(line: bytes, start: int, position: int) -> re.Match[bytes] | None:
    """Return the boundary parameter after *start* that a line break at *position* would split, if any."""
    if b"boundary" not in line[start : position + len(b"boundary")].lower():  # much faster than the pattern
        return None
    parameters = _BOUNDARY_PARAMETER.finditer(line, start, position + _MAX_PARAMETER_BYTES)
    return next((parameter for parameter in parameters if parameter.start() < position < parameter.end()), None)
