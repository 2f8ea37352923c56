# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Detect a consumer script's changes by comparing a message's shape (a compact summary) before and after.

The history records one shape when a message enters the inbox and another when it is read from the outbox. Only the
values of delivery-related properties are stored, since custom properties may be secret.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple
from zlib import crc32

import orjson

from mtaq.model.script_decision import NOTES_PROPERTY, RESERVED_PROPERTIES, read_notes

#: Properties whose values are kept.
_STORED_PROPERTIES: Final = frozenset(
    ("envelope", "pool", "tags", "ips", "priority", "maxdelivertime", "maxattempts", "retries", "delayed", "security",
     "route", "queues", "body", "smtputf8", "requiretls", "keepmime", "inlinecss"),
)  # fmt: skip
#: Properties set by the SMTP server. A checksum shows whether a script changed them.
_CHECKSUMMED_PROPERTIES: Final = frozenset(("connection", "hostname", "received", "dsn", "report", "checks", "spool"))
#: Properties that differ even without a script: per-recipient values, delivery state and parsed content.
_IGNORED_PROPERTIES: Final = frozenset(
    ("message-id", "recipient", "extracted", "size", "results", "seen", "nextattempt", "copy-id", "parent-copy-id")
).union(RESERVED_PROPERTIES)
#: Headers that the SMTP server prepends.
_TRACE_FIELDS: Final = frozenset(
    ("received", "return-path", "date", "from", "message-id", "authentication-results", "received-spf", "x-mq-")
)
_MAX_VALUE_BYTES: Final = 200
_MAX_JSON_CHAR_BYTES: Final = 6
_FIELD_NAME: Final = re.compile(r"\n([!-9;-~]+)[ \t]*:")

#: How much content is scanned for header names.
MAX_PREFIX_BYTES: Final = 8192

Shape = dict[str, Any]
"""``properties`` by name, names of the header ``fields``, ``size_bytes`` of the content, a script's ``notes``."""


class Difference(NamedTuple):
    """One change to a message.

    Attributes:
        name: A property name, a header such as ``header X-Campaign``, or ``content``.
        before: The old value as text; ``None`` if absent or not stored.
        after: The new value, in the same form.
        what: ``set``, ``changed`` or ``removed``.
    """

    name: str
    before: str | None
    after: str | None
    what: str


def build_shape(properties: Mapping[str, Any], size_bytes: int, fields: list[str] | None) -> Shape:
    """Return a compact summary (shape) of a message. *fields* is ``None`` if the header names are unknown."""
    summary = {
        name: _summarize_value(name, value)
        for name, value in properties.items()
        if value is not None and name not in _IGNORED_PROPERTIES
    }
    shape: Shape = {"properties": summary, "size_bytes": size_bytes}
    if fields is not None:
        shape["fields"] = fields
    if NOTES_PROPERTY in properties:
        shape["notes"] = read_notes(properties)
    return shape


def header_prefix(content: bytes) -> bytes:
    """Return a message's headers, including the blank line after them, truncated to ``MAX_PREFIX_BYTES``."""
    end = content.find(b"\r\n\r\n", 0, MAX_PREFIX_BYTES)
    prefix = content[: MAX_PREFIX_BYTES if end < 0 else end + 4]
    end = prefix.find(b"\n\n")
    return prefix if end < 0 else prefix[: end + 2]


def field_names(prefix: bytes) -> list[str] | None:
    """Return the distinct lowercase header names in a result of ``header_prefix``, or ``None`` if it is incomplete."""
    if not prefix or (len(prefix) >= MAX_PREFIX_BYTES and not prefix.endswith((b"\r\n\r\n", b"\n\n"))):
        return None
    return list(dict.fromkeys(_FIELD_NAME.findall("\n" + prefix.lower().decode("latin-1"))))


def _summarize_value(name: str, value: object) -> object:
    if name in _STORED_PROPERTIES:
        if isinstance(value, str) and len(value) * _MAX_JSON_CHAR_BYTES + 2 <= _MAX_VALUE_BYTES:
            return value
        text = orjson.dumps(value, default=str)
        return value if len(text) <= _MAX_VALUE_BYTES else {"crc": crc32(text)}
    return (
        {"crc": crc32(orjson.dumps(value, default=str, option=orjson.OPT_SORT_KEYS))}
        if name in _CHECKSUMMED_PROPERTIES
        else {}
    )


def diff_shapes(before: Shape, after: Shape) -> list[Difference]:
    """Compare two summaries of a message and return the differences, with property changes first."""
    old_properties, new_properties = before["properties"], after["properties"]
    changes = []
    for name in [*new_properties, *(name for name in old_properties if name not in new_properties)]:
        if name not in old_properties:
            changes.append(Difference(name, None, _format_value(new_properties[name]), "set"))
        elif name not in new_properties:
            changes.append(Difference(name, _format_value(old_properties[name]), None, "removed"))
        elif old_properties[name] != new_properties[name]:
            changes.append(
                Difference(name, _format_value(old_properties[name]), _format_value(new_properties[name]), "changed")
            )
    if "fields" in before and "fields" in after:
        old_fields, new_fields = ({*shape["fields"]} - _TRACE_FIELDS for shape in (before, after))
        changes += [Difference(f"header {name}", None, None, "set") for name in sorted(new_fields - old_fields)]
        changes += [Difference(f"header {name}", None, None, "removed") for name in sorted(old_fields - new_fields)]
    if before["size_bytes"] != after["size_bytes"] and after["size_bytes"]:  # 0 for content in the message store
        old_size, new_size = (f"{shape['size_bytes']} bytes" for shape in (before, after))
        changes.append(Difference("content", old_size, new_size, "changed"))
    return changes


def _format_value(value: object) -> str | None:
    """Format a stored value; return ``None`` if only its presence or checksum was stored."""
    if isinstance(value, dict) and (not value or "crc" in value):
        return None
    if isinstance(value, list) and all(isinstance(item, str) for item in value):
        return ", ".join(value)
    return value if isinstance(value, str) else orjson.dumps(value).decode()
