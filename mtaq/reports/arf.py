"""Abuse and failure reports in the Abuse Reporting Format (RFC 5965, RFC 6650; authentication failures RFC 6591)."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Any

from mtaq.reports.fields import Group, groups, untyped
from mtaq.reports.original import original_of
from mtaq.reports.parts import Part
from mtaq.reports.report import NotAReport, Report

FEEDBACK = "message/feedback-report"
"""Media type of the machine-readable part."""

#: Repeatable fields (RFC 5965 §3.2, RFC 6590 §3), which are always arrays.
REPEATED = frozenset(
    ("authentication-results", "original-rcpt-to", "redacted-address", "reported-domain", "reported-uri")
)
#: Fields whose angle brackets or capitalization vary between reporters.
_ADDRESSES = frozenset(("original-mail-from", "original-rcpt-to"))
_WORDS = frozenset(("feedback-type", "auth-failure", "delivery-result", "identity-alignment"))

#: Non-standard fields are kept too, up to this total.
_FIELDS_LIMIT = 100
_VALUES_LIMIT = 100

#: Names with a different meaning in the report JSON.
_TAKEN = frozenset(
    (
        "type", "original", "truncated", "recipients", "recognised-by", "modifiers", "failure", "error", "warning",
        "feedback", "tls-report",
    )
)  # fmt: skip


def read_arf(feedback: Part, parts: Sequence[Part]) -> Report:
    """Parse the *feedback* part of a message made of *parts*.

    Raises:
        NotAReport: It has none of the identifying fields.
    """
    found = groups(feedback.octets())
    group: Group = {}
    for one in found:  # some reporters put blank lines between fields
        for name, values in one.items():
            group.setdefault(name, values)
    if not {"feedback-type", "auth-failure", "source-ip", "original-mail-from"} & group.keys():
        raise NotAReport("feedback report has no identifying fields")
    properties = {
        name: _value(name, values) for name, values in islice(group.items(), _FIELDS_LIMIT) if name not in _TAKEN
    }
    original = original_of(parts)
    if original is not None:
        properties["original"] = original
    return Report("arf", properties)


def _value(name: str, values: list[str]) -> Any:
    cleaned = [_cleaned(name, value) for value in values[:_VALUES_LIMIT]]
    return cleaned if name in REPEATED else cleaned[0]


def _cleaned(name: str, value: str) -> str:
    if name in _ADDRESSES:
        return value.removeprefix("<").removesuffix(">").strip()
    if name == "source-ip":
        return value.partition(" ")[0]  # strip a trailing hostname comment
    if name == "reporting-mta":
        return untyped(value) or value
    return value.lower() if name in _WORDS else value
