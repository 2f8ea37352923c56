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
REPORT_BYTES = 2**20

#: Maximum characters per value.
VALUE_LIMIT = 2_000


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
    long: tuple[str, ...] = ()

    def to_json(self, max_bytes: int = REPORT_BYTES) -> dict[str, Any]:
        """Return the ``report`` property, truncated to *max_bytes* of JSON."""
        whole = {"type": self.type, **self.properties}
        room = max_bytes - len(orjson.dumps(whole))
        if room >= 0:
            return whole
        whole["truncated"] = True
        room -= len(',"truncated":true')
        return self._cut(whole, self.long, room) if self.long else _least(self.type)

    def _cut(self, whole: dict[str, Any], path: tuple[str, ...], room: int) -> dict[str, Any]:
        """Drop items from the end of the list at *path* until the report fits."""
        *outer, last = path
        holder = whole
        for name in outer:
            holder[name] = holder = dict(holder[name])
        items = holder[last] = list(holder[last])
        while items and room < 0:
            room += len(orjson.dumps(items.pop())) + 1
        return whole if room >= 0 else _least(self.type)


def _least(kind: ReportType) -> dict[str, Any]:
    return {"type": kind, "truncated": True}
