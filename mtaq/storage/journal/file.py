"""The delivery journal: a record of outcomes that survives ``kill -9`` and power loss.

The safe order is: get the remote server's 250, call ``record``, wait for the results' publisher confirms, call
``settle``, and acknowledge the outbox message. A redelivered message is looked up first. An unsettled entry means that
its results must be published again; a settled one needs only the ack.

All processes of a host share one file. Entries expire after 7 days, or 60 if unsettled. Nothing expires in the first
hour after startup, so that redeliveries after long downtime or a clock correction are still recognized. Disk errors
raise ``DiskError`` and are retried automatically.

A cluster uses this journal only during database outages; see ``mtaq.storage.journal.shared``.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import groupby, islice
from pathlib import Path
from typing import Any, NamedTuple, cast

import orjson

from mtaq.storage import catalogue
from mtaq.storage.sqlite.group_commit import GroupCommit, OnState
from mtaq.storage.sqlite.local_store import PRUNE_BATCH_SIZE, PrunedStore, StoreSpec

RETENTION_S = 7 * 86400
UNSETTLED_RETENTION_S = 60 * 86400
_TIMEOUT_S = 30.0

_INSERT = "INSERT OR REPLACE INTO entries VALUES {}"
_SETTLE_SQL = "UPDATE entries SET settled = 1 WHERE key IN ({})"
#: Rows per statement. Each row count needs its own entry in Python's cache of 128 prepared statements.
_MAX_ROWS_PER_STATEMENT = 50
_PRUNE = """
    DELETE FROM entries WHERE key IN (
        SELECT key FROM entries WHERE recorded_at < ? AND (settled OR recorded_at < ?)
        ORDER BY recorded_at LIMIT ?)"""
_LIST = """
    SELECT key, data, settled, recorded_at FROM entries
    WHERE recorded_at BETWEEN :since AND :until AND (recorded_at < :until OR key < :key)
    ORDER BY recorded_at DESC, key DESC LIMIT :limit"""
_PRUNE_INTERVAL_S = 10.0
_FIRST_PRUNE_DELAY_S = 3600.0


class JournalEntry(NamedTuple):
    """A journal entry.

    Attributes:
        data: The outcome, as ``mtaq.storage.journal.codec`` has encoded it.
        settled: Whether its retries, bounces and results are confirmed.
    """

    data: Mapping[str, Any]
    settled: bool


class ListedEntry(NamedTuple):
    """A journal entry with its key and the Unix time at which it was recorded."""

    key: bytes
    data: dict[str, Any]
    settled: bool
    recorded_at: int


class _RecordOperation(NamedTuple):
    key: bytes
    data: bytes
    settled: bool


class _SettleOperation(NamedTuple):
    key: bytes


class _LookupOperation(NamedTuple):
    key: bytes


class _ListOperation(NamedTuple):
    since: int
    until: int
    key: bytes
    limit: int


_Operation = _RecordOperation | _SettleOperation | _LookupOperation | _ListOperation
_Result = JournalEntry | list[ListedEntry] | None


class Journal(GroupCommit[_Operation, _Result]):
    """One process's access to the journal. Open it after forking."""

    def __init__(
        self, directory: Path, *, on_state: OnState | None = None, clock: Callable[[], float] = time.time
    ) -> None:
        """Create the journal; no I/O happens until ``start``.

        Args:
            directory: The database directory, created if missing.
            on_state: Called when writes fail and when they recover.
            clock: Returns Unix time, for retention.
        """

        def prune(connection: sqlite3.Connection) -> int:
            now = int(clock())
            return connection.execute(
                _PRUNE, (now - RETENTION_S, now - UNSETTLED_RETENTION_S, PRUNE_BATCH_SIZE)
            ).rowcount

        spec = StoreSpec(
            name="delivery journal", path=directory / catalogue.JOURNAL_DB, database=catalogue.JOURNAL_DB,
            prune=prune, prune_interval_s=_PRUNE_INTERVAL_S, first_prune_delay_s=_FIRST_PRUNE_DELAY_S,
            timeout_s=_TIMEOUT_S,
        )  # fmt: skip
        super().__init__(_JournalStore(spec, clock), name=f"{spec.name} {directory}", on_state=on_state)

    def record(self, key: bytes, outcome: Mapping[str, object], *, settled: bool = False) -> Awaitable[object]:
        """Durably record an outcome, replacing any earlier entry.

        Args:
            key: The message's 32-byte digest.
            outcome: Must be JSON-serializable.
            settled: True if the outcome has no retries, bounces or results to publish.

        Raises:
            DiskError: The write failed.
        """
        return self.execute(_RecordOperation(key, orjson.dumps(outcome), settled), timeout_s=_TIMEOUT_S)

    def settle(self, key: bytes) -> None:
        """Record that the broker confirmed an entry's retries, bounces and results. Does not wait for the write."""
        self.post(_SettleOperation(key))

    def look_up(self, key: bytes) -> Awaitable[JournalEntry | None]:
        """Return the entry recorded for *key* by any process, or ``None``.

        Raises:
            DiskError: The read failed, so it is unknown whether an entry exists.
        """
        return cast("Awaitable[JournalEntry | None]", self.execute(_LookupOperation(key), timeout_s=_TIMEOUT_S))

    def list_entries(self, *, since: int, after: ListedEntry | None, limit: int) -> Awaitable[list[ListedEntry]]:
        """Return a page of the entries recorded at Unix time *since* or later, newest first.

        It takes the write lock, so any entry that the first page misses was recorded after this call.

        Args:
            after: The last entry of the previous page.

        Raises:
            DiskError: The read failed.
        """
        until, key = (2**62, b"") if after is None else (after.recorded_at, after.key)
        return cast(
            "Awaitable[list[ListedEntry]]", self.execute(_ListOperation(since, until, key, limit), timeout_s=_TIMEOUT_S)
        )


