"""A message as a tree of MIME parts that keeps every byte, so that one part can change without touching the others."""

from __future__ import annotations

import re
from collections.abc import Iterator

from mtaq.protocols.mime.entity import (
    MAX_DEPTH,
    MAX_PARTS,
    Entity,
    find_delimiters,
    iter_part_spans,
    parse_entity,
    parse_parameters,
)
from mtaq.protocols.mime.transfer import decode_body

CRLF = b"\r\n"

_FIELD = re.compile(rb"[^\n]*+(?:\n[ \t][^\n]*+)*+(?:\n|\Z)")
_LINE_END = re.compile(rb"\r?\n|")


class MimePart:
    """A message or MIME part. Its bytes are *header*, *blank_line*, *body* and then its *children*.

    Attributes:
        body: The encoded body, or the preamble of a multipart.
        delimiter: The delimiter line before the part; empty for the root.
        line_end: The line break after the part, which belongs to the next delimiter (RFC 2046 §5.1.1).
        trailer: The closing delimiter and epilogue, if they follow this part.
        is_parsed: False for a part beyond the limits on count and depth, which is only carried along.
    """

    def __init__(self, header: bytes, body: bytes = b"", blank_line: bytes = CRLF) -> None:
        self.header, self.blank_line, self.body = header, blank_line, body
        self.delimiter = self.line_end = self.trailer = b""
        self.children: list[MimePart] = []
        self.parent: MimePart | None = None
        self.is_parsed = True
        self._entity: tuple[bytes, Entity, str] | None = None

    def _parse_header(self) -> tuple[bytes, Entity, str]:
        if self._entity is None or self._entity[0] is not self.header:
            entity = parse_entity(self.header, 0, len(self.header))
            self._entity = self.header, entity, entity.media_type
        return self._entity

    @property
    def entity(self) -> Entity:
        """The parsed header."""
        return self._parse_header()[1]

    @property
    def media_type(self) -> str:
        """See ``Entity.media_type``."""
        return self._parse_header()[2]

    @property
    def parameters(self) -> dict[str, str]:
        """The parameters of the Content-Type header."""
        return parse_parameters(self.entity.text(b"content-type"))

    @property
    def boundary(self) -> bytes:
        """The boundary of a multipart; empty if there is none."""
        return self.parameters.get("boundary", "").rstrip().encode("utf-8", "replace")

    def decode(self) -> bytes:
        """Return the body without its transfer encoding."""
        return decode_body(self.body, self.entity.encoding)

    def walk(self) -> Iterator[MimePart]:
        """Yield this part and its parsed descendants, in order. Attached messages count as leaves."""
        stack = [self]
        while stack:
            part = stack.pop()
            if part.is_parsed:
                yield part
                stack += reversed(part.children)

    def iter_ancestors(self) -> Iterator[MimePart]:
        """Yield the multiparts that contain this part, innermost first."""
        part = self.parent
        while part is not None:
            yield part
            part = part.parent

    def iter_bytes(self) -> Iterator[bytes]:
        """Yield the part's bytes in pieces."""
        yield from (self.header, self.blank_line, self.body)
        for child in self.children:
            yield child.delimiter
            yield from child.iter_bytes()
            yield from (child.line_end, child.trailer)

    def set_field(self, name: bytes, value: bytes | None) -> None:
        """Replace a header field in place, add it, or remove it if *value* is ``None``."""
        fields = split_fields(self.header)
        is_match = [get_field_name(field) == name.lower() for field in fields]
        kept_fields = [field for field, is_old in zip(fields, is_match, strict=True) if not is_old]
        if value is not None:
            kept_fields.insert([*is_match, True].index(True), b"%b: %b\r\n" % (name, value))
        self.header = b"".join(kept_fields)

    def set_body(self, body: bytes) -> None:
        """Replace the encoded body of a leaf, and remove the headers that measured the old one."""
        if not self.blank_line:
            self._end_lines()
        for name in (b"Content-MD5", b"Content-Length", b"Lines"):
            self.set_field(name, None)
        self.blank_line, self.body = self.blank_line or CRLF, body

    def insert(self, index: int, child: MimePart) -> None:
        """Add a part to this multipart, before the child at *index* or at the end."""
        child.parent, child.delimiter, child.line_end, child.trailer = self, b"--%b\r\n" % self.boundary, CRLF, b""
        if self.children and index >= len(self.children):
            last_child = self.children[-1]
            last_child._end_lines()
            child.trailer, last_child.trailer = last_child.trailer, b""
        self.children.insert(index, child)
        child._end_lines()

    def remove(self, child: MimePart) -> None:
        """Remove one of this multipart's children, which must not be the only one."""
        index = self.children.index(child)
        del self.children[index]
        if index:
            self.children[index - 1].trailer += child.trailer
            self.children[index - 1]._end_lines()
        child.parent = None

    def replace(self, child: MimePart, replacement: MimePart) -> None:
        """Put *replacement* in the place of one of this multipart's children."""
        child._end_lines()
        self.children[self.children.index(child)] = replacement
        replacement.delimiter, replacement.line_end = child.delimiter, child.line_end
        replacement.parent, replacement.trailer, child.parent = self, child.trailer, None

    def _end_lines(self) -> None:
        """Supply the line breaks and the closing delimiter that an empty or truncated part lacks."""
        if self.parent is not None:
            self.delimiter += b"" if self.delimiter.endswith(b"\n") else CRLF
            self.line_end = self.line_end or CRLF
            if self is self.parent.children[-1] and not self.trailer:
                self.trailer = b"--%b--\r\n" % self.parent.boundary


