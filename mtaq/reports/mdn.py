"""Parse message disposition notifications, or read receipts (RFC 8098)."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from mtaq.reports.fields import address_of, first, groups, untyped
from mtaq.reports.original import original_of
from mtaq.reports.parts import Part
from mtaq.reports.report import NotAReport, Report

DISPOSITION = frozenset(("message/disposition-notification", "message/global-disposition-notification"))
"""Media types of the machine-readable part."""

_READERS: dict[str, Any] = {
    "reporting-ua": str.strip,
    "mdn-gateway": untyped,
    "original-recipient": address_of,
    "final-recipient": address_of,
    "original-message-id": str.strip,
}
_DISPOSITION = re.compile(r"([^;/]{1,60})/([^;]{1,60});([^;/]{1,60})(?:/(.{1,200}))?")
_ERRORS = ("failure", "error", "warning")


def read_mdn(disposition: Part, parts: Sequence[Part]) -> Report:
    """Parse the *disposition* part of a message made of *parts*.

    Raises:
        NotAReport: It has neither a disposition nor a recipient.
    """
    group = next(iter(groups(disposition.octets())), {})
    properties: dict[str, Any] = {}
    for name, read in _READERS.items():
        value = first(group, name)
        if value is not None and read(value):
            properties[name] = read(value)
    if "disposition" not in group and "final-recipient" not in properties:
        raise NotAReport("disposition notification has no disposition or recipient")
    properties |= _disposition(first(group, "disposition") or "")
    properties |= {name: group[name] for name in _ERRORS if name in group}
    original = original_of(parts)
    if original is not None:
        properties["original"] = original
    return Report("mdn", properties)


def _disposition(value: str) -> dict[str, Any]:
    """Parse the ``Disposition`` field (RFC 8098 §3.2.6)."""
    match = _DISPOSITION.fullmatch(value)
    if match is None:
        return {"disposition": value} if value else {}
    action, sending, kind, modifiers = match.groups()
    found: dict[str, Any] = {
        "disposition": kind.strip().lower(),
        "action-mode": action.strip().lower(),
        "sending-mode": sending.strip().lower(),
    }
    if modifiers:
        found["modifiers"] = [word.strip().lower() for word in modifiers.split(",") if word.strip()]
    return found
