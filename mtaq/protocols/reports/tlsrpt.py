"""Parse SMTP TLS reports (RFC 8460).

The JSON is passed through, apart from truncation. Its size is limited because parsed JSON can take thirty times as much
memory.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import orjson

from mtaq.protocols.reports.report import NotAReport, Report

MAX_DOCUMENT_BYTES = 2 * 1024 * 1024
MAX_DEPTH = 30
#: Maximum failure details kept per policy.
MAX_FAILURES = 1_000

_IDENTIFYING_KEYS = ("organization-name", "report-id", "date-range", "contact-info")


def parse_tlsrpt(chunks: Iterable[bytes]) -> Report:
    """Parse a TLS report from chunks of JSON.

    Raises:
        NotAReport: The document is too large, too deeply nested, malformed, or not a report.
    """
    document = _parse_json(_join_chunks(chunks))
    policies = document.get("policies")
    if not isinstance(policies, list) or not any(name in document for name in _IDENTIFYING_KEYS):
        raise NotAReport("not a TLS report")
    properties: dict[str, Any] = {"tls-report": document}
    for policy in policies:
        failures = policy.get("failure-details") if isinstance(policy, dict) else None
        if isinstance(failures, list) and len(failures) > MAX_FAILURES:
            del failures[MAX_FAILURES:]
            properties["truncated"] = True
    return Report("tlsrpt", properties, ("tls-report", "policies"))


def _join_chunks(chunks: Iterable[bytes]) -> bytes:
    data = bytearray()
    for chunk in chunks:
        data += chunk
        if len(data) > MAX_DOCUMENT_BYTES:
            raise NotAReport("JSON document too large")
    return bytes(data)


def _parse_json(data: bytes) -> dict[str, Any]:
    try:
        document = orjson.loads(data.decode("utf-8-sig"))
    except ValueError as error:  # includes JSONDecodeError and UnicodeDecodeError
        raise NotAReport(f"not JSON: {error}") from error
    if not isinstance(document, dict) or _is_too_deep(document):
        raise NotAReport("not a JSON object, or nested too deeply")
    return document


def _is_too_deep(document: Any) -> bool:
    values_at_depth = [document]
    for _ in range(MAX_DEPTH):
        values_at_depth = [
            child
            for value in values_at_depth
            for child in (value.values() if isinstance(value, dict) else value)
            if isinstance(child, dict | list)
        ]
        if not values_at_depth:
            return False
    return True
