"""A small SQLite database that the processes of one host share, created on first use and written with group commit.

Operations are functions that run in the commit thread. Disk errors raise ``DiskError`` and are retried
automatically; a database written by a newer version raises ``ConfigError``.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar

from mtaq.storage import catalogue
from mtaq.storage.items import SqliteDatabase
from mtaq.storage.sqlite.file import SqliteFile, make_private_directory
from mtaq.storage.sqlite.file_locks import RangeLocks
from mtaq.storage.sqlite.group_commit import GroupCommit

T = TypeVar("T")
Op = TypeVar("Op")

#: The most rows that one prune should delete, to keep its transaction short.
PRUNE_BATCH_SIZE = 1000
#: The interval between prunes while they delete full batches, so that they keep up with the writes.
PRUNE_BACKLOG_INTERVAL_S = 0.1


class StoreSpec(NamedTuple):
    """The definition of a database.

    Attributes:
        name: Used in error messages.
        database: Its entry in the catalogue, which has the schema.
        prune: Deletes expired rows and returns their number; called every *prune_interval_s* inside a transaction.
        timeout_s: The longest wait for an operation.
        erases: Whether pruned rows are personal data, of which the files must keep no trace.
    """

    name: str
    path: Path
    database: SqliteDatabase
    prune: Callable[[sqlite3.Connection], int]
    prune_interval_s: float
    timeout_s: float
    first_prune_delay_s: float = 0.0
    erases: bool = False


class _Operation(NamedTuple):
    run: Callable[[sqlite3.Connection], object]
    writes: bool


class LocalStore:
    """One process's access to a database. Create it after forking; no I/O happens until it is used."""

    def __init__(self, spec: StoreSpec) -> None:
        self._spec = spec
        self._committer: GroupCommit[_Operation, Any] = GroupCommit(
            _FunctionStore(spec), name=f"{spec.name} {spec.path.parent}"
        )
        self._start_task: asyncio.Task[None] | None = None

    def exists(self) -> bool:
        """Return whether the database has been created."""
        return self._spec.path.exists()

    async def open(self) -> None:
        """Open the database, creating it if needed."""
        if self._start_task is None or (self._start_task.done() and self._start_task.exception() is not None):
            self._start_task = asyncio.ensure_future(self._committer.start())
        await asyncio.shield(self._start_task)

    async def read(self, run: Callable[[sqlite3.Connection], T]) -> T:
        """Run a read-only function on the database, without taking the write lock."""
        await self.open()
        result: T = await self._committer.execute(_Operation(run, writes=False), timeout_s=self._spec.timeout_s)
        return result

    async def write(self, run: Callable[[sqlite3.Connection], T]) -> T:
        """Run a function in a write transaction, and return its result once the commit is synced to disk."""
        await self.open()
        result: T = await self._committer.execute(_Operation(run, writes=True), timeout_s=self._spec.timeout_s)
        return result

    def write_later(self, run: Callable[[sqlite3.Connection], object]) -> None:
        """Like ``write``, in the background. The database must be open."""
        self._committer.post(_Operation(run, writes=True))

    async def close(self) -> None:
        """Finish the pending writes and close the database."""
        if self._start_task is not None:
            await asyncio.wait([self._start_task])
        await self._committer.close()


class PrunedStore(ABC, Generic[Op, T]):
    """A ``BatchStore`` in a SQLite file, which deletes expired rows as it goes. Subclasses define the operations."""

    def __init__(self, spec: StoreSpec) -> None:
        self.idle_timeout_s = spec.prune_interval_s
        self._spec = spec
        self._locks: RangeLocks | None = None
        self._file: SqliteFile | None = None
        self._next_prune_at = time.monotonic() + spec.first_prune_delay_s

    @abstractmethod
    def writes(self, operation: Op) -> bool:
        """Return whether *operation* needs the write lock."""

    @abstractmethod
    def apply(self, connection: sqlite3.Connection, operations: Sequence[Op]) -> Sequence[T]:
        """Run *operations* in order, and return a result for each."""

    def open(self) -> None:
        """Open the database, creating it if needed."""
        spec = self._spec
        if self._locks is None or self._file is None:
            make_private_directory(spec.path.parent)
            self._locks = RangeLocks(spec.path.with_name(catalogue.WRITE_LOCKS.name))
            schema, format_version = spec.database.schema.script, spec.database.format_version
            self._file = SqliteFile(spec.path, self._locks, schema=schema, format_version=format_version)
        self._file.open()
        if spec.erases:
            self._file.connection.execute("PRAGMA secure_delete = ON").fetchall()
        self.idle()

    def execute_batch(self, operations: Sequence[Op]) -> Sequence[T]:
        """Run *operations*, and prune if that is due. A batch that only reads takes no lock."""
        assert self._file is not None, "not open"
        if operations and not any(map(self.writes, operations)) and time.monotonic() < self._next_prune_at:
            return self.apply(self._file.connection, operations)
        with self._file.transaction() as connection:
            pruned_count = self._prune(connection)
            results = self.apply(connection, operations)
        if pruned_count and self._spec.erases:
            self._file.checkpoint("TRUNCATE")
        return results

    def idle(self) -> None:
        """Prune if that is due."""
        self.execute_batch(())

    def _prune(self, connection: sqlite3.Connection) -> int:
        if (now := time.monotonic()) < self._next_prune_at:
            return 0
        count = self._spec.prune(connection)
        connection.execute("PRAGMA incremental_vacuum(256)").fetchall()
        self.idle_timeout_s = PRUNE_BACKLOG_INTERVAL_S if count >= PRUNE_BATCH_SIZE else self._spec.prune_interval_s
        self._next_prune_at = now + self.idle_timeout_s
        return count

    def close(self) -> None:
        """Close the file; it can be opened again."""
        if self._file is not None:
            self._file.close()

    def shutdown(self) -> None:
        """Close the file and its locks."""
        self.close()
        if self._locks is not None:
            self._locks.close()
            self._locks = self._file = None


class _FunctionStore(PrunedStore[_Operation, object]):
    def writes(self, operation: _Operation) -> bool:
        return operation.writes

    def apply(self, connection: sqlite3.Connection, operations: Sequence[_Operation]) -> Sequence[object]:
        return [operation.run(connection) for operation in operations]
