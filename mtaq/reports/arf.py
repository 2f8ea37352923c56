"""Abuse and failure reports in the Abuse Reporting Format (RFC 5965, RFC 6650; authentication failures RFC 6591)."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Any

from mtaq.reports.fields import FieldGroup, parse_groups, strip_type
from mtaq.reports.original import summarize_original
from mtaq.reports.parts import ReportPart
from mtaq.reports.report import NotAReport, Report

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

#: Names with a different meaning in the report JSON.
_RESERVED_NAMES = frozenset(
    (
        "type", "original", "truncated", "recipients", "recognised-by", "modifiers", "failure", "error", "warning",
        "feedback", "tls-report",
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
