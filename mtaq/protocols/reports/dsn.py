"""Parse delivery status notifications (RFC 3464, RFC 6533).

Common deviations are tolerated: recipient fields in the first group, and comments in actions.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from mtaq.protocols.reports.fields import (
    MAX_GROUPS,
    MAX_GROUPS_BYTES,
    FieldGroup,
    get_first_value,
    parse_groups,
    parse_keyword,
    parse_typed_address,
    strip_type,
)
from mtaq.protocols.reports.original import summarize_original
from mtaq.protocols.reports.parts import ReportPart
from mtaq.protocols.reports.report import NotAReport, Report

STATUS_TYPES = frozenset(("message/delivery-status", "message/global-delivery-status"))
"""Media types of the machine-readable part."""

_MESSAGE_FIELDS = {
    "original-envelope-id": str.strip,
    "reporting-mta": strip_type,
    "dsn-gateway": strip_type,
    "received-from-mta": strip_type,
    "arrival-date": str.strip,
}
_RECIPIENT_FIELDS = {
    "original-recipient": parse_typed_address,
    "final-recipient": parse_typed_address,
    "action": parse_keyword,
    "status": parse_keyword,
    "remote-mta": strip_type,
    "diagnostic-code": str.strip,
    "last-attempt-date": str.strip,
    "will-retry-until": str.strip,
    "final-log-id": str.strip,
}
_RECIPIENT_MARKERS = ("final-recipient", "original-recipient", "action")


def parse_dsn(status_part: ReportPart, parts: Sequence[ReportPart], *, allow_no_recipients: bool = False) -> Report:
    """Parse a DSN. *status_part* is its delivery-status part, and *parts* lists all its MIME parts.

    Raises:
        NotAReport: The DSN names no recipient. If *allow_no_recipients* is true, this is raised only if it has no known
            fields.
    """
    data = status_part.decode_body()
    field_groups = parse_groups(data)
    recipients = [
        _parse_fields(group, _RECIPIENT_FIELDS)
        for group in field_groups
        if any(name in group for name in _RECIPIENT_MARKERS)
    ]
    properties: dict[str, Any] = _parse_fields(field_groups[0], _MESSAGE_FIELDS) if field_groups else {}
    if not recipients and not (allow_no_recipients and properties):
        raise NotAReport("the delivery status report has no recipients")
    properties["recipients"] = recipients
    if len(data) > MAX_GROUPS_BYTES or len(field_groups) == MAX_GROUPS:
        properties["truncated"] = True
    original_summary = summarize_original(parts)
    if original_summary is not None:
        properties["original"] = original_summary
    return Report("dsn", properties, ("recipients",))


def _parse_fields(group: FieldGroup, parsers: dict[str, Any]) -> dict[str, str]:
    values = ((name, get_first_value(group, name), parse) for name, parse in parsers.items())
    parsed_fields = ((name, parse(value)) for name, value, parse in values if value is not None)
    return {name: value for name, value in parsed_fields if value}
