"""Remove scripts, trackers and remote content from a message's HTML parts, leaving other bytes unchanged.

Mail clients parse malformed messages differently and attackers exploit this, so ambiguity is resolved conservatively,
without raising:

- A part that any header labels as HTML is sanitized, and ends up with one type, charset and encoding.
- A part with ambiguous structure (conflicting or missing boundaries, conflicting types) or too many subparts
  is relabeled as plain text, and none of its content is removed.
- A part containing a line that only some clients treat as a delimiter is base64-encoded.
- HTML that is too large or complex to parse is shown as escaped source.

Other attachments (SVG, XML, ``.html`` as ``application/octet-stream``, archives, TNEF) are not touched. Signatures over
modified content break by design. ``nh3`` does the cleaning; run large messages in a thread.
"""

from __future__ import annotations

import html
import re
from collections.abc import Callable
from functools import cache
from typing import Literal

import nh3

from mtaq.protocols.mime.charsets import decode, find_codec
from mtaq.protocols.mime.entity import (
    MAX_DEPTH,
    MAX_PARTS,
    Entity,
    find_delimiters,
    iter_part_spans,
    iter_preamble_and_epilogue_spans,
    parse_boundary,
    parse_entity,
    parse_parameters,
)
from mtaq.protocols.mime.transfer import IDENTITY_ENCODINGS, decode_body, fits_unencoded, to_base64, to_quoted_printable

Level = Literal["strict", "basic", "relaxed"]

#: Parsing limits. Time is quadratic in all but the first, and reaches about a second at these values.
MAX_CHARACTERS = 2_000_000
MAX_TAGS = 20_000
MAX_REFERENCES = 50_000
MAX_ATTRIBUTES = 500  # per tag

#: ``message/*`` types that hold machine-readable fields rather than a message.
_REPORT_TYPES = (
    b"message/delivery-status", b"message/global-delivery-status", b"message/disposition-notification",
    b"message/global-disposition-notification", b"message/feedback-report",
)  # fmt: skip

_TYPE_HEADER, _ENCODING_HEADER = b"content-type", b"content-transfer-encoding"
#: Bytes that only some clients treat as a line break, or ignore.
_AMBIGUOUS_BYTE = re.compile(rb"\r(?!\n)|\0")
#: A line that is not a header; some clients start the body there.
_INVALID_HEADER_LINE = re.compile(rb"^(?![ \t]|[!-9;-~]++(?>(?:[ \t]|\r?\n[ \t])*):|\r?(?:\n|\Z))", re.MULTILINE)
_MBOX_LINE = re.compile(rb">?From [^\n]*\n")
_CHARSET_WORD = re.compile(rb"charset", re.IGNORECASE)
#: Charsets in which bytes below 128 are always ASCII. Others are converted to UTF-8.
_is_ascii_compatible = re.compile(r"utf-8|ascii|iso8859-\d+|cp125\d|koi8-[ru]").fullmatch
# These follow HTML's tokenization rules. The group matches if a tag has too many attributes.
_ATTRIBUTE = (
    r"[\t\n\f /]*+[^\t\n\f />][^\t\n\f />=]*+"
    r"(?>(?:[\t\n\f ]*+=[\t\n\f ]*+(?:\"[^\"]*+\"?|'[^']*+'?|[^\t\n\f >]*+))?)"
)
_find_tags = re.compile(
    rf"<(?=([A-Za-z][^\t\n\f />]*+(?:{_ATTRIBUTE}){{0,{MAX_ATTRIBUTES - 1}}}(?P<excess>{_ATTRIBUTE})?[\t\n\f /]*+))"
).finditer

_STRUCTURAL_TAGS = {
    "p", "br", "hr", "div", "span", "h1", "h2", "h3", "h4", "h5", "h6", "b", "strong", "i", "em", "u", "s", "sub",
    "sup", "small", "big", "code", "kbd", "samp", "var", "pre", "tt", "q", "cite", "blockquote", "ul", "ol", "li",
    "dl", "dt", "dd", "table", "caption", "thead", "tbody", "tfoot", "tr", "td", "th", "center", "abbr", "del", "ins",
}  # fmt: skip
_TABLE_ATTRIBUTES = {
    "table": {"border", "cellpadding", "cellspacing", "width", "align", "summary"},
    "td": {"colspan", "rowspan", "width", "height", "align", "valign"},
    "th": {"colspan", "rowspan", "width", "height", "align", "valign", "scope"},
    "tr": {"align", "valign"},
    "ol": {"start", "type"},
    "li": {"value"},
}
_IMAGE_ATTRIBUTES = {"src", "alt", "width", "height", "border", "align"}
_STYLE_PROPERTIES = {
    "color", "background-color", "font", "font-family", "font-size", "font-style", "font-weight", "line-height",
    "text-align", "text-decoration", "text-indent", "vertical-align", "white-space", "width", "height", "max-width",
    "margin", "margin-top", "margin-right", "margin-bottom", "margin-left", "padding", "padding-top", "padding-right",
    "padding-bottom", "padding-left", "border", "border-top", "border-right", "border-bottom", "border-left",
    "border-collapse", "border-spacing", "border-color", "border-style", "border-width", "border-radius",
    "list-style-type", "direction",
}  # fmt: skip
#: Tags that are removed together with their content.
_REMOVED_TAGS = {
    "script", "style", "title", "template", "iframe", "object", "embed", "applet", "noembed", "noframes", "noscript",
    "svg", "math", "xmp", "plaintext", "textarea", "select",
}  # fmt: skip


