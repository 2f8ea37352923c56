"""Locate MIME parts by byte offset (RFC 2045, RFC 2046), so that one can be edited without touching the others.

Parsing is lenient and never fails. Only ``parse_boundary`` is strict, because parsers that disagree about boundaries
see different messages.
"""

from __future__ import annotations

import heapq
import re
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from mtaq.protocols.mime.charsets import decode
from mtaq.protocols.mime.headers import unfold
from mtaq.protocols.mime.words import decode_header_bytes, decode_words

#: Parts beyond these limits are not parsed.
MAX_DEPTH = 50
MAX_PARTS = 1_000

#: Longer header values are truncated.
_MAX_VALUE_BYTES = 16_384
_MAX_PARAMETERS = 100
_MAX_BOUNDARY_LENGTH = 200  # RFC 2046 §5.1.1 says 70

_EMPTY_LINE = re.compile(rb"\n\r?\n")
# Whitespace and folding before the colon are invalid, but some clients accept them.
_FIELD = re.compile(
    rb"^(content-(?:type|transfer-encoding|disposition|id|md5|length)|lines)(?>(?:[ \t]|\r?\n[ \t])*):"
    rb"([^\n]*+(?:\n[ \t][^\n]*+)*+)(?:\n|\Z)",
    re.MULTILINE | re.IGNORECASE,
)
_REST_OF_DELIMITER = re.compile(rb"(--)?[ \t]*\r?(?:\n|\Z)")
_BOUNDARY_PATTERN = re.compile(
    rb""";\s*boundary\s*=\s*(?:"([^"\\\r\n\x00]{1,%d})"|([A-Za-z0-9'()+_,./:=?-]{1,%d}))\s*(?=;|\Z)"""
    % (_MAX_BOUNDARY_LENGTH, _MAX_BOUNDARY_LENGTH),
    re.IGNORECASE,
)
_PARAMETER_PATTERN = re.compile(r""";\s*([^\s=;*"]++)(\*[0-9]*+\*?)?\s*=\s*("(?:[^"\\]|\\.)*+"?|[^;]*)""", re.DOTALL)
_QUOTED_PAIR = re.compile(r"\\(.)", re.DOTALL)
_PERCENT_ESCAPE_PATTERN = re.compile(rb"%([0-9A-Fa-f]{2})")


class ContentField(NamedTuple):
    """A part's header field: lowercase name, unfolded value, and start and end offsets."""

    name: bytes
    value: bytes
    start: int
    end: int


class Entity(NamedTuple):
    """The byte offsets of a message or MIME part.

    Attributes:
        start: The start of the headers.
        header_end: The end of the headers, at the blank line.
        body_start: The start of the body; equal to *end* if there is none.
        end: The end of the part, excluding the line break before the next delimiter (RFC 2046 §5.1.1).
        fields: The headers that describe the body.
    """

    start: int
    header_end: int
    body_start: int
    end: int
    fields: tuple[ContentField, ...]

    def values(self, name: bytes) -> list[bytes]:
        """Return the distinct values of header *name*, in order."""
        return list(dict.fromkeys(field.value for field in self.fields if field.name == name))

    def text(self, name: bytes) -> str:
        """Return the first value of header *name* as text, or an empty string."""
        return next((decode_header_bytes(value[:_MAX_VALUE_BYTES]) for value in self.values(name)), "")

    @property
    def media_type(self) -> str:
        """The first content type, lowercased and without parameters; ``text/plain`` if missing or invalid."""
        media_type = self.text(b"content-type").partition(";")[0].strip().lower()
        return media_type if "/" in media_type[1:-1] and re.fullmatch(r"[!-~]+", media_type) else "text/plain"

    @property
    def encoding(self) -> str:
        """The first content transfer encoding in lower case; empty when there is none."""
        return self.text(b"content-transfer-encoding").strip(" \t;").lower()

    def find_exceeded_limit(self) -> str:
        """Describe the limit that keeps a header from being read completely; empty if there is none."""
        for name in (b"content-type", b"content-disposition", b"content-transfer-encoding", b"content-id"):
            value = next(iter(self.values(name)), b"")
            if len(value) > _MAX_VALUE_BYTES:
                return f"a {name.decode().title()} header of more than {_MAX_VALUE_BYTES:,} bytes"
            if value.count(b";") > _MAX_PARAMETERS and any(
                islice(_PARAMETER_PATTERN.finditer(self.text(name)), _MAX_PARAMETERS, None)
            ):
                return f"a {name.decode().title()} header with more than {_MAX_PARAMETERS} parameters"
        return ""


