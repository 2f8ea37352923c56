"""Totals from DMARC and TLS aggregate reports, copied from the history into the message index."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any

#: The report kind for each event. If it is empty, the event's own field gives the kind.
EVENTS = {"report.recognised": "", "tls.reported": "ours"}

#: Enough to compare one day with the seven before it.
RETENTION_S = 8 * 86_400
MAX_STORED_ROWS = 200_000


def rows_from_event(record: Mapping[str, Any]) -> list[tuple[object, ...]]:
    """Convert the report counts in a history event to table rows."""
    kind = EVENTS[record["event"]] or str(record.get("report"))
    at = datetime.fromisoformat(record["at"]).timestamp()
    id = str(record.get("message_id") or f"{record['at']} {record.get('domain')}")
    return [
        (id, domain, kind, at, passed, failed, reason) for domain, passed, failed, reason in record.get("counts", ())
    ]


def insert_rows(db: sqlite3.Connection, rows: Iterable[tuple[object, ...]]) -> None:
    """Insert rows, ignoring reports that are already stored."""
    db.executemany("INSERT OR IGNORE INTO report_counts VALUES (?, ?, ?, ?, ?, ?, ?)", rows)


def prune(db: sqlite3.Connection, not_before: float) -> None:
    """Delete old rows, and cap the number of rows, because anyone can send us reports."""
    statement = "SELECT at FROM report_counts ORDER BY at DESC LIMIT 1 OFFSET ?"
    last_row = db.execute(statement, (MAX_STORED_ROWS,)).fetchone()
    db.execute("DELETE FROM report_counts WHERE at < ?", (max(not_before, last_row[0] if last_row else 0.0),))
