"""Find and remove ``x-mq-*`` headers; ``receive.properties`` interprets them.

Every top-level header line that starts with ``x-mq-`` (ignoring case) is removed with its continuation lines, even if
malformed, so that no other parser can find one. Everything else is unchanged. A message without such headers costs a
single search.
"""

from __future__ import annotations

import re
from itertools import islice
from typing import NamedTuple

from mtaq.protocols.mime.headers import header_end, unfold

PREFIX = "x-mq-"

_starts_with_prefix = re.compile(rb"[xX]-[mM][qQ]-").match
#: Finds the end of the headers or the first x-mq header. The leading literal makes the search fast.
_find_header_end_or_mq_field = re.compile(rb"\n(?:(\r?\n)|[xX]-[mM][qQ]-)").search
_MQ_FIELD_PATTERN = re.compile(rb"^[xX]-[mM][qQ]-[^\n]*+(?:\n[ \t][^\n]*+)*+(?:\n|\Z)", re.MULTILINE)
_split_field = re.compile(rb"([!-9;-~]++)[ \t]*+:(.*)\Z", re.DOTALL).match


class MqField(NamedTuple):
    """One ``x-mq-*`` header.

    Attributes:
        name: The lowercase name without the prefix; ``None`` if the line is malformed (RFC 5322 §2.2).
        value: The raw value, unfolded and stripped.
    """

    name: str | None
    value: bytes


def has_mq_fields(content: bytes) -> bool:
    """Return whether *content* has any ``x-mq-*`` header."""
    if _starts_with_prefix(content):
        return True
    if content.startswith((b"\r\n", b"\n")):
        return False
    match = _find_header_end_or_mq_field(content)
    return match is not None and match[1] is None


def split_mq_fields(content: bytes, max_fields: int | None = None) -> tuple[bytes, list[bytes]]:
    """Remove up to *max_fields* ``x-mq-*`` headers; return the content and the raw headers, in order.

    The same content object is returned if there are none. The headers are left for ``parse_mq_field``, so that callers
    can apply limits first.
    """
    if not has_mq_fields(content):
        return content, []
    kept_chunks: list[bytes | memoryview] = []
    removed_fields: list[bytes] = []
    view, position = memoryview(content), 0
    for match in islice(_MQ_FIELD_PATTERN.finditer(content, 0, header_end(content)), max_fields):
        kept_chunks.append(view[position : match.start()])
        removed_fields.append(match[0])
        position = match.end()
    kept_chunks.append(view[position:])
    return b"".join(kept_chunks), removed_fields


def strip_mq_fields(content: bytes) -> bytes:
    """Remove all ``x-mq-*`` headers. Returns the same object if there are none."""
    if not has_mq_fields(content):
        return content
    end = header_end(content)
    return b"".join((_MQ_FIELD_PATTERN.sub(b"", content[:end]), memoryview(content)[end:]))


def parse_mq_field(lines: bytes) -> MqField:
    """Parse one raw ``x-mq-*`` header, including its continuation lines."""
    match = _split_field(lines)
    if match is None:
        return MqField(None, b"")
    return MqField(match[1].decode("ascii").lower().removeprefix(PREFIX), unfold(match[2]))