def sanitize_html(content: bytes, level: Level = "basic") -> bytes:
    """Sanitize the HTML parts of *content*. Returns the same object if there are none.

    Args:
        content: The message; its line endings are preserved.
        level: ``strict`` keeps structure and emphasis. ``basic`` adds links (``http``, ``https``, ``mailto``,
            ``tel``) and embedded ``cid:`` images. ``relaxed`` adds remote images, colors, fonts and some style
            properties. Scripts, forms, frames, comments and stylesheets are always removed.
    """
    return _Sanitizer(content, _get_html_cleaner(level), depth=0, part_count=[0]).run()


@cache
def _get_html_cleaner(level: Level) -> nh3.Cleaner:
    tags, attributes = (
        set(_STRUCTURAL_TAGS),
        {name: set(allowed_names) for name, allowed_names in _TABLE_ATTRIBUTES.items()},
    )
    if level != "strict":
        tags |= {"a", "img"}
        attributes |= {"a": {"href", "title", "name"}, "img": set(_IMAGE_ATTRIBUTES)}
    if level == "relaxed":
        tags |= {"font"}
        attributes |= {"font": {"color", "face", "size"}}
        attributes["*"] = {"style", "dir", "lang", "title", "bgcolor"}
    return nh3.Cleaner(
        tags=tags,
        clean_content_tags=_REMOVED_TAGS,
        attributes=attributes,
        attribute_filter=None if level == "relaxed" else _drop_remote_images,
        strip_comments=True,
        link_rel="noopener noreferrer nofollow",
        url_schemes={"http", "https", "mailto", "tel", "cid"},
        filter_style_properties=_STYLE_PROPERTIES if level == "relaxed" else set(),
        url_relative=_keep_fragment_only,
    )


def _keep_fragment_only(url: str) -> str | None:
    return url if url.startswith("#") else None


def _drop_remote_images(tag: str, attribute: str, value: str) -> str | None:
    return None if tag == "img" and attribute == "src" and not value.lower().startswith("cid:") else value


