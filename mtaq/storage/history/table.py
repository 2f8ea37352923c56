"""The PostgreSQL table through which hosts exchange their message history, in compressed batches.

Every insert first updates the single row of ``mtaq_history_head``. Its lock makes batches visible in the order of their
sequence numbers, so a reader never skips one. The numbers follow the database's clock, so they keep growing after a
restore or a failover that loses recent rows.
"""

# ruff: noqa: S608 - statements are built from the names of the shares, and all values are bound

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import NamedTuple

import orjson

from mtaq.storage import catalogue
from mtaq.storage.history.writer import SHARES, HistoryLimits, Share, max_file_age
from mtaq.storage.postgresql.database import SharedDatabase

#: How much history one query fetches, before compression.
FETCH_BYTES = 16 << 20
FETCH_ROWS = 2000
DELETE_ROWS = 2000
#: A host without history empties the table once no other host has pruned it for this long.
ABANDONED_AFTER_S = 300
#: Large batches may take longer than the usual deadline on a slow link.
_TIMEOUT_S = 15

_INSERT = """
WITH head AS (
  INSERT INTO mtaq_history_head AS head (sequence, {share}_bytes)
  VALUES ((extract(epoch FROM now()) * 1000000)::bigint, %(size)s)
  ON CONFLICT (id) DO UPDATE
  SET sequence = greatest(head.sequence + 1, excluded.sequence), {share}_bytes = head.{share}_bytes + %(size)s
  RETURNING sequence, {share}_bytes - %(size)s AS share_offset
)
INSERT INTO mtaq_history
SELECT sequence, %(sender)s, %(serial)s, '{share}', share_offset, %(size)s, %(started_at)s, %(parts)s, %(data)s
FROM head ON CONFLICT (sender, serial) DO NOTHING
"""
_FETCH = f"""
SELECT sequence, size_bytes, share, parts,
  CASE WHEN serial > coalesce((%s::jsonb ->> sender)::bigint, 0) THEN data END
FROM (
  SELECT *, sum(size_bytes) OVER (ORDER BY sequence) - size_bytes AS earlier_bytes
  FROM mtaq_history WHERE sequence > %s ORDER BY sequence LIMIT {FETCH_ROWS}
) batches WHERE earlier_bytes < {FETCH_BYTES} ORDER BY sequence
"""
_DELETE = (
    "DELETE FROM mtaq_history WHERE sequence = ANY (ARRAY("
    f"SELECT sequence FROM mtaq_history WHERE {{condition}} LIMIT {DELETE_ROWS} FOR UPDATE SKIP LOCKED)) RETURNING 1"
)
_CLAIM_WATCH = """
INSERT INTO mtaq_history_head AS head (watcher, watcher_until) VALUES (%s, now() + make_interval(secs => %s))
ON CONFLICT (id) DO UPDATE SET watcher = excluded.watcher, watcher_until = excluded.watcher_until
WHERE head.watcher = excluded.watcher OR head.watcher IS NULL OR head.watcher_until < now() RETURNING 1
"""


class Part(NamedTuple):
    """Consecutive lines of one history file.

    Attributes:
        source: ``<directory ID>/<file name>``.
    """

    source: str
    lines: bytes


class FetchedBatch(NamedTuple):
    """A row of the table. *data* is ``None`` for the reader's own batches."""

    sequence: int
    size_bytes: int
    share: str
    parts: bytes
    data: bytes | None

    def unpack(self) -> Iterator[Part]:
        """Yield the batch's lines, one ``Part`` per file. Yield nothing if it is damaged or the reader uploaded it."""
        try:
            lines, sizes = zlib.decompress(self.data or b""), orjson.loads(self.parts)
        except (zlib.error, orjson.JSONDecodeError):
            return
        start = 0
        for source, size_bytes in sizes:
            yield Part(source, lines[start : start + size_bytes])
            start += size_bytes


class HistoryTable:
    """The queries on the shared history. All of them raise ``DatabaseUnavailable``."""

    def __init__(self, database: SharedDatabase) -> None:
        self._database = database
        database.add_schema(*catalogue.CLUSTER_HISTORY.statements)

    @property
    def is_available(self) -> bool:
        """Whether the database is believed to be reachable."""
        return self._database.is_available

    async def insert(self, sender: str, serial: int, share: Share, started_at: datetime, parts: Sequence[Part]) -> None:
        """Insert a batch of history lines, unless one with the same sender and serial number was already inserted.

        *started_at* is the start time of the oldest file in the batch, in UTC.
        """
        lines = b"".join(part.lines for part in parts)
        values = {
            "sender": sender,
            "serial": serial,
            "size": len(lines),
            "started_at": started_at,
            "parts": orjson.dumps([(part.source, len(part.lines)) for part in parts]),
            "data": zlib.compress(lines, 1),
        }
        await self._database.query(_INSERT.format(share=share), values, timeout_s=_TIMEOUT_S)

    async def fetch(self, after_sequence: int, own_serials: Mapping[str, int]) -> tuple[list[FetchedBatch], bool]:
        """Return the history batches after the given sequence number, and whether more may remain.

        Args:
            own_serials: The serial number of the last batch that the caller already has, by sender.
        """
        rows = await self._database.query(
            _FETCH, (orjson.dumps(own_serials).decode(), after_sequence), timeout_s=_TIMEOUT_S
        )
        batches = [FetchedBatch(*row) for row in rows]
        return batches, len(batches) == FETCH_ROWS or sum(batch.size_bytes for batch in batches) >= FETCH_BYTES

    async def prune(self, limits: HistoryLimits) -> bool:
        """Delete batches that exceed the age or size limit; return whether more may remain."""
        columns = ", ".join(f"{share}_bytes" for share in SHARES)
        is_incomplete = False
        for totals in await self._database.query(f"UPDATE mtaq_history_head SET pruned_at = now() RETURNING {columns}"):
            for (share, fraction), total_bytes in zip(SHARES.items(), totals, strict=True):
                is_incomplete |= await self._delete(
                    "share = %s AND (share_offset < %s OR started_at < now() AT TIME ZONE 'UTC' - %s)",
                    share, total_bytes - int(limits.size_bytes * fraction), max_file_age(limits, share),
                )  # fmt: skip
        return is_incomplete

    async def clear_if_abandoned(self) -> bool:
        """Delete batches if the history is disabled on all hosts; return whether more may remain."""
        return await self._delete(
            "(SELECT pruned_at FROM mtaq_history_head) < now() - make_interval(secs => %s)", ABANDONED_AFTER_S
        )

    async def claim_watch(self, holder: str, duration_s: float) -> bool:
        """Claim the role of queue watcher for *duration_s* seconds; return false if another console holds it."""
        return bool(await self._database.query(_CLAIM_WATCH, (holder, duration_s)))

    async def _delete(self, condition: str, *values: object) -> bool:
        rows = await self._database.query(_DELETE.format(condition=condition), values, timeout_s=_TIMEOUT_S)
        return len(rows) == DELETE_ROWS
