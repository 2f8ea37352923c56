"""Extract a message's text bodies and attachment metadata, for ``smtp-parse: full`` and ``parse-full``.

Part count, depth and text size are limited, and malformed input gives best-effort results. The output is not sanitized.
All content is decoded, so run large messages in a thread.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import Any

from mtaq.mime.charsets import decode
from mtaq.mime.entity import MAX_DEPTH, MAX_PARTS, Entity, child_spans, parse_entity, parse_parameters
from mtaq.mime.tnef import is_tnef, unpack
from mtaq.mime.transfer import decode_body

#: Maximum total characters of the text bodies, and separately of the HTML bodies.
MAX_TEXT_LENGTH = 262_144
_MAX_NAME_LENGTH = 255

BODY_PROPERTIES = ("text", "html", "attachments", "truncated")
"""The properties that ``parse_full`` can return."""


def parse_full(content: bytes) -> dict[str, Any]:
    """Return the body properties for ``extracted``.

    ``text`` and ``html``, if present, are the decoded and concatenated parts that are not attachments. ``attachments``
    lists all other parts with ``type``, ``size`` and ``sha256``, and optionally ``filename``, ``disposition`` and
    ``cid``. Files inside a TNEF container follow it, with its name in ``container``. ``truncated`` is true if anything
    was omitted.
    """
    summary = _BodySummary()
    for entity in _iter_leaves(content, summary):
        summary.add(content, entity)
    return summary.to_json()


def _iter_leaves(content: bytes, summary: _BodySummary) -> Iterator[Entity]:
    """Yield the leaf parts in order. Attached messages count as leaves."""
    stack = [(0, len(content), 0)]
    for _ in range(MAX_PARTS):
        if not stack:
            return
        start, end, depth = stack.pop()
        entity = parse_entity(content, start, end)
        children = list(child_spans(content, entity)) if entity.media_type.startswith("multipart/") else []
        if not children:
            yield entity
        elif depth == MAX_DEPTH:
            summary.truncated = True
        else:
            stack += [(*span, depth + 1) for span in reversed(children)]
    summary.truncated = summary.truncated or bool(stack)


class _BodySummary:
    """Accumulates the text bodies and attachments of a message."""

    def __init__(self) -> None:
        self.truncated = False
        self._texts: dict[str, list[str]] = {"text": [], "html": []}
        self._attachments: list[dict[str, Any]] = []

    def add(self, content: bytes, entity: Entity) -> None:
        data = decode_body(content[entity.body_start : entity.end], entity.encoding)
        kind = {"text/plain": "text", "text/html": "html"}.get(entity.media_type)
        disposition, name = _disposition(entity)
        if kind and disposition != "attachment" and not name:
            charset = parse_parameters(entity.text(b"content-type")).get("charset")
            self._add_text(kind, decode(data, charset))
        else:
            self._add_attachment(entity, data, disposition, name)

    def _add_text(self, kind: str, text: str) -> None:
        remaining = MAX_TEXT_LENGTH - sum(map(len, self._texts[kind]))
        self.truncated = self.truncated or len(text) > remaining
        if text and remaining > 0:
            self._texts[kind].append(text[:remaining])

    def _add_attachment(self, entity: Entity, data: bytes, disposition: str, name: str) -> None:
        attachment = _describe_attachment(name, entity.media_type, data)
        if disposition:
            attachment["disposition"] = disposition
        if cid := entity.text(b"content-id").strip(" \t<>")[:_MAX_NAME_LENGTH]:
            attachment["cid"] = cid
        self._attachments.append(attachment)
        if is_tnef(entity.media_type, data):
            embedded, complete = unpack(data)
            self.truncated = self.truncated or not complete
            container = name or "winmail.dat"
            self._attachments += [_describe_attachment(*inner) | {"container": container} for inner in embedded]

    def to_json(self) -> dict[str, Any]:
        result: dict[str, Any] = {kind: "\n".join(texts) for kind, texts in self._texts.items() if texts}
        result["attachments"] = self._attachments
        if self.truncated:
            result["truncated"] = True
        return result


def _disposition(entity: Entity) -> tuple[str, str]:
    """Return the disposition (RFC 2183) and filename, each empty if absent."""
    value = entity.text(b"content-disposition")
    disposition = value.partition(";")[0].strip().lower()
    name = parse_parameters(value).get("filename") or parse_parameters(entity.text(b"content-type")).get("name", "")
    return (disposition if disposition in ("attachment", "inline") else "attachment" if disposition else ""), name


def _describe_attachment(name: str, media_type: str, data: bytes) -> dict[str, Any]:
    attachment: dict[str, Any] = {"filename": name[:_MAX_NAME_LENGTH]} if name else {}
    return attachment | {
        "type": media_type,
        "size": len(data),
        "sha256": hashlib.sha256(data).hexdigest(),
    }
