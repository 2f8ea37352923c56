"""Deletes the expired rows of a shared table. Any number of processes may do so at once."""

from __future__ import annotations

import asyncio
import contextlib

from mtaq.storage.postgresql.database import DatabaseUnavailable, SharedDatabase

INTERVAL_S = 60.0
#: Rows per statement, which keeps each one short.
BATCH_SIZE = 5000


async def keep_deleting_expired(database: SharedDatabase, table: str, condition: str = "expires_at <= now()") -> None:
    """Delete the rows of *table* that match the SQL *condition*, and repeat periodically until cancelled."""
    # The table and condition are constants of the callers, never user input.
    select_expired_sql = f"SELECT ctid FROM {table} WHERE {condition} LIMIT {BATCH_SIZE} FOR UPDATE SKIP LOCKED"  # noqa: S608
    delete_sql = f"DELETE FROM {table} WHERE ctid = ANY(ARRAY({select_expired_sql})) RETURNING 1"  # noqa: S608
    while True:
        with contextlib.suppress(DatabaseUnavailable):
            if len(await database.query(delete_sql)) == BATCH_SIZE:
                continue
        await asyncio.sleep(INTERVAL_S)
