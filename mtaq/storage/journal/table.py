"""The shared delivery journal's tables in PostgreSQL, with group commit.

A row is both a claim and a journal entry. Every write is conditional: it succeeds only if the row is new, is this
process's unfinished row, or belongs to an earlier identical message that is settled. A first delivery therefore needs
no read, and all of a batch's writes fit in one statement.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import orjson

from mtaq.storage import catalogue
from mtaq.storage.journal.file import RETENTION_S, UNSETTLED_RETENTION_S
from mtaq.storage.postgresql.database import DatabaseUnavailable, SharedDatabase

#: The states of a row. Its owner is sending the content, or has recorded an outcome and is publishing the results.
SENDING, RECORDED = "s", "r"
#: The owner gave up in one of the states above, so any process may take over.
INTERRUPTED, UNPUBLISHED = "i", "u"
#: Nothing is left to do, and only the outcome's name is kept.
SETTLED = "d"
#: The owner of entries that were written before the journal was shared.
NO_OWNER = 0

#: How long after one batch the next may wait for more writes. A statement costs as much CPU time as many rows.
MAX_LINGER_S = 0.005
PRUNE_ROWS = 5000


_WRITE = """
SELECT mtaq_journal_write(%(owner)s, %(keys)s, %(numbers)s, %(states)s, %(outcomes)s, %(counted)s, %(counts)s)"""
#: Like ``mtaq_journal_write``, it expects sorted keys, and returns the accepted ones only if some were rejected.
_COPY = """
WITH written AS (
    INSERT INTO mtaq_journal AS stored
    SELECT key, owner, date_trunc('hour', now()), number, state, outcome
    FROM unnest(
        %(keys)s::uuid[], %(owners)s::bigint[], %(numbers)s::integer[], %(states)s::"char"[],
        string_to_array(%(outcomes)s, chr(10), '-')) AS batch (key, owner, number, state, outcome)
    ON CONFLICT (key) DO UPDATE
    SET owner = excluded.owner, written_at = excluded.written_at, number = excluded.number, outcome = excluded.outcome,
        state = CASE WHEN stored.state = 'd' AND stored.number = excluded.number THEN 'd' ELSE excluded.state END
    WHERE stored.owner = excluded.owner AND stored.number <= excluded.number
        OR stored.state = 'd' AND stored.number < excluded.number
    RETURNING key),
counted AS (
    INSERT INTO mtaq_journal_copies AS stored
    SELECT key, date_trunc('hour', now()), copies
    FROM unnest(%(counted)s::uuid[], %(counts)s::integer[]) AS batch (key, copies)
    ON CONFLICT (key) DO UPDATE SET written_at = excluded.written_at, copies = greatest(stored.copies, excluded.copies))
SELECT string_agg(key::text, ',') FROM written HAVING count(*) < cardinality(%(keys)s::uuid[])"""
_READ = """
SELECT replace(key::text, '-', ''), state::text, number, outcome, owner,
    EXISTS (SELECT FROM mtaq_processes WHERE id = owner AND expires_at > now()),
    coalesce((SELECT copies FROM mtaq_journal_copies AS counted WHERE counted.key = entry.key), 0)
FROM mtaq_journal AS entry WHERE key = ANY(%s::uuid[])"""
_TAKE_OVER = """
UPDATE mtaq_journal SET owner = %s, state = %s::"char"
WHERE key = %s::uuid AND owner = %s AND state = %s::"char" AND number = %s RETURNING 1"""
#: The lock lets only one process prune at a time.
_PRUNE = f"""
WITH turn AS (SELECT pg_try_advisory_xact_lock(hashtext('mtaq_journal')) AS is_ours),
entries AS (
    DELETE FROM mtaq_journal WHERE ctid = ANY(ARRAY(
        SELECT ctid FROM mtaq_journal
        WHERE (SELECT is_ours FROM turn) AND written_at < now() - interval '{RETENTION_S + 3600} s'
            AND (state = 'd' OR written_at < now() - interval '{UNSETTLED_RETENTION_S} s')
        ORDER BY written_at LIMIT {PRUNE_ROWS})) RETURNING 1),
