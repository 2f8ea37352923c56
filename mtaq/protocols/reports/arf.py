"""Abuse and failure reports in the Abuse Reporting Format (RFC 5965, RFC 6650; authentication failures RFC 6591)."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Any

from mtaq.protocols.reports.fields import FieldGroup, get_first_value, parse_group, parse_groups, strip_type
from mtaq.protocols.reports.original import summarize_original
from mtaq.protocols.reports.parts import ReportPart
from mtaq.protocols.reports.report import NotAReport, Report

FEEDBACK_TYPE = "message/feedback-report"
"""Media type of the machine-readable part."""

#: Repeatable fields (RFC 5965 §3.2, RFC 6590 §3), which are always arrays.
REPEATABLE_FIELDS = frozenset(
    ("authentication-results", "original-rcpt-to", "redacted-address", "reported-domain", "reported-uri")
)
#: Fields whose angle brackets or capitalization vary between reporters.
_ADDRESS_FIELDS = frozenset(("original-mail-from", "original-rcpt-to"))
_KEYWORD_FIELDS = frozenset(("feedback-type", "auth-failure", "delivery-result", "identity-alignment"))

#: Non-standard fields are kept too, up to this total.
_MAX_FIELDS = 100
_MAX_VALUES = 100
_MAX_HEADER_BYTES = 65_536

#: Names with a different meaning in the report JSON.
_RESERVED_NAMES = frozenset(
    (
        "type", "original", "truncated", "recipients", "recognised-by", "modifiers", "failure", "error", "warning",
        "feedback", "tls-report", "linked",
    )
)  # fmt: skip


def parse_arf(feedback_part: ReportPart, parts: Sequence[ReportPart]) -> Report:
    """Parse an ARF report. *feedback_part* is its machine-readable part, and *parts* lists all its MIME parts.

    Raises:
        NotAReport: It has none of the identifying fields.
    """
    field_groups = parse_groups(feedback_part.decode_body())
    merged_fields: FieldGroup = {}
    for field_group in field_groups:  # some reporters put blank lines between fields
        for name, values in field_group.items():
            merged_fields.setdefault(name, values)
    if not {"feedback-type", "auth-failure", "source-ip", "original-mail-from"} & merged_fields.keys():
        raise NotAReport("feedback report has no identifying fields")
    properties = {
        name: _parse_field_value(name, values)
        for name, values in islice(merged_fields.items(), _MAX_FIELDS)
        if name not in _RESERVED_NAMES
    }
    original_summary = summarize_original(parts)
    if original_summary is not None:
        properties["original"] = original_summary
    return Report("arf", properties)


def may_be_microsoft_complaint(header: bytes) -> bool:
    """Return whether a lowercase header section is that of a report from Microsoft's junk mail reporting program."""
    return b"staff@hotmail.com" in header or b"complaint about message from" in header


def parse_microsoft_complaint(parts: Sequence[ReportPart]) -> Report:
    """Parse Microsoft's older complaint format: the message as an attachment, with one added header.

    Raises:
        NotAReport: There is no such attachment.
    """
    for part in [part for part in parts if part.media_type == "message/rfc822"][:1]:
        fields = parse_group(part.decode_body()[:_MAX_HEADER_BYTES].lstrip(b"\r\n"))
        if (recipient := get_first_value(fields, "x-hmxmroriginalrecipient")) is not None:
            properties: dict[str, Any] = {"feedback-type": "abuse", "original-rcpt-to": [recipient.strip("<>")]}
            return Report("arf", properties | {"original": summarize_original(parts) or {}})
    raise NotAReport("no attached message names its recipient")


def _parse_field_value(name: str, values: list[str]) -> Any:
    normalized_values = [_normalize_value(name, value) for value in values[:_MAX_VALUES]]
    return normalized_values if name in REPEATABLE_FIELDS else normalized_values[0]


def _normalize_value(name: str, value: str) -> str:
    if name in _ADDRESS_FIELDS:
        return value.removeprefix("<").removesuffix(">").strip()
    if name == "source-ip":
        return value.partition(" ")[0]  # strip a trailing hostname comment
    if name == "reporting-mta":
        return strip_type(value) or value
    return value.lower() if name in _KEYWORD_FIELDS else value
