"""The delivery journal: a record of outcomes that survives ``kill -9`` and power loss.

The safe order is: remote 250, ``record``, result confirms, ``settle``, outbox ack. A redelivered message is looked up
first. An unsettled entry means that its results must be published again; a settled one needs only the ack.

All processes of a host share one file. Entries expire after 7 days, or 60 if unsettled. Nothing expires in the first
hour after startup, so that redeliveries after long downtime or a clock correction are still recognized. Disk errors
raise ``BrokerUnavailable`` and are retried automatically.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import groupby, islice
from pathlib import Path
from typing import NamedTuple

import orjson

from mtaq.broker.file_locks import RangeLocks
from mtaq.broker.group_commit import GroupCommit, OnState
from mtaq.broker.sqlite_file import SqliteFile, make_private_folder
from mtaq.model.outcome import Outcome

FORMAT_VERSION = 1
KEEP_S = 7 * 86400
KEEP_UNSETTLED_S = 60 * 86400
_TIMEOUT_S = 30.0

#: Keys are random, so a rowid table limits random writes to the index. Files created WITHOUT ROWID are compatible.
_SCHEMA = """
CREATE TABLE entries (
    key BLOB PRIMARY KEY,
    data BLOB NOT NULL,            -- JSON
    settled INTEGER NOT NULL,      -- its retries, bounces and results are confirmed
    recorded_at INTEGER NOT NULL   -- seconds since 1970
);
CREATE INDEX by_age ON entries (recorded_at);
CREATE TABLE probe (content BLOB);
INSERT INTO probe VALUES (zeroblob(65536));
"""
_INSERT = "INSERT OR REPLACE INTO entries VALUES {}"
_SETTLE = "UPDATE entries SET settled = 1 WHERE key IN ({})"
#: Rows per statement. Each row count needs its own entry in Python's cache of 128 prepared statements.
_MOST_ROWS = 50
_PRUNE = """
    DELETE FROM entries WHERE key IN (
        SELECT key FROM entries WHERE recorded_at < ? AND (settled OR recorded_at < ?)
        ORDER BY recorded_at LIMIT ?)"""
_PRUNE_ROWS = 1000
_PRUNE_EVERY_S = 10.0
#: Prune interval while there is a backlog, so that pruning keeps up with writes.
_PRUNE_MORE_S = 0.1
_PRUNE_FIRST_S = 3600.0


class JournalEntry(NamedTuple):
    """A journal entry.

    Attributes:
        data: The recorded outcome.
        settled: Whether its retries, bounces and results are confirmed.
    """

    data: Outcome
    settled: bool


class _Record(NamedTuple):
    key: bytes
    data: bytes
    settled: bool


class _Settle(NamedTuple):
    key: bytes


class _LookUp(NamedTuple):
    key: bytes


_Operation = _Record | _Settle | _LookUp


class Journal(GroupCommit[_Operation, JournalEntry | None]):
    """One process's access to the journal. Open it after forking."""

    def __init__(
        self, folder: Path, *, on_state: OnState | None = None, clock: Callable[[], float] = time.time
    ) -> None:
        """Create the journal; no I/O happens until ``start``.

        Args:
            directory: The database directory, created if missing.
            on_state: Called when writes fail and when they recover.
            clock: Returns Unix time, for retention.
        """
        super().__init__(_JournalStore(folder, clock), name=f"delivery journal {folder}", on_state=on_state)

    def record(self, key: bytes, outcome: Mapping[str, object], *, settled: bool = False) -> Awaitable[object]:
        """Durably record an outcome, replacing any earlier entry.

        Args:
            key: The message's 32-byte digest.
            outcome: Must be JSON-serializable.
            settled: Whether there is nothing to publish for it.

        Raises:
            BrokerUnavailable: The write failed.
        """
        return self.ask(_Record(key, orjson.dumps(outcome), settled), timeout_s=_TIMEOUT_S)

    def settle(self, key: bytes) -> None:
        """Mark an entry's publishes as confirmed, without waiting for the write."""
        self.post(_Settle(key))

    def look_up(self, key: bytes) -> Awaitable[JournalEntry | None]:
        """Return the entry recorded for *key* by any process, or ``None``.

        Raises:
            BrokerUnavailable: The read failed, so it is unknown whether an entry exists.
        """
        return self.ask(_LookUp(key), timeout_s=_TIMEOUT_S)


class _JournalStore:
    """The ``BatchStore`` for the journal."""

    patience_s = _PRUNE_EVERY_S

    def __init__(self, folder: Path, clock: Callable[[], float]) -> None:
        self._folder = folder
        self._clock = clock
        self._locks: RangeLocks | None = None
        self._file: SqliteFile | None = None
        self._prune_at = time.monotonic() + _PRUNE_FIRST_S

    def open(self) -> None:
        if self._locks is None or self._file is None:
            make_private_folder(self._folder)
            self._locks = RangeLocks(self._folder / "locks")
            self._file = SqliteFile(
                self._folder / "journal.db", self._locks, schema=_SCHEMA, format_version=FORMAT_VERSION
            )
        self._file.open()
        with self._file.transaction() as connection:
            connection.execute("UPDATE probe SET content = randomblob(65536)")

    def carry_out(self, operations: Sequence[_Operation]) -> Sequence[JournalEntry | None]:
        assert self._file is not None, "not open"
        if all(isinstance(one, _LookUp) for one in operations):
            return self._do(self._file.connection, operations)
        with self._file.transaction() as connection:
            self._prune(connection)
            return self._do(connection, operations)

    def _do(self, connection: sqlite3.Connection, operations: Sequence[_Operation]) -> list[JournalEntry | None]:
        """Apply *operations* in order, combining consecutive ones of the same type.

        Fewer statements matter because the thread must reacquire the GIL after each one.
        """
        results: list[JournalEntry | None] = []
        for kind, neighbours in groupby(operations, type):
            while some := list(islice(neighbours, _MOST_ROWS)):
                if kind is _LookUp:
                    results += [_entry(connection, one.key) for one in some]
                    continue
                if kind is _Record:
                    now, rows = int(self._clock()), ",".join(["(?, ?, ?, ?)"] * len(some))
                    connection.execute(_INSERT.format(rows), [value for one in some for value in (*one, now)])
                else:
                    connection.execute(_SETTLE.format(",".join("?" * len(some))), [one.key for one in some])
                results += [None] * len(some)
        return results

    def idle(self) -> None:
        assert self._file is not None, "not open"
        with self._file.transaction() as connection:
            self._prune(connection)

    def _prune(self, connection: sqlite3.Connection) -> None:
        """Delete up to 1,000 old entries, keeping the transaction short."""
        if (now := time.monotonic()) >= self._prune_at:
            today = int(self._clock())
            pruned = connection.execute(_PRUNE, (today - KEEP_S, today - KEEP_UNSETTLED_S, _PRUNE_ROWS)).rowcount
            connection.execute("PRAGMA incremental_vacuum(256)").fetchall()
            self._prune_at = now + (_PRUNE_MORE_S if pruned == _PRUNE_ROWS else _PRUNE_EVERY_S)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    def end(self) -> None:
        self.close()
        if self._locks is not None:
            self._locks.close()


def _entry(connection: sqlite3.Connection, key: bytes) -> JournalEntry | None:
    found = connection.execute("SELECT data, settled FROM entries WHERE key = ?", (key,)).fetchone()
    return None if found is None else JournalEntry(orjson.loads(found[0]), bool(found[1]))