counted AS (
    DELETE FROM mtaq_journal_copies WHERE ctid = ANY(ARRAY(
        SELECT ctid FROM mtaq_journal_copies
        WHERE (SELECT is_ours FROM turn) AND written_at < now() - interval '{RETENTION_S + 3600} s'
        ORDER BY written_at LIMIT {PRUNE_ROWS})) RETURNING 1)
SELECT greatest((SELECT count(*) FROM entries), (SELECT count(*) FROM counted))"""  # noqa: S608 - constants only


class RowChange(NamedTuple):
    """New values for a row.

    Attributes:
        key: From ``to_row_key``.
        outcome: From ``encode_outcome``, or only the outcome's name for a settled row; ``None`` keeps the old value.
    """

    key: str
    state: str
    number: int
    outcome: str | None


#: A change, and the future of the caller that waits for it, if any.
_Write = tuple[RowChange, asyncio.Future[bool | None] | None]


class JournalRow(NamedTuple):
    """A row read from the shared journal.

    Attributes:
        copies: How many identical messages without an ID were consumed under this key, on all hosts.
    """

    key: str
    state: str
    number: int
    outcome: str | None
    owner: int
    is_owner_alive: bool
    copies: int


def to_row_key(key: bytes) -> str:
    """Shorten a journal key to 128 bits in hexadecimal."""
    return key[:16].hex()


def encode_outcome(outcome: Mapping[str, object]) -> str:
    """Return *outcome* as one line of ASCII JSON, which every database encoding can store."""
    data = orjson.dumps(outcome)
    return data.decode() if data.isascii() else json.dumps(orjson.loads(data), separators=(",", ":"))


class JournalTable:
    """One process's access to the shared journal.

    Writes and reads are batched, and a read sees all earlier writes. An SMTP connection waits for its ``SENDING``
    write, so a batch is written early once all recently active connections are waiting on it.

    Args:
        owner: The ID of this process's lease.
    """

    def __init__(self, database: SharedDatabase, owner: int) -> None:
        self._database = database
        self._owner = owner
        self._writes: list[_Write] = []
        self._reads: list[tuple[str, asyncio.Future[JournalRow | None]]] = []
        self._copy_counts: Counter[str] = Counter()
        self._unwritten_changes: list[RowChange] = []
        self._waiting_sender_count = 0
        self._expected_sender_count = 1
        self._linger_until = 0.0
        self._batch_ready = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        database.add_schema(*catalogue.CLUSTER_JOURNAL.statements)

    def write(self, change: RowChange) -> asyncio.Future[bool | None]:
        """Write a row; the result is false if another process has it, and ``None`` if the database is unavailable."""
        future: asyncio.Future[bool | None] = asyncio.get_running_loop().create_future()
        self._writes.append((change, future))
        if change.state == SENDING:
            self._waiting_sender_count += 1
            if self._waiting_sender_count >= self._expected_sender_count:
                self._batch_ready.set()
        self._start_task()
        return future

    def post(self, change: RowChange) -> None:
        """Write a row without waiting. If that fails, it is tried again with the next batch or ``flush``."""
        self._writes.append((change, None))
        self._start_task()

    def count_copy(self, key: str) -> None:
        """Increment the count of identical messages without an ID. The update is lost if the database is down."""
        self._copy_counts[key] += 1
        self._start_task()

    def read(self, key: str) -> asyncio.Future[JournalRow | None]:
        """Return the row for *key*, or ``None``. The future raises ``DatabaseUnavailable`` if the read fails."""
        future: asyncio.Future[JournalRow | None] = asyncio.get_running_loop().create_future()
        self._reads.append((key, future))
        self._start_task()
        return future

    async def flush(self) -> None:
        """Wait until there is nothing left to write, or the writes have failed."""
        self._start_task()
        assert self._task is not None
        await asyncio.shield(self._task)

    @property
    def has_unwritten(self) -> bool:
        """Whether any writes from ``post`` have failed and are waiting for ``flush`` to retry them."""
        return bool(self._unwritten_changes)

    async def take_over(self, row: JournalRow, state: str) -> bool:
        """Take ownership of a journal row and set its state; return false if the row changed since it was read.

        Raises:
            DatabaseUnavailable: It is unknown whether the row was taken over.
        """
        parameters = [self._owner, state, row.key, row.owner, row.state, row.number]
        return bool(await self._database.query(_TAKE_OVER, parameters))

    async def copy(self, changes: Mapping[RowChange, int], copies: Mapping[str, int]) -> set[str]:
        """Add the entries of a local journal; return the keys for which another owner's row was kept.

        Args:
            changes: The entries, each with its owner.
            copies: The local counts of identical messages without an ID.

        Raises:
            DatabaseUnavailable: The entries may not have been added.
        """
        sorted_changes = sorted(changes)
        owners = _format_array([str(changes[change]) for change in sorted_changes])
        return await self._upsert(_COPY, sorted_changes, copies, owners=owners)

    async def prune(self) -> bool:
        """Delete some expired rows; return whether there may be more.

        Raises:
            DatabaseUnavailable: Nothing was deleted.
        """
        [(count,)] = await self._database.query(_PRUNE)
        return bool(count == PRUNE_ROWS)

    def _start_task(self) -> None:
        if self._task is None:
            self._task = asyncio.create_task(self._run_batches())

    async def _run_batches(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            if not self._batch_ready.is_set() and loop.time() < self._linger_until:
                timer = loop.call_at(self._linger_until, self._batch_ready.set)
                await self._batch_ready.wait()
                timer.cancel()
            sender_count, self._waiting_sender_count = self._waiting_sender_count, 0
            await self._run_batch()
            self._batch_ready.clear()
            self._expected_sender_count = sender_count + self._waiting_sender_count or self._expected_sender_count
            self._linger_until = loop.time() + MAX_LINGER_S
            if not (self._writes or self._reads or self._copy_counts):
                break
            if self._waiting_sender_count >= self._expected_sender_count:
                self._batch_ready.set()
        self._task = None

    async def _run_batch(self) -> None:
        writes = [*((change, None) for change in self._unwritten_changes), *self._writes]
        reads, counts = self._reads, self._copy_counts
        self._unwritten_changes, self._writes, self._reads, self._copy_counts = [], [], [], Counter()
        try:
            while writes or counts:
                writes = await self._write_first_change_per_key(writes, counts)
                counts.clear()
            if reads:
                rows = await self._database.query(_READ, [_format_array([key for key, _ in reads])])
                rows_by_key = {row[0]: JournalRow(*row) for row in rows}
                for key, read in reads:
                    if not read.done():
                        read.set_result(rows_by_key.get(key))
        except Exception as error:  # top-level handler: every caller gets an answer
            for change, write in writes:
                if write is None:
                    self._unwritten_changes.append(change)
                elif write.done():
                    pass
                elif isinstance(error, DatabaseUnavailable):
                    write.set_result(None)
                else:
                    write.set_exception(error)
            for _, read in reads:
                if not read.done():
                    read.set_exception(error)

    async def _write_first_change_per_key(self, writes: Sequence[_Write], counts: Mapping[str, int]) -> list[_Write]:
        """Apply the first write for each key and return the others, since a statement can change a row only once."""
        first_write_by_key: dict[str, _Write] = {}
        duplicate_writes = [
            write for write in writes if first_write_by_key.setdefault(write[0].key, write) is not write
        ]
        changes = [first_write_by_key[key][0] for key in sorted(first_write_by_key)]
        rejected_keys = await self._upsert(_WRITE, changes, counts, owner=self._owner)
        for key, (_, future) in first_write_by_key.items():
            if future is not None and not future.done():
                future.set_result(key not in rejected_keys)
        return duplicate_writes

    async def _upsert(
        self, sql: str, changes: Sequence[RowChange], counts: Mapping[str, int], **parameters: object
    ) -> set[str]:
        """Run a conditional upsert on row changes sorted by key, and return the keys that were not written."""
        keys, counted_keys = [change.key for change in changes], sorted(counts)
        columns = {
            "keys": _format_array(keys),
            "states": _format_array([change.state for change in changes]),
            "numbers": _format_array([str(change.number) for change in changes]),
            "outcomes": "\n".join([change.outcome or "-" for change in changes]),
            "counted": _format_array(counted_keys),
            "counts": _format_array([str(counts[key]) for key in counted_keys]),
        }
        rows = await self._database.query(sql, {**columns, **parameters})
        return set(keys).difference((rows[0][0] or "").replace("-", "").split(",")) if rows else set()


def _format_array(items: Sequence[str]) -> str:
    """Return an array literal, which is much cheaper than having the driver adapt a list."""
    return f"{{{','.join(items)}}}"