class _JournalStore(PrunedStore[_Operation, _Result]):
    def __init__(self, spec: StoreSpec, clock: Callable[[], float]) -> None:
        super().__init__(spec)
        self._clock = clock

    def open(self) -> None:
        super().open()
        assert self._file is not None
        with self._file.transaction() as connection:  # proves that the disk has room
            connection.execute("UPDATE probe SET content = randomblob(65536)")

    def writes(self, operation: _Operation) -> bool:
        return not isinstance(operation, _LookupOperation)

    def apply(self, connection: sqlite3.Connection, operations: Sequence[_Operation]) -> list[_Result]:
        """Apply *operations* in order, combining consecutive ones of the same type.

        Fewer statements matter because the thread must reacquire the GIL after each one.
        """
        results: list[_Result] = []
        for operation_type, group in groupby(operations, type):
            while chunk := list(islice(group, _MAX_ROWS_PER_STATEMENT)):
                if operation_type is _LookupOperation:
                    results += [_read_entry(connection, operation.key) for operation in chunk]
                    continue
                if operation_type is _ListOperation:
                    results += [_list_entries(connection, cast(_ListOperation, operation)) for operation in chunk]
                    continue
                if operation_type is _RecordOperation:
                    now, placeholders = int(self._clock()), ",".join(["(?, ?, ?, ?)"] * len(chunk))
                    connection.execute(
                        _INSERT.format(placeholders), [value for operation in chunk for value in (*operation, now)]
                    )
                else:
                    connection.execute(
                        _SETTLE_SQL.format(",".join("?" * len(chunk))), [operation.key for operation in chunk]
                    )
                results += [None] * len(chunk)
        return results


def _list_entries(connection: sqlite3.Connection, request: _ListOperation) -> list[ListedEntry]:
    rows = connection.execute(_LIST, request._asdict()).fetchall()
    return [
        ListedEntry(key, orjson.loads(data), bool(settled), recorded_at) for key, data, settled, recorded_at in rows
    ]


def _read_entry(connection: sqlite3.Connection, key: bytes) -> JournalEntry | None:
    row = connection.execute("SELECT data, settled FROM entries WHERE key = ?", (key,)).fetchone()
    return None if row is None else JournalEntry(orjson.loads(row[0]), bool(row[1]))
