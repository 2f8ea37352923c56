"""The ``results-limit`` that each queue has been within, which is the limit that mtaq may enforce on it.

All hosts share these records, so a new host or container trims a queue that is just over its limit, as a busy one
always is. They are rows of the rules table, with a ``kind`` that is not a rule type, and are neither listed nor
exported. The functions block, and may raise ``StateUnavailable``.
"""

from __future__ import annotations

import contextlib
import json

from sqlalchemy import text

from mtaq.rules.database import Database

_KIND = "trim_limits"
_SELECT = "SELECT id, entry FROM mtaq_control WHERE kind = :kind"
_UPSERT = (
    "INSERT INTO mtaq_control VALUES (:kind, :id, :entry, NULL, TRUE)"
    " ON CONFLICT (kind, id) DO UPDATE SET entry = excluded.entry"
)


def read_trim_limits(database_address: str) -> dict[str, int]:
    """Return the recorded limits by queue name."""
    with contextlib.closing(Database(database_address)) as database, database.transaction() as connection:
        rows = connection.execute(text(_SELECT), {"kind": _KIND})
        return {queue: json.loads(entry)["limit"] for queue, entry in rows}


def record_trim_limit(database_address: str, queue: str, limit: int) -> None:
    """Record that *queue* may be trimmed to *limit* entries."""
    with contextlib.closing(Database(database_address)) as database, database.transaction(writes=True) as connection:
        connection.execute(text(_UPSERT), {"kind": _KIND, "id": queue, "entry": json.dumps({"limit": limit})})
