"""Identify the original message from the copy attached to a report."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from mtaq.protocols.mime.words import decode_words
from mtaq.protocols.reports.fields import FieldGroup, get_first_value, parse_group
from mtaq.protocols.reports.parts import ReportPart

RETURNED_TYPES = frozenset(
    (
        "message/rfc822", "text/rfc822-headers", "message/rfc822-headers",
        "message/global", "message/global-headers",
    )
)  # fmt: skip
"""Media types of a returned message or its headers (RFC 6522 §3, §4; RFC 6533 §4)."""

#: Only this much of a returned message is parsed for headers.
_MAX_HEADER_BYTES = 262_144

#: The transaction ID in our ``Received`` header: the ``message-id`` without its recipient number.
_MTAQ_ID = re.compile(r"\bid ([A-Za-z0-9-]{1,31}\.[0-9a-v]{26})\b")


def summarize_original(parts: Sequence[ReportPart]) -> dict[str, Any] | None:
    """Summarize the first returned message in *parts*, or return ``None`` if there is none."""
    for part in parts:
        if part.media_type in RETURNED_TYPES:
            return _summarize_headers(parse_group(part.decode_body()[:_MAX_HEADER_BYTES].lstrip(b"\r\n"))) or None
    return None


def _summarize_headers(header: FieldGroup) -> dict[str, Any]:
    """Return the identifying headers and the mtaq ID, where present."""
    summary: dict[str, Any] = {}
    for name in ("message-id", "from", "to", "subject", "date"):
        value = get_first_value(header, name)
        if value is not None:
            summary[name] = decode_words(value)
    matches = (_MTAQ_ID.search(value) for value in header.get("received", ()))
    mtaq_id = next((match[1] for match in matches if match), None)
    if mtaq_id is not None:
        summary["mtaq-id"] = mtaq_id
    return summary
