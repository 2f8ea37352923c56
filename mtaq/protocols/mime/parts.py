"""A message as a tree of MIME parts that keeps every byte, so that one part can change without touching the others."""

from __future__ import annotations

import itertools
import re
import weakref
from collections.abc import Iterator
from typing import Any

from mtaq.protocols.mime.entity import (
    MAX_DEPTH,
    MAX_PARTS,
    Entity,
    find_child_delimiters,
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
        exceeded_limit: Describes the limit that kept this part from being read completely; empty if there is none.
        has_unread_delimiters: Whether the rest of this multipart is in its last child, so nothing can follow that.
    """

    def __init__(self, header: bytes, body: bytes = b"", blank_line: bytes = CRLF) -> None:
        self.header, self.blank_line, self.body = header, blank_line, body
        self.delimiter = self.line_end = self.trailer = b""
        self.children: list[MimePart] = []
        self.is_parsed = True
        self.exceeded_limit = ""
        self.has_unread_delimiters = False
        self._parent: weakref.ref[MimePart] | None = None
        self._entity: tuple[bytes, Entity, str] | None = None

    @property
    def parent(self) -> MimePart | None:
        """The enclosing multipart. The reference is weak, so that freeing a message needs no garbage collection."""
        return None if self._parent is None else self._parent()

    @parent.setter
    def parent(self, part: MimePart | None) -> None:
        self._parent = None if part is None else weakref.ref(part)

    def __getstate__(self) -> dict[str, Any]:  # or a deep copy would refer to the original's parent
        return vars(self) | {"_parent": self.parent}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self.parent = state["_parent"]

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
    return _parse_part(content, 0, len(content), 0, itertools.count(1))


def _parse_part(content: bytes, start: int, end: int, depth: int, part_numbers: Iterator[int]) -> MimePart:
    if next(part_numbers) > MAX_PARTS:
        part = MimePart(b"", content[start:end], b"")
        part.is_parsed, part.exceeded_limit = False, f"more than {MAX_PARTS:,} MIME parts"
        return part
    entity = parse_entity(content, start, end)
    part = MimePart(content[start : entity.header_end], b"", content[entity.header_end : entity.body_start])
    part.exceeded_limit = entity.find_exceeded_limit()
    spans: list[tuple[int, int, int]] = []
    if part.media_type.startswith("multipart/"):
        spans, part.has_unread_delimiters = _find_children(content, entity)
    if spans and depth == MAX_DEPTH:
        spans, part.is_parsed, part.exceeded_limit = [], False, f"MIME parts nested more than {MAX_DEPTH} deep"
    starts = [span[0] for span in spans] + [end]
    part.body = content[entity.body_start : starts[0]]
    for (line_start, child_start, child_end), next_start in zip(spans, starts[1:], strict=True):
        child = _parse_part(content, child_start, child_end, depth + 1, part_numbers)
        line_end = _LINE_END.match(content, child_end, next_start)
        assert line_end is not None
        child.parent, child.delimiter = part, content[line_start:child_start]
        child.line_end, child.trailer = line_end[0], content[line_end.end() : next_start]
        part.children.append(child)
    if part.has_unread_delimiters:
        last_part = part.children[-1] if part.children else part
        last_part.exceeded_limit = f"more than {MAX_PARTS:,} lines that start with one MIME boundary"
    return part


def _find_children(content: bytes, entity: Entity) -> tuple[list[tuple[int, int, int]], bool]:
    """Return the offsets of each child's delimiter line, start and end, and whether there may be more children."""
    delimiters = find_child_delimiters(content, entity)
    line_starts = [start for start, _, is_closing in delimiters.lines if not is_closing]
    spans = iter_part_spans(content, delimiters, entity.end)
    return [(line_start, *span) for line_start, span in zip(line_starts, spans, strict=True)], delimiters.is_truncated