class _Sanitizer:
    """Walks a message once to collect edits, then applies them."""

    def __init__(self, content: bytes, cleaner: nh3.Cleaner, *, depth: int, part_count: list[int]) -> None:
        self._original_content = content
        self._content = bytearray(content)
        self._cleaner = cleaner
        self._depth = depth
        self._part_count = part_count
        self._edits: list[tuple[int, int, bytes]] = []

    def run(self) -> bytes:
        self._walk(0, len(self._content), self._depth, ())
        if not self._edits:
            return self._original_content if self._content == self._original_content else bytes(self._content)
        root_entity = parse_entity(self._content, 0, len(self._content))
        self._remove_headers(root_entity, b"content-length", b"lines")
        pieces, position = list[bytes | bytearray](), 0
        for start, end, replacement in sorted(dict.fromkeys(self._edits), key=lambda edit: edit[:2]):
            pieces += [self._content[position:start], replacement]
            position = end
        return b"".join([*pieces, self._content[position:]])

    # Classifying parts

    def _walk(
        self, start: int, end: int, depth: int, ambiguous_offsets: tuple[int, ...], *, in_digest: bool = False
    ) -> None:
        entity = self._parse_entity(start, end)
        self._part_count[0] += 1
        content_types = entity.values(_TYPE_HEADER)
        media_types = [_normalize_media_type(value.partition(b";")[0]) for value in content_types]
        ambiguous_part_offsets = tuple(offset for offset in ambiguous_offsets if start <= offset < end)
        if self._part_count[0] > MAX_PARTS or depth > MAX_DEPTH:
            self._relabel_as_text(entity, ambiguous_part_offsets)
        elif any(media_type.startswith((b"multipart/", b"message/")) for media_type in media_types) or (
            in_digest and not content_types
        ):
            self._walk_composite(entity, content_types, depth, ambiguous_part_offsets)
        elif any(b"html" in media_type or b"=?" in media_type for media_type in media_types):
            self._relabel_as_text(entity, ambiguous_part_offsets) if self._has_invalid_header_line(
                entity
            ) else self._clean_part(entity, content_types)
        elif any(entity.body_start <= offset for offset in ambiguous_part_offsets):
            self._reencode_as_base64(entity)
        elif ambiguous_part_offsets:
            self._relabel_as_text(entity, ambiguous_part_offsets)

    def _parse_entity(self, start: int, end: int) -> Entity:
        """Parse a part, replacing bare CR and NUL in its headers with spaces so that all clients agree."""
        entity = parse_entity(self._content, start, end)
        if not _AMBIGUOUS_BYTE.search(self._content, start, entity.header_end):
            return entity
        self._content[start : entity.header_end] = _AMBIGUOUS_BYTE.sub(b" ", self._content[start : entity.header_end])
        return parse_entity(self._content, start, end)

    def _has_invalid_header_line(self, entity: Entity) -> bool:
        """Return whether the headers contain an invalid line, which some clients treat as the start of the body."""
        start = entity.start
        if mbox_match := _MBOX_LINE.match(self._content, start, entity.header_end):
            start = mbox_match.end()
        return self._content.startswith((b" ", b"\t"), start, entity.header_end) or bool(
            _INVALID_HEADER_LINE.search(self._content, start, entity.header_end)
        )

    def _walk_composite(
        self, entity: Entity, content_types: list[bytes], depth: int, ambiguous_offsets: tuple[int, ...]
    ) -> None:
        media_type = content_types[0].partition(b";")[0].strip().lower() if content_types else b"message/rfc822"
        if (
            len(content_types) > 1
            or any(offset < entity.body_start for offset in ambiguous_offsets)
            or self._has_invalid_header_line(entity)
        ):
            self._relabel_as_text(entity, ambiguous_offsets)
        elif media_type in _REPORT_TYPES:
            if ambiguous_offsets:
                self._reencode_as_base64(entity)
        elif media_type.startswith(b"message/") and b"partial" not in media_type:
            self._walk_message(entity, depth, ambiguous_offsets)
        else:
            boundary = parse_boundary(content_types[0]) if media_type.startswith(b"multipart/") else None
            if boundary is None:
                self._relabel_as_text(entity, ambiguous_offsets)
            else:
                self._walk_parts(
                    entity, boundary, depth, ambiguous_offsets, in_digest=media_type == b"multipart/digest"
                )

    def _walk_parts(
        self, entity: Entity, boundary: bytes, depth: int, ambiguous_offsets: tuple[int, ...], *, in_digest: bool
    ) -> None:
        delimiters = find_delimiters(self._content, boundary, entity.body_start, entity.end)
        if len(delimiters.lines) > MAX_PARTS or len(delimiters.ambiguous) > MAX_PARTS:
            self._relabel_as_text(entity, ambiguous_offsets)
            return
        if entity.encoding not in IDENTITY_ENCODINGS:  # forbidden by RFC 2045 §6.4, but some clients decode it
            self._remove_headers(entity, _ENCODING_HEADER)
        ambiguous_offsets += tuple(delimiters.ambiguous)
        for start, end in iter_part_spans(self._content, delimiters, entity.end):
            self._walk(start, end, depth + 1, ambiguous_offsets, in_digest=in_digest)
        # The preamble and epilogue are usually hidden.
        for start, end in iter_preamble_and_epilogue_spans(self._content, delimiters, entity):
            self._walk(start, end, depth + 1, ambiguous_offsets)

    def _walk_message(self, entity: Entity, depth: int, ambiguous_offsets: tuple[int, ...]) -> None:
        encoding = entity.encoding
        if len(entity.values(_ENCODING_HEADER)) <= 1 and encoding in IDENTITY_ENCODINGS:
            self._walk(entity.body_start, entity.end, depth + 1, ambiguous_offsets)
        elif encoding in ("base64", "quoted-printable"):
            inner_content = decode_body(bytes(self._content[entity.body_start : entity.end]), encoding)
            inner_content = _Sanitizer(inner_content, self._cleaner, depth=depth + 1, part_count=self._part_count).run()
            self._replace_with_base64(entity, inner_content)
        else:
            self._relabel_as_text(entity, ambiguous_offsets)

    # Rewriting parts

    def _clean_part(self, entity: Entity, content_types: list[bytes]) -> None:
        newline = self._get_newline(entity)
        data = decode_body(bytes(self._content[entity.body_start : entity.end]), entity.encoding)
        charset = parse_parameters(entity.text(_TYPE_HEADER)).get("charset", "")
        codec = find_codec(charset) if charset else None
        is_unambiguous_html = len(content_types) == 1 and len(_CHARSET_WORD.findall(content_types[0])) == 1
        is_unambiguous_html = is_unambiguous_html and entity.media_type == "text/html"
        keeps_content_type = is_unambiguous_html and codec is not None and _is_ascii_compatible(codec) is not None
        text = _clean_or_escape(decode(data, charset or None), self._cleaner.clean)
        if data.endswith(b"\n") and not text.endswith("\n"):
            text += "\n"
        sanitized_body = text.encode(codec if keeps_content_type and codec else "utf-8", "xmlcharrefreplace")
        self._remove_headers(entity, b"content-md5", b"content-length")
        if not keeps_content_type:
            self._remove_headers(entity, _TYPE_HEADER)
            self._add_header(entity, b"Content-Type: text/html; charset=utf-8")
        self._replace_body(entity, sanitized_body.replace(b"\n", newline), newline)

    def _replace_body(self, entity: Entity, data: bytes, newline: bytes) -> None:
        encodings = entity.values(_ENCODING_HEADER)
        encoding = entity.encoding if len(encodings) <= 1 else "?"
        if encoding == "base64":
            line_ending = newline if self._content.endswith(b"\n", entity.body_start, entity.end) else b""
            self._edits.append((entity.body_start, entity.end, to_base64(data, newline) + line_ending))
        elif encoding in IDENTITY_ENCODINGS and fits_unencoded(data, eight_bit=encoding in ("8bit", "binary")):
            self._edits.append((entity.body_start, entity.end, data))
        else:
            if encoding != "quoted-printable":
                self._remove_headers(entity, _ENCODING_HEADER)
                self._add_header(entity, b"Content-Transfer-Encoding: quoted-printable")
            self._edits.append((entity.body_start, entity.end, to_quoted_printable(data, newline)))

    def _relabel_as_text(self, entity: Entity, ambiguous_offsets: tuple[int, ...]) -> None:
        """Relabel the part as plain text, so that every client shows its source."""
        body = bytes(self._content[entity.body_start : entity.end])
        self._remove_headers(entity, _TYPE_HEADER, _ENCODING_HEADER, b"content-md5")
        self._add_header(entity, b"Content-Type: text/plain; charset=utf-8")
        if any(entity.body_start <= offset < entity.end for offset in ambiguous_offsets):
            self._replace_with_base64(entity, body)
        elif not body.isascii():
            self._add_header(entity, b"Content-Transfer-Encoding: 8bit")

    def _reencode_as_base64(self, entity: Entity) -> None:
        """Re-encode the part as base64, which cannot be mistaken for a delimiter."""
        self._replace_with_base64(
            entity, decode_body(bytes(self._content[entity.body_start : entity.end]), entity.encoding)
        )

    def _replace_with_base64(self, entity: Entity, data: bytes) -> None:
        self._remove_headers(entity, _ENCODING_HEADER, b"content-md5", b"content-length")
        self._add_header(entity, b"Content-Transfer-Encoding: base64")
        self._edits.append((entity.body_start, entity.end, to_base64(data, self._get_newline(entity))))

    # Editing headers

    def _remove_headers(self, entity: Entity, *names: bytes) -> None:
        self._edits += [(field.start, field.end, b"") for field in entity.fields if field.name in names]

    def _add_header(self, entity: Entity, field: bytes) -> None:
        newline = self._get_newline(entity)
        is_at_line_start = entity.header_end == entity.start or self._content[entity.header_end - 1] == 0x0A
        self._edits.append(
            (entity.header_end, entity.header_end, (b"" if is_at_line_start else newline) + field + newline)
        )

    def _get_newline(self, entity: Entity) -> bytes:
        return b"\r\n" if self._content.find(b"\r\n", entity.start, entity.body_start) >= 0 else b"\n"


