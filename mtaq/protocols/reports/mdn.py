"""Parse message disposition notifications, or read receipts (RFC 8098)."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from mtaq.protocols.reports.fields import get_first_value, parse_groups, parse_typed_address, strip_type
from mtaq.protocols.reports.original import summarize_original
from mtaq.protocols.reports.parts import ReportPart
from mtaq.protocols.reports.report import NotAReport, Report

DISPOSITION_TYPES = frozenset(("message/disposition-notification", "message/global-disposition-notification"))
"""Media types of the machine-readable part."""

_FIELD_PARSERS: dict[str, Any] = {
    "reporting-ua": str.strip,
    "mdn-gateway": strip_type,
    "original-recipient": parse_typed_address,
    "final-recipient": parse_typed_address,
    "original-message-id": str.strip,
}
_DISPOSITION_PATTERN = re.compile(r"([^;/]{1,60})/([^;]{1,60});([^;/]{1,60})(?:/(.{1,200}))?")
_ERROR_FIELDS = ("failure", "error", "warning")


def parse_mdn(disposition_part: ReportPart, parts: Sequence[ReportPart]) -> Report:
    """Parse an MDN. *disposition_part* is its machine-readable part, and *parts* lists all its MIME parts.

    Raises:
        NotAReport: It has neither a disposition nor a recipient.
    """
    group = next(iter(parse_groups(disposition_part.decode_body())), {})
    properties: dict[str, Any] = {}
    for name, parse in _FIELD_PARSERS.items():
        value = get_first_value(group, name)
        if value is not None and parse(value):
            properties[name] = parse(value)
    if "disposition" not in group and "final-recipient" not in properties:
        raise NotAReport("disposition notification has no disposition or recipient")
    properties |= _parse_disposition(get_first_value(group, "disposition") or "")
    properties |= {name: group[name] for name in _ERROR_FIELDS if name in group}
    original_summary = summarize_original(parts)
    if original_summary is not None:
        properties["original"] = original_summary
    return Report("mdn", properties)


def _parse_disposition(value: str) -> dict[str, Any]:
    """Parse the ``Disposition`` field (RFC 8098 §3.2.6)."""
    match = _DISPOSITION_PATTERN.fullmatch(value)
    if match is None:
        return {"disposition": value} if value else {}
    action, sending_mode, disposition_type, modifiers = match.groups()
    properties: dict[str, Any] = {
        "disposition": disposition_type.strip().lower(),
        "action-mode": action.strip().lower(),
        "sending-mode": sending_mode.strip().lower(),
    }
    if modifiers:
        properties["modifiers"] = [word.strip().lower() for word in modifiers.split(",") if word.strip()]
    return properties