class Delimiters(NamedTuple):
    """The boundary delimiters of a multipart body.

    Attributes:
        lines: ``(start, end, is_closing)`` for each delimiter line.
        ambiguous: Offsets of lines that only some clients treat as delimiters.
        is_truncated: Whether the search stopped before the last such line.
    """

    lines: list[tuple[int, int, bool]]
    ambiguous: list[int]
    is_truncated: bool = False


def parse_entity(content: bytes | bytearray, start: int, end: int) -> Entity:
    """Parse the part at ``content[start:end]``."""
    header_end, body_start = _find_header_section(content, start, end)
    fields = tuple(
        ContentField(match[1].lower(), unfold(match[2]), match.start(), match.end())
        for match in _FIELD.finditer(content, start, header_end)
    )
    return Entity(start, header_end, body_start, end, fields)


def _find_header_section(content: bytes | bytearray, start: int, end: int) -> tuple[int, int]:
    for empty_line in (b"\r\n", b"\n"):
        if content.startswith(empty_line, start, end):
            return start, start + len(empty_line)
    match = _EMPTY_LINE.search(content, start, end)
    return (match.start() + 1, match.end()) if match is not None else (end, end)


def parse_boundary(value: bytes) -> bytes | None:
    """Return the boundary of a Content-Type value, or ``None`` if it is missing or ambiguous."""
    match = _BOUNDARY_PATTERN.search(value[:_MAX_VALUE_BYTES])
    if match is None or len(value) > _MAX_VALUE_BYTES:
        return None
    remainder = value[: match.start()] + value[match.end() :]
    is_unique = b"boundary" not in remainder.lower()
    boundary = (match[1] or match[2] or b"").rstrip(b" \t")
    return boundary if boundary and is_unique else None


def find_delimiters(content: bytes | bytearray, boundary: bytes, start: int, end: int) -> Delimiters:
    """Find the delimiter lines of *boundary*. *start* must be at the start of a line.

    The search stops after more than ``MAX_PARTS`` delimiters or ambiguous lines.
    """
    result, dash_boundary = Delimiters([], []), b"--" + boundary
    # Only line starts are searched: a boundary can occur millions of times within lines, at each level of nesting.
    first_line = [start] if content.startswith(dash_boundary, start, end) else []
    other_lines = (_iter_matches_after(content, line_end, dash_boundary, start, end) for line_end in (b"\n", b"\r"))
    next_position = start
    for position in heapq.merge(first_line, *other_lines):
        if len(result.lines) > MAX_PARTS or len(result.ambiguous) > MAX_PARTS:
            return result._replace(is_truncated=True)
        if position < next_position:
            continue
        next_position = position + len(dash_boundary)
        previous_byte = content[position - 1] if position > start else 0x0A
        rest_match = _REST_OF_DELIMITER.match(content, next_position, end)
        if previous_byte == 0x0A and rest_match is not None:
            result.lines.append((position, rest_match.end(), rest_match[1] is not None))
            next_position = rest_match.end()
        else:
            result.ambiguous.append(position)
    return result


def _iter_matches_after(content: bytes | bytearray, byte: bytes, text: bytes, start: int, end: int) -> Iterator[int]:
    """Yield each offset at which *text* follows *byte*."""
    while start := content.find(byte + text, start, end) + 1:
        yield start


