"""A message's text, HTML and attachments, as a mail client would show them."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from typing import NamedTuple

from mtaq.protocols.mime import tnef
from mtaq.protocols.mime.describe import PartReader
from mtaq.protocols.mime.markup import Budget, text_of_html
from mtaq.protocols.mime.transfer import decode_body


class Attachment(NamedTuple):
    """A decoded attachment. The filename comes from the sender, and may be empty or contain a path."""

    filename: str
    content_type: str
    content: bytes

    @property
    def media_type(self) -> str:
        """The former name of ``content_type``."""
        return self.content_type

    @property
    def data(self) -> bytes:
        """The former name of ``content``."""
        return self.content


class _BodyPart(NamedTuple):
    text: str
    html: str


class Body:
    """The decoded content of a message. Malformed input gives best-effort results, and nothing is sanitized.

    Attributes:
        attachments: All parts that are not text or HTML bodies, including inline images and attached messages. A
            ``winmail.dat`` is replaced by the files in it, and is listed itself only if it cannot be read completely.
    """

    def __init__(self, content: bytes) -> None:
        self.attachments: list[Attachment] = []
        #: Grouped by their ``multipart/alternative``; any other part has its own group.
        self._alternatives: dict[int, list[_BodyPart]] = {}
        self._tnef_body = _BodyPart("", "")
        self._has_read_tnef = False
        reader = PartReader(content)
        for entity, group in reader.iter_leaves():
            data = decode_body(content[entity.body_start : entity.end], entity.encoding)
            kind, _, filename = reader.classify(entity)
            if kind is not None:
                text = reader.decode_text(entity, data)
                part = _BodyPart(text, "") if kind == "text" else _BodyPart("", text)
                self._alternatives.setdefault(group, []).append(part)
            elif tnef.is_tnef(entity.media_type, data):
                self._add_tnef(Attachment(filename, entity.media_type, data))
            else:
                self.attachments.append(Attachment(filename, entity.media_type, data))

    def _add_tnef(self, container: Attachment) -> None:
        files, has_all_files = tnef.unpack(container.content)
        # Decoding RTF is slow, so only one body is read per message.
        body = None if self._has_read_tnef else tnef.read_body(container.content)
        self._has_read_tnef = True
        if body is not None:
            self._tnef_body = _BodyPart(*body)
        if body is None or not has_all_files or not (files or any(body)):
            self.attachments.append(container)
        self.attachments += [Attachment(*file) for file in files]

    @cached_property
    def text(self) -> str:
        """The plain text, converted from the HTML where there is no plain alternative; empty if there is neither."""
        budget = Budget()
        text = "\n".join(filter(None, (_choose_text(parts, budget) for parts in self._alternatives.values())))
        return text if text.strip() else _choose_text([self._tnef_body], budget)

    @cached_property
    def html(self) -> str:
        """The HTML; empty if there is none."""
        parts = [part.html for parts in self._alternatives.values() for part in parts if part.html]
        return "\n".join(parts) or self._tnef_body.html

    @cached_property
    def reply_text(self) -> str:
        """The text without the quoted original."""
        from mtaq.protocols.mime.quotes import remove_quotes

        return remove_quotes(self.text)


def _choose_text(parts: list[_BodyPart], budget: Budget) -> str:
    text = "\n".join(part.text for part in parts if part.text)
    return text if text.strip() else "\n".join(text_of_html(part.html, budget) for part in parts if part.html)


def iter_attachments(content: bytes) -> Iterator[Attachment]:
    """Yield a message's attachments. Kept for copies of the examples that predate ``message.attachments``."""
    return iter(Body(content).attachments)