def _normalize_media_type(media_type: bytes) -> bytes:
    """Lowercase a media type and remove characters that clients may ignore."""
    return re.sub(rb"[\x00-\x20\"'()<>\\\x7f]", b"", media_type).lower()


def _clean_or_escape(text: str, clean_html: Callable[[str], str]) -> str:
    """Return sanitized HTML with LF line endings, or the escaped source if parsing would take too long."""
    text = text.replace("\r\n", "\n").replace("\r", "\n").replace("\0", "")
    return clean_html(text).replace("\r", "") if _is_within_parser_limits(text) else f"<pre>{html.escape(text)}</pre>"


def _is_within_parser_limits(text: str) -> bool:
    return (
        len(text) <= MAX_CHARACTERS
        and text.count("<") <= MAX_TAGS
        and text.count("&") <= MAX_REFERENCES
        and not _has_complex_tags(text)
    )


def _has_complex_tags(text: str) -> bool:
    """Return whether a tag has too many attributes, or unclosed tags overlap too much to find out in linear time.

    Every possible tag start is tried, because only a parser knows which are inside comments or attribute values.
    """
    remaining_chars = 10 * len(text) + 100_000
    for tag in _find_tags(text):
        remaining_chars -= tag.end(1) - tag.start(1)
        if tag["excess"] or remaining_chars < 0:
            return True
    return False
