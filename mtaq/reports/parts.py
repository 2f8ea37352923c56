"""Walk the MIME parts of a possible report, decoding them on demand.

Attached messages are not entered, because a forwarded report is ordinary mail. So is a message that exceeds
``MAX_PARTS`` or ``MAX_DEPTH``.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from mtaq.mime.entity import Entity, entity_at, inner_places, parameters
from mtaq.mime.transfer import decoded
from mtaq.reports.report import NotAReport

DEPTH_LIMIT = 30
PARTS_LIMIT = 1_000

#: Encoded bytes read when peeking; enough to get past leading whitespace.
_PEEK_BYTES = 400


class Part(NamedTuple):
    """A leaf MIME part.

    Attributes:
        content: The whole message.
        entity: The part's position in the message.
        media_type: Lowercase.
    """

    content: bytes
    entity: Entity
    media_type: str

    @property
    def filename(self) -> str:
        """The lowercase file name, or an empty string."""
        disposition = parameters(self.entity.text(b"content-disposition"))
        name = disposition.get("filename") or parameters(self.entity.text(b"content-type")).get("name", "")
        return name.strip().lower()

    def octets(self) -> bytes:
        """Return the body with its transfer encoding removed."""
        return decoded(self.content[self.entity.body : self.entity.end], self.entity.encoding)

    def first_octets(self) -> bytes:
        """Return the start of the decoded body."""
        end = min(self.entity.end, self.entity.body + _PEEK_BYTES)
        return decoded(self.content[self.entity.body : end], self.entity.encoding)


def parts(content: bytes) -> Iterator[Part]:
    """Yield the leaf parts of *content* in order.

    Raises:
        NotAReport: The parts are too numerous or too deeply nested.
    """
    waiting = [(0, len(content), 0)]
    for _ in range(PARTS_LIMIT):
        if not waiting:
            return
        start, end, depth = waiting.pop()
        entity = entity_at(content, start, end)
        media_type = entity.media_type
        inner = list(inner_places(content, entity)) if media_type.startswith("multipart/") else []
        if not inner:
            yield Part(content, entity, media_type)
        elif depth == DEPTH_LIMIT:
            raise NotAReport("parts are nested too deep")
        waiting += [(*place, depth + 1) for place in reversed(inner)]
    if waiting:
        raise NotAReport("too many parts")
