"""Re-encode binary and 8-bit content for servers that do not accept it (RFC 3030 §3, RFC 6152 §3).

Bare LFs in headers and between parts become CRLF, binary parts become base64, and Content-Transfer-Encoding headers are
corrected. Other parts are unchanged.

Raises ``ConversionError`` for signed or encrypted parts (RFC 1847 §2.1), and for ambiguous or excessive nesting.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from mtaq.mime.entity import (
    DEPTH_LIMIT,
    PARTS_LIMIT,
    Delimiters,
    Entity,
    boundary_of,
    delimiters,
    entity_at,
)
from mtaq.mime.transfer import IDENTITIES, decoded, to_base64, to_quoted_printable

CRLF = b"\r\n"
#: RFC 5321 §4.5.3.1.6, excluding the CRLF.
_LINE_MAX = 998

_LINE_END = re.compile(rb"\r?\n")
_find_unfit = re.compile(rb"\r(?!\n)|(?<!\r)\n|\0").search
_find_long_line = re.compile(rb"[^\r\n]{%d}" % (_LINE_MAX + 1)).search
#: Composite types, which cannot be encoded themselves (RFC 2046 §5.1, §5.2.1).
_MESSAGES = ("message/rfc822", "message/global")
#: Signed or encrypted types, which must not be modified.
_SEALED = ("multipart/signed", "multipart/encrypted")


class CannotConvert(Exception):
    """The content cannot be converted safely. The message is user-facing."""


def without_binary(content: bytes, *, seven_bit: bool = False) -> bytes:
    """Convert possibly binary *content* so that it can be sent with DATA.

    Args:
        seven_bit: Also encode 8-bit parts (text as quoted-printable). Headers are left alone, as are parts
            without MIME headers, which recipients could not decode.

    Raises:
        ConversionError: Conversion would damage the message.
    """
    return b"".join(_Converter(content, seven_bit=seven_bit).entity(0, len(content), 0))


def with_crlf_header(content: bytes) -> bytes:
    """Convert LF to CRLF in the headers only."""
    top = entity_at(content, 0, len(content))
    section = content[: top.body]
    mended = _LINE_END.sub(CRLF, section)
    return content if mended == section else mended + content[top.body :]


class _Converter:
    def __init__(self, content: bytes, *, seven_bit: bool) -> None:
        self._content = content
        self._seven_bit = seven_bit
        self._parts = 0

    def entity(self, start: int, end: int, depth: int) -> Iterator[bytes]:
        """Yield the converted entity in chunks."""
        self._parts += 1
        if depth > DEPTH_LIMIT or self._parts > PARTS_LIMIT:
            raise CannotConvert("the MIME parts are too many or nested too deeply")
        entity = entity_at(self._content, start, end)
        media_type = entity.media_type
        if media_type.startswith("multipart/") and entity.encoding in IDENTITIES:
            pieces = list(self._multipart(entity, media_type, depth))
        elif media_type in _MESSAGES and entity.encoding in IDENTITIES:
            pieces = list(self.entity(entity.body, entity.end, depth + 1))
        else:
            yield from self._leaf(entity)
            return
        encoding = b"7bit" if all(piece.isascii() for piece in pieces) else b"8bit"
        yield from self._header(entity, encoding if entity.encoding in ("7bit", "8bit", "binary") else None)
        yield from pieces

    def _leaf(self, entity: Entity) -> Iterator[bytes]:
        body = self._content[entity.body : entity.end]
        if self._seven_bit and not body.isascii() and _says_what_it_is(entity) and _fits(body):
            is_text = entity.media_type.startswith("text/")
            yield from self._header(entity, b"quoted-printable" if is_text else b"base64")
            yield _quoted(body) if is_text else to_base64(body, CRLF) + self._end(entity)
        elif _fits(body):
            encoding = entity.encoding
            holds = None if encoding != "binary" else b"7bit" if body.isascii() else b"8bit"
            yield from self._header(entity, holds)
            yield body
        elif entity.encoding == "base64":
            yield from self._header(entity, None)
            yield to_base64(decoded(body, "base64"), CRLF) + self._end(entity)
        elif entity.encoding not in IDENTITIES:
            raise CannotConvert(
                f"a part declares the encoding {entity.encoding[:40]!r} but contains binary data or overlong lines"
            )
        else:
            yield from self._header(entity, b"base64")
            yield to_base64(body, CRLF) + self._end(entity)

    def _end(self, entity: Entity) -> bytes:
        """Return CRLF at the end of the message only; elsewhere it belongs to the next delimiter."""
        return CRLF if entity.end == len(self._content) else b""

    def _multipart(self, entity: Entity, media_type: str, depth: int) -> Iterator[bytes]:
        values = entity.values(b"content-type")
        boundary = boundary_of(values[0]) if len(values) == 1 else None
        if boundary is None:
            raise CannotConvert("the MIME boundaries are ambiguous")
        cuts = delimiters(self._content, boundary, entity.body, entity.end)
        if cuts.doubtful or not cuts.lines or len(cuts.lines) > PARTS_LIMIT:
            raise CannotConvert("the MIME boundaries are ambiguous")
        body = self._content[entity.body : entity.end]
        if media_type in _SEALED and not (_fits(body) and (body.isascii() or not self._seven_bit)):
            raise CannotConvert(f"it contains non-ASCII {media_type} content, which must not be modified")
        yield from self._between(cuts, entity, boundary, depth)

    def _between(self, cuts: Delimiters, entity: Entity, boundary: bytes, depth: int) -> Iterator[bytes]:
        preamble = self._content[entity.body : cuts.lines[0][0]]
        yield preamble if _fits(preamble) else b""
        for number, (_, behind, closes) in enumerate(cuts.lines):
            stop = cuts.lines[number + 1][0] if number + 1 < len(cuts.lines) else entity.end
            yield b"--" + boundary + (b"--" if closes else b"") + CRLF
            if closes:
                epilogue = self._content[behind:stop]
                yield epilogue if _fits(epilogue) else b""
                continue
            is_last = number + 1 == len(cuts.lines)
            yield from self.entity(
                behind, stop if is_last else _before_line_end(self._content, behind, stop), depth + 1
            )
            if not is_last:
                yield CRLF

    def _header(self, entity: Entity, encoding: bytes | None) -> Iterator[bytes]:
        """Yield the headers and the blank line, replacing the transfer encoding if *encoding* is given."""
        kept, position = [], entity.start
        if encoding is not None:
            for field in entity.fields:
                if field.name == b"content-transfer-encoding":
                    kept.append(self._content[position : field.start])
                    position = field.end
        section = _LINE_END.sub(CRLF, b"".join([*kept, self._content[position : entity.stop]]))
        if section and not section.endswith(CRLF):
            section += CRLF
        if not _fits(section):
            raise CannotConvert(f"the headers contain a bare CR, a NUL, or a line of more than {_LINE_MAX} bytes")
        yield section
        if encoding is not None:
            yield b"Content-Transfer-Encoding: " + encoding + CRLF
        yield CRLF


def _fits(body: bytes) -> bool:
    """Return whether *body* can be sent with DATA."""
    return _find_unfit(body) is None and _find_long_line(body) is None


def _says_what_it_is(entity: Entity) -> bool:
    """Return whether the part has the MIME headers that a recipient needs to decode it."""
    return entity.encoding in ("8bit", "binary") or (
        entity.encoding in IDENTITIES and bool(entity.values(b"content-type"))
    )


def _quoted(body: bytes) -> bytes:
    """Encode *body* as quoted-printable without adding a final line break."""
    if body.endswith(CRLF):
        return to_quoted_printable(body, CRLF)
    return to_quoted_printable(body + CRLF, CRLF).removesuffix(CRLF)


def _before_line_end(content: bytes, start: int, end: int) -> int:
    for line_end in (CRLF, b"\n"):
        if content.endswith(line_end, start, end):
            return end - len(line_end)
    return end