def iter_part_spans(content: bytes | bytearray, delimiters: Delimiters, end: int) -> Iterator[tuple[int, int]]:
    """Yield the start and end offsets of each part in a multipart body."""
    for start, stop, is_closing in _iter_spans_after_delimiters(content, delimiters, end):
        if not is_closing:
            yield start, stop


def find_child_delimiters(content: bytes | bytearray, entity: Entity) -> Delimiters:
    """Find the delimiter lines of a multipart entity; there are none if it has no boundary."""
    boundary = parse_parameters(entity.text(b"content-type")).get("boundary", "").rstrip()
    if not boundary:
        return Delimiters([], [])
    return find_delimiters(content, boundary.encode("utf-8", "replace"), entity.body_start, entity.end)


def iter_child_spans(content: bytes | bytearray, entity: Entity) -> Iterator[tuple[int, int]]:
    """Yield the start and end offsets of a multipart entity's children, or nothing if it has no boundary."""
    return iter_part_spans(content, find_child_delimiters(content, entity), entity.end)


def iter_preamble_and_epilogue_spans(
    content: bytes | bytearray, delimiters: Delimiters, entity: Entity
) -> Iterator[tuple[int, int]]:
    """Yield the start and end offsets of a multipart body's preamble and any epilogues."""
    if delimiters.lines:
        yield entity.body_start, trim_line_end(content, entity.body_start, delimiters.lines[0][0])
    else:
        yield entity.body_start, entity.end
    for start, stop, is_closing in _iter_spans_after_delimiters(content, delimiters, entity.end):
        if is_closing:
            yield start, stop


def _iter_spans_after_delimiters(
    content: bytes | bytearray, delimiters: Delimiters, end: int
) -> Iterator[tuple[int, int, bool]]:
    for (_, start, is_closing), next_delimiter in zip(delimiters.lines, [*delimiters.lines[1:], None], strict=False):
        yield start, trim_line_end(content, start, next_delimiter[0]) if next_delimiter else end, is_closing


def trim_line_end(content: bytes | bytearray, start: int, end: int) -> int:
    """Return *end*, moved back over the line ending that precedes it, if any."""
    for line_end in (b"\r\n", b"\n"):
        if content.endswith(line_end, start, end):
            return end - len(line_end)
    return end


def parse_parameters(value: str) -> dict[str, str]:
    """Return a header's parameters, keyed by lowercase name.

    RFC 2231 values are decoded, and so are RFC 2047 encoded-words, which are common in practice.
    """
    plain_parameters: dict[str, str] = {}
    continuations: dict[str, list[tuple[str, str]]] = {}
    for index, match in enumerate(_PARAMETER_PATTERN.finditer(value)):
        if index == _MAX_PARAMETERS:
            break
        name, section, text = match[1].lower(), match[2], match[3].strip()
        if text.startswith('"'):
            text = _QUOTED_PAIR.sub(r"\1", text[1:].removesuffix('"'))
        if section is None:
            plain_parameters.setdefault(name, decode_words(text))
        else:
            continuations.setdefault(name, []).append((section, text))
    return {name: _join_continuations(sections) for name, sections in continuations.items()} | plain_parameters


def _join_continuations(sections: list[tuple[str, str]]) -> str:
    """Join and decode parameter continuations (RFC 2231 §3, §4)."""
    sections.sort(key=lambda piece: float(piece[0].strip("*") or 0))  # int() rejects very long numbers
    charset, data = "", b""
    for index, (section, text) in enumerate(sections):
        if not section.endswith("*"):
            data += text.encode("utf-8", "replace")
            continue
        if index == 0 and text.count("'") >= 2:
            charset, _, text = text.split("'", 2)
        data += _PERCENT_ESCAPE_PATTERN.sub(
            lambda match: bytes.fromhex(match[1].decode()), text.encode("utf-8", "replace")
        )
    return decode(data, charset or "utf-8")