def split_fields(header: bytes) -> list[bytes]:
    """Return the raw fields of a header section, including malformed lines, each ending with a line break."""
    return [field if field.endswith(b"\n") else field + CRLF for field in _FIELD.findall(header) if field]


def get_field_name(field: bytes) -> bytes:
    """Return the lowercase name of a raw header field."""
    return field.partition(b":")[0].rstrip().lower()


def parse_parts(content: bytes) -> MimePart:
    """Parse a message. The parts are those that ``PartReader.iter_leaves`` finds."""
    part_count = 0

    def parse(start: int, end: int, depth: int) -> MimePart:
        nonlocal part_count
        part_count += 1
        if part_count > MAX_PARTS:
            part = MimePart(b"", content[start:end], b"")
            part.is_parsed = False
            return part
        entity = parse_entity(content, start, end)
        part = MimePart(content[start : entity.header_end], b"", content[entity.header_end : entity.body_start])
        spans = _find_children(content, entity, part.boundary) if part.media_type.startswith("multipart/") else []
        if not spans or depth == MAX_DEPTH:
            part.body, part.is_parsed = content[entity.body_start : end], not spans
            return part
        part.body = content[entity.body_start : spans[0][0]]
        next_starts = [span[0] for span in spans[1:]] + [end]
        for (line_start, child_start, child_end), next_start in zip(spans, next_starts, strict=True):
            child = parse(child_start, child_end, depth + 1)
            line_end = _LINE_END.match(content, child_end, next_start)
            assert line_end is not None
            child.parent, child.delimiter = part, content[line_start:child_start]
            child.line_end, child.trailer = line_end[0], content[line_end.end() : next_start]
            part.children.append(child)
        return part

    return parse(0, len(content), 0)


def _find_children(content: bytes, entity: Entity, boundary: bytes) -> list[tuple[int, int, int]]:
    """Return the offsets of each child's delimiter line, start and end."""
    if not boundary:
        return []
    delimiters = find_delimiters(content, boundary, entity.body_start, entity.end)
    line_starts = [start for start, _, is_closing in delimiters.lines if not is_closing]
    spans = iter_part_spans(content, delimiters, entity.end)
    return [(line_start, *span) for line_start, span in zip(line_starts, spans, strict=True)]
