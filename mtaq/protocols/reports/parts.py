"""Walk the MIME parts of a possible report, decoding them on demand.

The walk does not descend into attached messages, because a forwarded report is ordinary mail. A message that exceeds
``MAX_PARTS`` or ``MAX_DEPTH`` is also treated as ordinary mail.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from mtaq.protocols.mime.entity import Entity, iter_child_spans, parse_entity, parse_parameters
from mtaq.protocols.mime.transfer import decode_body
from mtaq.protocols.reports.report import NotAReport

MAX_DEPTH = 30
MAX_PARTS = 1_000

#: Encoded bytes read when peeking; enough to get past leading whitespace.
_PEEK_BYTES = 400


class ReportPart(NamedTuple):
    """A leaf MIME part.

    Attributes:
        content: The whole message.
        entity: The part's position in the message.
        media_type: The part's media type, in lowercase.
    """

    content: bytes
    entity: Entity
    media_type: str

    @property
    def filename(self) -> str:
        """The lowercase file name, or an empty string."""
        disposition = parse_parameters(self.entity.text(b"content-disposition"))
        name = disposition.get("filename") or parse_parameters(self.entity.text(b"content-type")).get("name", "")
        return name.strip().lower()

    def decode_body(self) -> bytes:
        """Return the body with its transfer encoding removed."""
        return decode_body(self.content[self.entity.body_start : self.entity.end], self.entity.encoding)

    def peek_body(self) -> bytes:
        """Return the start of the decoded body."""
        end = min(self.entity.end, self.entity.body_start + _PEEK_BYTES)
        return decode_body(self.content[self.entity.body_start : end], self.entity.encoding)


def walk_parts(content: bytes) -> Iterator[ReportPart]:
    """Yield the leaf parts of *content* in order.

    Raises:
        NotAReport: The parts are too numerous or too deeply nested.
    """
    stack = [(0, len(content), 0)]
    for _ in range(MAX_PARTS):
        if not stack:
            return
        start, end, depth = stack.pop()
        entity = parse_entity(content, start, end)
        media_type = entity.media_type
        children = list(iter_child_spans(content, entity)) if media_type.startswith("multipart/") else []
        if not children:
            yield ReportPart(content, entity, media_type)
        elif depth == MAX_DEPTH:
            raise NotAReport("parts are nested too deeply")
        stack += [(*span, depth + 1) for span in reversed(children)]
    if stack:
        raise NotAReport("the report has too many parts")
