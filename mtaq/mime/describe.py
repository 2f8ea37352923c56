"""Extract a message's text bodies and attachment metadata, for ``smtp-parse: full`` and ``parse-full``.

Part count, depth and text size are limited, and malformed input gives best-effort results. The output is not sanitized.
All content is decoded, so run large messages in a thread.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from functools import cached_property
from typing import Any, NamedTuple

from mtaq.mime.charsets import decode, find_html_charset, find_message_charset
from mtaq.mime.entity import MAX_DEPTH, MAX_PARTS, Entity, iter_child_spans, parse_entity, parse_parameters
from mtaq.mime.tnef import is_tnef, unpack
from mtaq.mime.transfer import decode_body

#: Maximum total characters of the text bodies, and separately of the HTML bodies.
MAX_TEXT_LENGTH = 262_144
#: More than any charset needs for that many characters.
_MAX_TEXT_BYTES = 8 * MAX_TEXT_LENGTH
_MAX_NAME_LENGTH = 255
_MAX_HEADER_BYTES = 16_384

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
    for entity in _iter_leaves(content, summary):
        summary.add(entity)
    return summary.to_json()


class Attachment(NamedTuple):
    """A decoded attachment. The filename comes from the sender, and may be empty or contain a path."""

    filename: str
    media_type: str
    data: bytes


def iter_attachments(content: bytes) -> Iterator[Attachment]:
    """Yield the attachments that ``parse_full`` lists, with their data."""
    summary = _BodySummary(content)
    for entity in _iter_leaves(content, summary):
        disposition, name = summary.disposition(entity)
        if _classify_text_part(entity, disposition, name) is None:
            data = decode_body(content[entity.body_start : entity.end], entity.encoding)
            yield Attachment(name[:_MAX_NAME_LENGTH], entity.media_type, data)
            if is_tnef(entity.media_type, data):
                yield from (Attachment(*embedded_file) for embedded_file in unpack(data)[0])


def _classify_text_part(entity: Entity, disposition: str, name: str) -> str | None:
    """Return ``text`` or ``html`` for a body part, and ``None`` for an attachment."""
    if disposition == "attachment" or name:
        return None
    return {"text/plain": "text", "text/html": "html"}.get(entity.media_type)


def _iter_leaves(content: bytes, summary: _BodySummary) -> Iterator[Entity]:
    """Yield the leaf parts in order. Attached messages count as leaves."""
    stack = [(0, len(content), 0)]
    for _ in range(MAX_PARTS):
        if not stack:
            return
        start, end, depth = stack.pop()
        entity = parse_entity(content, start, end)
        children = list(iter_child_spans(content, entity)) if entity.media_type.startswith("multipart/") else []
        if not children:
            yield entity
        elif depth == MAX_DEPTH:
            summary.truncated = True
        else:
            stack += [(*span, depth + 1) for span in reversed(children)]
    summary.truncated = summary.truncated or bool(stack)


class _BodySummary:
    """Accumulates the text bodies and attachments of a message."""

    def __init__(self, content: bytes) -> None:
        self._content = content
        self.truncated = False
        self._texts: dict[str, list[str]] = {"text": [], "html": []}
        self._attachments: list[dict[str, Any]] = []

    @cached_property
    def _message_charset(self) -> str | None:
        return find_message_charset(self._content)

    def add(self, entity: Entity) -> None:
        data = decode_body(self._content[entity.body_start : entity.end], entity.encoding)
        disposition, name = self.disposition(entity)
        if kind := _classify_text_part(entity, disposition, name):
            self._add_text(kind, data, parse_parameters(entity.text(b"content-type")).get("charset"))
        else:
            self._add_attachment(entity, data, disposition, name)

    def disposition(self, entity: Entity) -> tuple[str, str]:
        """Return the disposition (RFC 2183) and filename, each empty if absent."""
        value = self._get_header(entity, b"content-disposition")
        disposition = value.partition(";")[0].strip().lower()
        name = parse_parameters(value).get("filename")
        name = name or parse_parameters(self._get_header(entity, b"content-type")).get("name", "")
        return (disposition if disposition in ("attachment", "inline") else "attachment" if disposition else ""), name

    def _get_header(self, entity: Entity, name: bytes) -> str:
        value = next(iter(entity.values(name)), b"")[:_MAX_HEADER_BYTES]
        return decode(value, fallback=None if value.isascii() else self._message_charset)

    def _add_text(self, kind: str, data: bytes, charset: str | None) -> None:
        remaining_chars = MAX_TEXT_LENGTH - sum(map(len, self._texts[kind]))
        if remaining_chars <= 0:
            self.truncated = self.truncated or bool(data)
            return
        if len(data) > _MAX_TEXT_BYTES:  # cut before an ASCII byte or a UTF-8 lead byte, so that UTF-8 stays valid
            end = next((i for i in range(_MAX_TEXT_BYTES - 4, _MAX_TEXT_BYTES) if data[i] >> 6 != 2), _MAX_TEXT_BYTES)
            data, self.truncated = data[:end], True
        fallback_charset = None
        if not data.isascii():
            fallback_charset = (find_html_charset(data) if kind == "html" else None) or self._message_charset
        text = decode(data, charset, fallback=fallback_charset)
        self.truncated = self.truncated or len(text) > remaining_chars
        if text:
            self._texts[kind].append(text[:remaining_chars])

    def _add_attachment(self, entity: Entity, data: bytes, disposition: str, name: str) -> None:
        attachment = _describe_attachment(name, entity.media_type, data)
        if disposition:
            attachment["disposition"] = disposition
        if cid := entity.text(b"content-id").strip(" \t<>")[:_MAX_NAME_LENGTH]:
            attachment["cid"] = cid
        self._attachments.append(attachment)
        if is_tnef(entity.media_type, data):
            embedded_files, is_complete = unpack(data)
            self.truncated = self.truncated or not is_complete
            container_name = name or "winmail.dat"
            self._attachments += [
                _describe_attachment(*embedded_file) | {"container": container_name} for embedded_file in embedded_files
            ]

    def to_json(self) -> dict[str, Any]:
        result: dict[str, Any] = {kind: "\n".join(texts) for kind, texts in self._texts.items() if texts}
        result["attachments"] = self._attachments
        if self.truncated:
            result["truncated"] = True
        return result


def _describe_attachment(name: str, media_type: str, data: bytes) -> dict[str, Any]:
    attachment: dict[str, Any] = {"filename": name[:_MAX_NAME_LENGTH]} if name else {}
    return attachment | {
        "type": media_type,
        "size": len(data),
        "sha256": hashlib.sha256(data).hexdigest(),
    }
