# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""What did the operator's script change? A message's shape before it and after it, and the difference in words.

Reception keeps the shape of what it puts into the inbox, delivery that of what it finds in the outbox; both are made
where the history is written. Values are kept of properties that say how a message is sent, and of nothing else: what a
script adds of its own may be secret.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple
from zlib import crc32

import orjson

#: Properties whose values are kept.
_SHOWN: Final = frozenset(
    ("envelope", "pool", "tags", "ips", "priority", "maxdelivertime", "maxattempts", "retries", "delayed", "security",
     "queues", "body", "smtputf8", "requiretls", "keepmime", "inlinecss"),
)  # fmt: skip
#: Reception writes them: a fingerprint says whether a script changed them.
_COMPARED: Final = frozenset(("connection", "hostname", "received", "dsn", "report", "checks", "spool"))
#: What differs without a script: each recipient's own, what delivery adds, and what is described of the content.
_IGNORED: Final = frozenset(("message-id", "recipient", "extracted", "size", "results", "seen", "nextattempt"))
#: Fields that reception puts above a message.
_TRACE_FIELDS: Final = frozenset(
    ("received", "return-path", "date", "message-id", "authentication-results", "received-spf", "x-mq-")
)
_LONGEST: Final = 200
_FIELD_NAME: Final = re.compile(r"\n([!-9;-~]+)[ \t]*:")

#: How much of a content is looked at for its fields.
TOP_BYTES: Final = 8192

Shape = dict[str, Any]
"""``properties`` by name, names of the header ``fields``, ``size_bytes`` of the content."""


class Difference(NamedTuple):
    """One thing that differs.

    Attributes:
        name: A property; ``header X-Campaign`` or ``content``.
        before: Its value as text; ``None`` when there was none, or it is not kept.
        after: Likewise.
        what: ``set``, ``changed`` or ``removed``.
    """

    name: str
    before: str | None
    after: str | None
    what: str


def shape_of(properties: Mapping[str, Any], size_bytes: int, fields: list[str] | None) -> Shape:
    """Return the shape of a message; *fields* are ``None`` when nobody knows them."""
    found = {
        name: _kept(name, value) for name, value in properties.items() if value is not None and name not in _IGNORED
    }
    shape: Shape = {"properties": found, "size_bytes": size_bytes}
    if fields is not None:
        shape["fields"] = fields
    return shape


def top_of(content: bytes) -> bytes:
    """Return the header section of *content* with its empty line, ``TOP_BYTES`` at most."""
    end = content.find(b"\r\n\r\n", 0, TOP_BYTES)
    top = content[: TOP_BYTES if end < 0 else end + 4]
    end = top.find(b"\n\n")
    return top if end < 0 else top[: end + 2]


def field_names(top: bytes) -> list[str] | None:
    """Return the names of the header fields in lower case, each once; ``None`` when *top* has not all of them."""
    section = top_of(top)
    if not top or (len(top) >= TOP_BYTES and not section.endswith((b"\r\n\r\n", b"\n\n"))):
        return None
    return list(dict.fromkeys(_FIELD_NAME.findall("\n" + section.lower().decode("latin-1"))))


def _kept(name: str, value: object) -> object:
    if name in _SHOWN:
        text = orjson.dumps(value, default=str)
        return value if len(text) <= _LONGEST else {"crc": crc32(text)}
    return {"crc": crc32(orjson.dumps(value, default=str, option=orjson.OPT_SORT_KEYS))} if name in _COMPARED else {}


def differences(before: Shape, after: Shape) -> list[Difference]:
    """Return what differs between two shapes, properties first."""
    old, new = before["properties"], after["properties"]
    found = []
    for name in [*new, *(name for name in old if name not in new)]:
        if name not in old:
            found.append(Difference(name, None, _text(new[name]), "set"))
        elif name not in new:
            found.append(Difference(name, _text(old[name]), None, "removed"))
        elif old[name] != new[name]:
            found.append(Difference(name, _text(old[name]), _text(new[name]), "changed"))
    if "fields" in before and "fields" in after:
        had, has = ({*shape["fields"]} - _TRACE_FIELDS for shape in (before, after))
        found += [Difference(f"header {name}", None, None, "set") for name in sorted(has - had)]
        found += [Difference(f"header {name}", None, None, "removed") for name in sorted(had - has)]
    if before["size_bytes"] != after["size_bytes"] and after["size_bytes"]:  # 0 when only the message store knows it
        was, is_now = (f"{shape['size_bytes']} bytes" for shape in (before, after))
        found.append(Difference("content", was, is_now, "changed"))
    return found


def _text(value: object) -> str | None:
    """Return a value that was kept as text."""
    if isinstance(value, dict) and (not value or "crc" in value):
        return None
    if isinstance(value, list) and all(isinstance(item, str) for item in value):
        return ", ".join(value)
    return value if isinstance(value, str) else orjson.dumps(value).decode()
