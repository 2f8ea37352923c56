"""Render the templates in a raw MIME message, leaving all other bytes unchanged.

Text and HTML bodies (not attachments) and all headers except ``Content-*`` are templates. Each part keeps its transfer
encoding and charset if the result allows it.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple

from mtaq.model.errors import BadMessage
from mtaq.protocols.mime.charsets import decode, find_codec
from mtaq.protocols.mime.edit import make_field
from mtaq.protocols.mime.entity import MAX_DEPTH, MAX_PARTS, Entity, iter_child_spans, parse_entity, parse_parameters
from mtaq.protocols.mime.headers import header_end, unfold
from mtaq.protocols.mime.transfer import decode_body, fits_unencoded, to_base64, to_quoted_printable
from mtaq.protocols.mime.words import decode_header_bytes, decode_words
from mtaq.templating.mailboxes import decode_address_header, parse_mailboxes
from mtaq.templating.texts import TextRenderer

_FIELD = re.compile(rb"^([!-9;-~]++)[ \t]*+:([^\n]*+(?:\n[ \t][^\n]*+)*+)(?:\n|\Z)", re.MULTILINE)
_ADDRESS_HEADERS = ("from", "sender", "reply-to", "to", "cc")
_CHARSET_PATTERN = re.compile(rb"""(;\s*charset\s*=\s*)(?:"[^"]*"|[^\s;]+)""", re.IGNORECASE)
_MIME_VERSION = re.compile(rb"^mime-version[ \t]*:", re.IGNORECASE | re.MULTILINE)
#: The structure of larger messages is not cached.
_MAX_CACHED_BYTES = 200_000

Edit = tuple[int, int, bytes]


class _TextPart(NamedTuple):
    """A decoded text part. ``codec`` is ``None`` if the charset is missing or unknown."""

    part: Entity
    text: str
    is_html: bool
    codec: str | None
    newline: bytes


def render_raw_mime(content: bytes, renderer: TextRenderer, *, smtputf8: bool = False) -> bytes:
    """Return *content* with its templates rendered.

    Raises:
        BadMessage: Rendering failed; the error names the header or part.
    """
    edits = [*_iter_header_edits(content, renderer, smtputf8), *_iter_body_edits(content, renderer)]
    pieces, position = [], 0
    for start, end, replacement in sorted(edits):
        pieces += [content[position:start], replacement]
        position = end
    return b"".join([*pieces, content[position:]])


def _iter_header_edits(content: bytes, renderer: TextRenderer, smtputf8: bool) -> Iterator[Edit]:
    if renderer.variables is None:
        return
    for match in _FIELD.finditer(content, 0, header_end(content)):
        name, value = match[1].decode("ascii"), decode_header_bytes(unfold(match[2]))
        if ("{" not in value and "=?" not in value) or name.lower().startswith("content-"):
            continue
        template = decode_words(value)
        if name.lower() in _ADDRESS_HEADERS:
            template = decode_address_header(value)
            rendered_value = renderer.render_addresses(template, name)
            rendered_value = (
                template if rendered_value == template else ", ".join(parse_mailboxes(rendered_value, name))
            )
        else:
            rendered_value = (
                renderer.render_field(name, template, name) if "{" in template or "%7" in template else template
            )
        if rendered_value != template:
            yield match.start(), match.end(), make_field(name, rendered_value, location=name, smtputf8=smtputf8)


def _iter_body_edits(content: bytes, renderer: TextRenderer) -> Iterator[Edit]:
    find_text_parts = _find_text_parts_cached if len(content) <= _MAX_CACHED_BYTES else _find_text_parts
    for part_number, text_part in enumerate(find_text_parts(content), 1):
        location = f"{'html' if text_part.is_html else 'text'} (part {part_number})"
        text = (
            renderer.render_html(text_part.text, location)
            if text_part.is_html
            else renderer.render_text(text_part.text, location)
        )
        if text != text_part.text:
            yield from _replace_body(content, text_part, text)


def _replace_body(content: bytes, text_part: _TextPart, text: str) -> Iterator[Edit]:
    """Yield the edits that replace the body of *text_part* with *text*."""
    part, newline, encoding = text_part.part, text_part.newline, text_part.part.encoding
    try:
        data = text.encode(
            text_part.codec or "ascii", "xmlcharrefreplace" if text_part.is_html and text_part.codec else "strict"
        )
    except UnicodeEncodeError:
        data = text.encode("utf-8", "replace")
        yield from _set_utf8_charset(content, part, newline)
    data = data.replace(b"\r\n", b"\n").replace(b"\n", newline)
    if encoding == "base64":
        yield part.body_start, part.end, to_base64(data, newline) + newline
    elif encoding != "quoted-printable" and fits_unencoded(data, eight_bit=encoding in ("8bit", "binary")):
        yield part.body_start, part.end, data
    else:
        if encoding != "quoted-printable":
            for field in part.fields:
                if field.name == b"content-transfer-encoding":
                    yield field.start, field.end, b""
            yield part.header_end, part.header_end, b"Content-Transfer-Encoding: quoted-printable" + newline
            if part.start == 0 and _MIME_VERSION.search(content, 0, part.header_end) is None:
                yield part.header_end, part.header_end, b"MIME-Version: 1.0" + newline
        yield part.body_start, part.end, to_quoted_printable(data, newline)


def _set_utf8_charset(content: bytes, part: Entity, newline: bytes) -> Iterator[Edit]:
    """Yield the edits that make UTF-8 the charset of *part*."""
    fields = [field for field in part.fields if field.name == b"content-type"]
    for field in fields:
        updated_header, replacement_count = _CHARSET_PATTERN.subn(rb"\1utf-8", content[field.start : field.end])
        yield (
            field.start,
            field.end,
            updated_header if replacement_count else updated_header.rstrip(b"; \t\r\n") + b"; charset=utf-8" + newline,
        )
    if not fields:
        yield part.header_end, part.header_end, b"Content-Type: text/plain; charset=utf-8" + newline


def _find_text_parts(content: bytes) -> tuple[_TextPart, ...]:
    return tuple(_walk_text_parts(content, 0, len(content), 0, itertools.count()))


_find_text_parts_cached = lru_cache(maxsize=16)(_find_text_parts)


def _walk_text_parts(
    content: bytes, start: int, end: int, depth: int, part_numbers: Iterator[int]
) -> Iterator[_TextPart]:
    if depth > MAX_DEPTH or next(part_numbers) > MAX_PARTS:  # the rest would be sent unrendered
        raise BadMessage(f"mime: a template can have at most {MAX_PARTS} parts and {MAX_DEPTH} nesting levels")
    part = parse_entity(content, start, end)
    if part.media_type.startswith("multipart/"):
        for span in iter_child_spans(content, part):
            yield from _walk_text_parts(content, *span, depth + 1, part_numbers)
    elif part.media_type in ("text/plain", "text/html") and not _is_attachment(part):
        declared_charset = parse_parameters(part.text(b"content-type")).get("charset")
        charset, codec = declared_charset or "utf-8", find_codec(declared_charset) if declared_charset else None
        data = decode_body(content[part.body_start : part.end], part.encoding)
        newline = b"\r\n" if content.find(b"\r\n", part.start, part.end) >= 0 else b"\n"
        yield _TextPart(part, decode(data, charset), part.media_type == "text/html", codec, newline)


def _is_attachment(part: Entity) -> bool:
    disposition = part.text(b"content-disposition")
    return disposition.partition(";")[0].strip().lower() == "attachment" or "filename" in parse_parameters(disposition)
