"""Extract a message's text bodies and attachment metadata, for ``smtp-parse: full`` and ``parse-full``.

Part count, depth and text size are limited, and malformed input gives best-effort results. The output is not sanitized.
All content is decoded, so run large messages in a thread.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from functools import cached_property
from typing import Any

from mtaq.protocols.mime.charsets import decode, find_html_charset, find_message_charset
from mtaq.protocols.mime.entity import (
    MAX_DEPTH,
    MAX_PARTS,
    Entity,
    find_child_delimiters,
    iter_part_spans,
    parse_entity,
    parse_parameters,
)
from mtaq.protocols.mime.tnef import is_tnef, unpack
from mtaq.protocols.mime.transfer import decode_body

#: Maximum total characters of the text bodies, and separately of the HTML bodies.
MAX_TEXT_LENGTH = 262_144
#: More than any charset needs for that many characters.
_MAX_TEXT_BYTES = 8 * MAX_TEXT_LENGTH
_MAX_NAME_LENGTH = 255
_NAME_END_LENGTH = 32
_MAX_HEADER_BYTES = 16_384
_BODY_KINDS = {"text/plain": "text", "text/html": "html"}

BODY_PROPERTIES = ("text", "html", "attachments", "truncated")
"""The properties that ``parse_full`` can return."""


def parse_full(content: bytes) -> dict[str, Any]:
    """Parse the message body and return the fields to add to the ``extracted`` JSON property.

    ``text`` and ``html``, if present, are the decoded and concatenated parts that are not attachments. ``attachments``
    lists all other parts with ``type``, ``size`` and ``sha256``, and optionally ``filename``, ``disposition`` and
    ``cid``. Files inside a TNEF container are listed after the container, and have its name in ``container``.
    ``truncated`` is true if anything was omitted.
    """
    summary = _BodySummary(content)
    for entity, _ in summary.iter_leaves():
        summary.add(entity)
    return summary.to_json()


class PartReader:
    """Finds, classifies and decodes the parts of a message.

    Attributes:
        truncated: Whether anything was omitted.
    """

    def __init__(self, content: bytes) -> None:
        self._content = content
        self.truncated = False

    def iter_leaves(self) -> Iterator[tuple[Entity, int]]:
        """Yield the leaf parts in order, each with the offset of its outermost ``multipart/alternative``, or its own.

        Attached messages count as leaves.
        """
        stack: list[tuple[int, int, int, int | None]] = [(0, len(self._content), 0, None)]
        for _ in range(MAX_PARTS):
            if not stack:
                return
            start, end, depth, group = stack.pop()
            entity = parse_entity(self._content, start, end)
            media_type = entity.media_type
            children: list[tuple[int, int]] = []
            if media_type.startswith("multipart/"):
                delimiters = find_child_delimiters(self._content, entity)
                children = list(iter_part_spans(self._content, delimiters, end))
                self.truncated |= delimiters.is_truncated
            self.truncated |= bool(entity.find_exceeded_limit())
            if group is None and (not children or media_type == "multipart/alternative"):
                group = start
            if not children:
                yield entity, group or 0
            elif depth == MAX_DEPTH:
                self.truncated = True
            else:
                stack += [(*span, depth + 1, group) for span in reversed(children)]
        self.truncated = self.truncated or bool(stack)

    def classify(self, entity: Entity) -> tuple[str | None, str, str]:
        """Return ``text``, ``html`` or ``None`` for an attachment, then the disposition (RFC 2183) and filename."""
        value = self._get_header(entity, b"content-disposition")
        disposition = value.partition(";")[0].strip().lower()
        if disposition not in ("", "inline"):
            disposition = "attachment"
        name = parse_parameters(value).get("filename")
        name = name or parse_parameters(self._get_header(entity, b"content-type")).get("name", "")
        kind = None if disposition == "attachment" or name else _BODY_KINDS.get(entity.media_type)
        return kind, disposition, name

    def decode_text(self, entity: Entity, data: bytes) -> str:
        """Decode the *data* of a text part, guessing the charset if the part declares none."""
        fallback = None
        if not data.isascii():
            fallback = (find_html_charset(data) if entity.media_type == "text/html" else None) or self._message_charset
        return decode(data, parse_parameters(entity.text(b"content-type")).get("charset"), fallback=fallback)

    @cached_property
    def _message_charset(self) -> str | None:
        return find_message_charset(self._content)

    def _get_header(self, entity: Entity, name: bytes) -> str:
        value = next(iter(entity.values(name)), b"")[:_MAX_HEADER_BYTES]
        return decode(value, fallback=None if value.isascii() else self._message_charset)


class _BodySummary(PartReader):
    """Accumulates the text bodies and attachments of a message."""

    def __init__(self, content: bytes) -> None:
        super().__init__(content)
        self._texts: dict[str, list[str]] = {"text": [], "html": []}
        self._attachments: list[dict[str, Any]] = []

    def add(self, entity: Entity) -> None:
        data = decode_body(self._content[entity.body_start : entity.end], entity.encoding)
        kind, disposition, name = self.classify(entity)
        if kind is not None:
            self._add_text(kind, entity, data)
        else:
            self._add_attachment(entity, data, disposition, name)

    def _add_text(self, kind: str, entity: Entity, data: bytes) -> None:
        remaining_chars = MAX_TEXT_LENGTH - sum(map(len, self._texts[kind]))
        if remaining_chars <= 0:
            self.truncated = self.truncated or bool(data)
            return
        if len(data) > _MAX_TEXT_BYTES:  # cut before an ASCII byte or a UTF-8 lead byte, so that UTF-8 stays valid
            end = next((i for i in range(_MAX_TEXT_BYTES - 4, _MAX_TEXT_BYTES) if data[i] >> 6 != 2), _MAX_TEXT_BYTES)
            data, self.truncated = data[:end], True
        text = self.decode_text(entity, data)
        self.truncated = self.truncated or len(text) > remaining_chars
        if text:
            self._texts[kind].append(text[:remaining_chars])

    def _add_attachment(self, entity: Entity, data: bytes, disposition: str, name: str) -> None:
        attachment = self._describe_attachment(name, entity.media_type, data)
        if disposition:
            attachment["disposition"] = disposition
        if cid := entity.text(b"content-id").strip(" \t<>")[:_MAX_NAME_LENGTH]:
            attachment["cid"] = cid
        self._attachments.append(attachment)
        if is_tnef(entity.media_type, data):
            embedded_files, is_complete = unpack(data)
            self.truncated = self.truncated or not is_complete
            container_name = attachment.get("filename", "winmail.dat")
            self._attachments += [
                self._describe_attachment(*embedded_file) | {"container": container_name}
                for embedded_file in embedded_files
            ]

    def to_json(self) -> dict[str, Any]:
        result: dict[str, Any] = {kind: "\n".join(texts) for kind, texts in self._texts.items() if texts}
        result["attachments"] = self._attachments
        if self.truncated:
            result["truncated"] = True
        return result

    def _describe_attachment(self, name: str, media_type: str, data: bytes) -> dict[str, Any]:
        if len(name) > _MAX_NAME_LENGTH:  # filters look at the extension
            name, self.truncated = name[: _MAX_NAME_LENGTH - _NAME_END_LENGTH] + name[-_NAME_END_LENGTH:], True
        attachment: dict[str, Any] = {"filename": name} if name else {}
        return attachment | {
            "type": media_type[:_MAX_NAME_LENGTH],
            "size": len(data),
            "sha256": hashlib.sha256(data).hexdigest(),
        }
