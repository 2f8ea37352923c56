"""Re-encode binary and 8-bit content for servers that do not accept it (RFC 3030 §3, RFC 6152 §3).

Bare LFs in headers and between parts become CRLF, binary parts become base64, and Content-Transfer-Encoding headers are
corrected. Other parts are unchanged.

Raises ``ConversionError`` for signed or encrypted parts (RFC 1847 §2.1), and for ambiguous or excessive nesting.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from mtaq.protocols.mime.entity import (
    MAX_DEPTH,
    MAX_PARTS,
    Delimiters,
    Entity,
    find_delimiters,
    parse_boundary,
    parse_entity,
    trim_line_end,
)
from mtaq.protocols.mime.transfer import IDENTITY_ENCODINGS, decode_body, to_base64, to_quoted_printable

CRLF = b"\r\n"
#: RFC 5321 §4.5.3.1.6, excluding the CRLF.
_MAX_LINE_BYTES = 998

_LINE_END = re.compile(rb"\r?\n")
_find_invalid_byte = re.compile(rb"\r(?!\n)|(?<!\r)\n|\0").search
#: Anchored at the start of a line, because trying every position takes time quadratic in the line length.
_find_long_line = re.compile(rb"(?<![^\r\n])[^\r\n]{%d}" % (_MAX_LINE_BYTES + 1)).search
#: Composite types, which cannot be encoded themselves (RFC 2046 §5.1, §5.2.1).
_MESSAGE_TYPES = ("message/rfc822", "message/global")
#: Signed or encrypted types, which must not be modified.
_PROTECTED_TYPES = ("multipart/signed", "multipart/encrypted")


class ConversionError(Exception):
    """The content cannot be converted safely. The message is user-facing."""


def downconvert(content: bytes, *, seven_bit: bool = False) -> bytes:
    """Re-encode any binary parts of a message so that it can be sent with the DATA command.

    Args:
        seven_bit: Also encode 8-bit parts (text as quoted-printable). Headers are left alone, as are parts
            without MIME headers, which recipients could not decode.

    Raises:
        ConversionError: Conversion would damage the message.
    """
    return b"".join(_Converter(content, seven_bit=seven_bit).convert_entity(0, len(content), 0))


def normalize_header_line_endings(content: bytes) -> bytes:
    """Convert LF to CRLF in the headers only."""
    root_entity = parse_entity(content, 0, len(content))
    header_section = content[: root_entity.body_start]
    normalized_section = _LINE_END.sub(CRLF, header_section)
    return content if normalized_section == header_section else normalized_section + content[root_entity.body_start :]


class _Converter:
    def __init__(self, content: bytes, *, seven_bit: bool) -> None:
        self._content = content
        self._seven_bit = seven_bit
        self._part_count = 0

    def convert_entity(self, start: int, end: int, depth: int) -> Iterator[bytes]:
        """Yield the converted entity in chunks."""
        self._part_count += 1
        if depth > MAX_DEPTH or self._part_count > MAX_PARTS:
            raise ConversionError("the message has too many MIME parts, or they are nested too deeply")
        entity = parse_entity(self._content, start, end)
        media_type = entity.media_type
        if media_type.startswith("multipart/") and entity.encoding in IDENTITY_ENCODINGS:
            pieces = list(self._convert_multipart(entity, media_type, depth))
        elif media_type in _MESSAGE_TYPES and entity.encoding in IDENTITY_ENCODINGS:
            pieces = list(self.convert_entity(entity.body_start, entity.end, depth + 1))
        else:
            yield from self._convert_leaf(entity)
            return
        encoding = b"7bit" if all(piece.isascii() for piece in pieces) else b"8bit"
        yield from self._convert_header(entity, encoding if entity.encoding in ("7bit", "8bit", "binary") else None)
        yield from pieces

    def _convert_leaf(self, entity: Entity) -> Iterator[bytes]:
        body = self._content[entity.body_start : entity.end]
        if self._seven_bit and not body.isascii() and _has_mime_headers(entity) and _is_safe_for_smtp_data(body):
            is_text = entity.media_type.startswith("text/")
            yield from self._convert_header(entity, b"quoted-printable" if is_text else b"base64")
            yield _encode_quoted_printable(body) if is_text else to_base64(body, CRLF) + self._get_final_crlf(entity)
        elif _is_safe_for_smtp_data(body):
            encoding = entity.encoding
            new_encoding = None if encoding != "binary" else b"7bit" if body.isascii() else b"8bit"
            yield from self._convert_header(entity, new_encoding)
            yield body
        elif entity.encoding == "base64":
            yield from self._convert_header(entity, None)
            yield to_base64(decode_body(body, "base64"), CRLF) + self._get_final_crlf(entity)
        elif entity.encoding not in IDENTITY_ENCODINGS:
            raise ConversionError(
                f"a part declares the encoding {entity.encoding[:40]!r} but contains binary data or overlong lines"
            )
        else:
            yield from self._convert_header(entity, b"base64")
            yield to_base64(body, CRLF) + self._get_final_crlf(entity)

    def _get_final_crlf(self, entity: Entity) -> bytes:
        """Return CRLF if *entity* ends the message, otherwise empty bytes.

        The line break after any other part belongs to the next boundary delimiter.
        """
        return CRLF if entity.end == len(self._content) else b""

    def _convert_multipart(self, entity: Entity, media_type: str, depth: int) -> Iterator[bytes]:
        values = entity.values(b"content-type")
        boundary = parse_boundary(values[0]) if len(values) == 1 else None
        if boundary is None:
            raise ConversionError("the MIME boundaries are ambiguous")
        delimiters = find_delimiters(self._content, boundary, entity.body_start, entity.end)
        if delimiters.ambiguous or not delimiters.lines or len(delimiters.lines) > MAX_PARTS:
            raise ConversionError("the MIME boundaries are ambiguous")
        body = self._content[entity.body_start : entity.end]
        if media_type in _PROTECTED_TYPES and not (
            _is_safe_for_smtp_data(body) and (body.isascii() or not self._seven_bit)
        ):
            raise ConversionError(f"the message contains non-ASCII {media_type} content, which must not be modified")
        yield from self._convert_children(delimiters, entity, boundary, depth)

    def _convert_children(self, delimiters: Delimiters, entity: Entity, boundary: bytes, depth: int) -> Iterator[bytes]:
        preamble = self._content[entity.body_start : delimiters.lines[0][0]]
        yield preamble if _is_safe_for_smtp_data(preamble) else b""
        for index, (_, part_start, is_closing) in enumerate(delimiters.lines):
            part_end = delimiters.lines[index + 1][0] if index + 1 < len(delimiters.lines) else entity.end
            yield b"--" + boundary + (b"--" if is_closing else b"") + CRLF
            if is_closing:
                epilogue = self._content[part_start:part_end]
                yield epilogue if _is_safe_for_smtp_data(epilogue) else b""
                continue
            is_last = index + 1 == len(delimiters.lines)
            yield from self.convert_entity(
                part_start, part_end if is_last else trim_line_end(self._content, part_start, part_end), depth + 1
            )
            if not is_last:
                yield CRLF

    def _convert_header(self, entity: Entity, encoding: bytes | None) -> Iterator[bytes]:
        """Yield the headers and the blank line, replacing the transfer encoding if *encoding* is given."""
        kept_chunks, position = [], entity.start
        if encoding is not None:
            for field in entity.fields:
                if field.name == b"content-transfer-encoding":
                    kept_chunks.append(self._content[position : field.start])
                    position = field.end
        header_section = _LINE_END.sub(CRLF, b"".join([*kept_chunks, self._content[position : entity.header_end]]))
        if header_section and not header_section.endswith(CRLF):
            header_section += CRLF
        if not _is_safe_for_smtp_data(header_section):
            raise ConversionError(
                f"the headers contain a bare CR, a NUL, or a line of more than {_MAX_LINE_BYTES} bytes"
            )
        yield header_section
        if encoding is not None:
            yield b"Content-Transfer-Encoding: " + encoding + CRLF
        yield CRLF


def _is_safe_for_smtp_data(body: bytes) -> bool:
    """Return whether *body* can be sent with DATA."""
    return _find_invalid_byte(body) is None and _find_long_line(body) is None


def _has_mime_headers(entity: Entity) -> bool:
    """Return whether the part has the MIME headers that a recipient needs to decode it."""
    return entity.encoding in ("8bit", "binary") or (
        entity.encoding in IDENTITY_ENCODINGS and bool(entity.values(b"content-type"))
    )


def _encode_quoted_printable(body: bytes) -> bytes:
    """Encode *body* as quoted-printable without adding a final line break."""
    if body.endswith(CRLF):
        return to_quoted_printable(body, CRLF)
    return to_quoted_printable(body + CRLF, CRLF).removesuffix(CRLF)
