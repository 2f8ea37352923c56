"""A parsed report, limited in size so that it fits in the message JSON.

Parsers raise ``NotAReport`` for malformed or unsafe input, which is then treated as ordinary mail. A valid but long
report has its recipients, records or policies cut short and is marked ``truncated``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

import orjson

ReportType = Literal["dsn", "mdn", "arf", "dmarc", "tlsrpt"]

#: Maximum size of the ``report`` property.
MAX_REPORT_BYTES = 2**20

#: Maximum characters per value.
MAX_VALUE_CHARS = 2_000


class NotAReport(Exception):
    """The message is not a report, or cannot be parsed safely."""


@dataclass(frozen=True, slots=True)
class Report:
    """A parsed report.

    Attributes:
        type: The report type.
        properties: The remaining keys of the ``report`` object.
        truncatable_path: Keys leading to the list that may be truncated; empty if there is none.
    """

    type: ReportType
    properties: Mapping[str, Any]
    truncatable_path: tuple[str, ...] = ()

    def to_json(self, max_bytes: int = MAX_REPORT_BYTES) -> dict[str, Any]:
        """Return the ``report`` property, truncated to *max_bytes* of JSON."""
        document = {"type": self.type, **self.properties}
        spare_bytes = max_bytes - len(orjson.dumps(document))
        if spare_bytes >= 0:
            return document
        document["truncated"] = True
        spare_bytes -= len(',"truncated":true')
        return (
            self._truncate(document, self.truncatable_path, spare_bytes)
            if self.truncatable_path
            else _build_minimal_report(self.type)
        )

    def _truncate(self, document: dict[str, Any], path: tuple[str, ...], spare_bytes: int) -> dict[str, Any]:
        """Drop items from the end of the list at *path* until the report fits."""
        *parent_keys, last_key = path
        container = document
        for name in parent_keys:
            container[name] = container = dict(container[name])
        items = container[last_key] = list(container[last_key])
        while items and spare_bytes < 0:
            spare_bytes += len(orjson.dumps(items.pop())) + 1
        return document if spare_bytes >= 0 else _build_minimal_report(self.type)


def _build_minimal_report(report_type: ReportType) -> dict[str, Any]:
    return {"type": report_type, "truncated": True}
