"""Render the templates in a raw MIME message, leaving everything else byte for byte.

Text and HTML bodies (not attachments) and all headers except ``Content-*`` are templates. Each part keeps its transfer
encoding and charset if the result allows it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple

from mtaq.letters.mailboxes import mailboxes, without_encoded_words
from mtaq.letters.texts import Filler
from mtaq.mime.charsets import codec_of, decode
from mtaq.mime.edit import make_field
from mtaq.mime.entity import DEPTH_LIMIT, PARTS_LIMIT, Entity, entity_at, inner_places, parameters
from mtaq.mime.headers import header_end, unfold
from mtaq.mime.transfer import decoded, fits_unencoded, to_base64, to_quoted_printable
from mtaq.mime.words import decode_words, text_of

_FIELD = re.compile(rb"^([!-9;-~]++)[ \t]*+:([^\n]*+(?:\n[ \t][^\n]*+)*+)(?:\n|\Z)", re.MULTILINE)
_ADDRESSES = ("from", "sender", "reply-to", "to", "cc")
_CHARSET = re.compile(rb"""(;\s*charset\s*=\s*)(?:"[^"]*"|[^\s;]+)""", re.IGNORECASE)
_MIME_VERSION = re.compile(rb"^mime-version[ \t]*:", re.IGNORECASE | re.MULTILINE)
#: The structure of larger messages is not cached.
_KEPT_BYTES = 200_000

Edit = tuple[int, int, bytes]


class _Text(NamedTuple):
    """A decoded text part. ``codec`` is ``None`` if the charset is missing or unknown."""

    part: Entity
    text: str
    is_html: bool
    codec: str | None
    newline: bytes


def fill(content: bytes, filler: Filler, *, smtputf8: bool = False) -> bytes:
    """Return *content* with its templates rendered.

    Raises:
        BadMessage: Rendering failed; the error names the header or part.
    """
    edits = [*_field_edits(content, filler, smtputf8), *_text_edits(content, filler)]
    pieces, position = [], 0
    for start, end, new in sorted(edits):
        pieces += [content[position:start], new]
        position = end
    return b"".join([*pieces, content[position:]])


def _field_edits(content: bytes, filler: Filler, smtputf8: bool) -> Iterator[Edit]:
    if filler.variables is None:
        return
    for match in _FIELD.finditer(content, 0, header_end(content)):
        name, value = match[1].decode("ascii"), text_of(unfold(match[2]))
        if ("{" not in value and "=?" not in value) or name.lower().startswith("content-"):
            continue
        template = decode_words(value)
        if name.lower() in _ADDRESSES:
            template = without_encoded_words(value)
            filled = filler.addresses(template, name)
            filled = template if filled == template else ", ".join(mailboxes(filled, name))
        else:
            filled = filler.line(template, name)
        if filled != template:
            yield match.start(), match.end(), make_field(name, filled, where=name, smtputf8=smtputf8)


def _text_edits(content: bytes, filler: Filler) -> Iterator[Edit]:
    find = _kept_texts if len(content) <= _KEPT_BYTES else _texts
    for number, found in enumerate(find(content), 1):
        where = f"{'html' if found.is_html else 'text'} (part {number})"
        text = filler.html(found.text, where) if found.is_html else filler.plain(found.text, where)
        if text != found.text:
            yield from _put(content, found, text)


def _put(content: bytes, found: _Text, text: str) -> Iterator[Edit]:
    """Yield the edits that replace the body of *text_part* with *text*."""
    part, newline, encoding = found.part, found.newline, found.part.encoding
    try:
        octets = text.encode(found.codec or "ascii", "xmlcharrefreplace" if found.is_html and found.codec else "strict")
    except UnicodeEncodeError:
        octets = text.encode("utf-8", "replace")
        yield from _named_utf8(content, part, newline)
    octets = octets.replace(b"\r\n", b"\n").replace(b"\n", newline)
    if encoding == "base64":
        yield part.body, part.end, to_base64(octets, newline) + newline
    elif encoding != "quoted-printable" and fits_unencoded(octets, eight_bit=encoding in ("8bit", "binary")):
        yield part.body, part.end, octets
    else:
        if encoding != "quoted-printable":
            for field in part.fields:
                if field.name == b"content-transfer-encoding":
                    yield field.start, field.end, b""
            yield part.stop, part.stop, b"Content-Transfer-Encoding: quoted-printable" + newline
            if part.start == 0 and _MIME_VERSION.search(content, 0, part.stop) is None:
                yield part.stop, part.stop, b"MIME-Version: 1.0" + newline
        yield part.body, part.end, to_quoted_printable(octets, newline)


def _named_utf8(content: bytes, part: Entity, newline: bytes) -> Iterator[Edit]:
    """Yield the edits that make UTF-8 the charset of *part*."""
    fields = [field for field in part.fields if field.name == b"content-type"]
    for field in fields:
        plain, count = _CHARSET.subn(rb"\1utf-8", content[field.start : field.end])
        yield field.start, field.end, plain if count else plain.rstrip(b"; \t\r\n") + b"; charset=utf-8" + newline
    if not fields:
        yield part.stop, part.stop, b"Content-Type: text/plain; charset=utf-8" + newline


def _texts(content: bytes) -> tuple[_Text, ...]:
    return tuple(_texts_in(content, 0, len(content), 0))


_kept_texts = lru_cache(maxsize=16)(_texts)


def _texts_in(content: bytes, start: int, end: int, depth: int) -> Iterator[_Text]:
    part = entity_at(content, start, end)
    if part.media_type.startswith("multipart/") and depth < DEPTH_LIMIT:
        for _, place in zip(range(PARTS_LIMIT), inner_places(content, part), strict=False):
            yield from _texts_in(content, *place, depth + 1)
    elif part.media_type in ("text/plain", "text/html") and not _is_file(part):
        named = parameters(part.text(b"content-type")).get("charset")
        charset, codec = named or "utf-8", codec_of(named) if named else None
        octets = decoded(content[part.body : part.end], part.encoding)
        newline = b"\r\n" if content.find(b"\r\n", part.start, part.end) >= 0 else b"\n"
        yield _Text(part, decode(octets, charset), part.media_type == "text/html", codec, newline)


def _is_file(part: Entity) -> bool:
    disposition = part.text(b"content-disposition")
    return disposition.partition(";")[0].strip().lower() == "attachment" or "filename" in parameters(disposition)
