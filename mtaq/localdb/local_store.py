"""A small SQLite database that the processes of one host share, created on first use and written with group commit.

Operations are functions that run in the commit thread. Disk errors raise ``BrokerUnavailable`` and are retried
automatically; a database written by a newer version raises ``ConfigError``.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from mtaq.localdb.file_locks import RangeLocks
from mtaq.localdb.group_commit import GroupCommit
from mtaq.localdb.sqlite_file import SqliteFile, make_private_directory

T = TypeVar("T")


class StoreSpec(NamedTuple):
    """The definition of a ``LocalStore`` database.

    Attributes:
        name: Used in error messages.
        prune: Deletes expired rows; called every *prune_interval_s* inside a transaction.
        timeout_s: The longest wait for an operation.
    """

    name: str
    path: Path
    schema: str
    format_version: int
    prune: Callable[[sqlite3.Connection], object]
    prune_interval_s: float
    timeout_s: float


class _Operation(NamedTuple):
    run: Callable[[sqlite3.Connection], object]
    writes: bool


class LocalStore:
    """One process's access to a database. Create it after forking; no I/O happens until it is used."""

    def __init__(self, spec: StoreSpec) -> None:
        self._spec = spec
        self._committer: GroupCommit[_Operation, Any] = GroupCommit(
            _BatchRunner(spec), name=f"{spec.name} {spec.path.parent}"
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


class _BatchRunner:
    """The ``BatchStore`` of a ``LocalStore``."""

    def __init__(self, spec: StoreSpec) -> None:
        self.idle_timeout_s = spec.prune_interval_s
        self._spec = spec
        self._locks: RangeLocks | None = None
        self._file: SqliteFile | None = None
        self._next_prune_at = 0.0

    def open(self) -> None:
        spec = self._spec
        if self._locks is None or self._file is None:
            make_private_directory(spec.path.parent)
            self._locks = RangeLocks(spec.path.with_name("locks"))
            self._file = SqliteFile(spec.path, self._locks, schema=spec.schema, format_version=spec.format_version)
        self._file.open()
        self.idle()

    def execute_batch(self, operations: Sequence[_Operation]) -> Sequence[object]:
        assert self._file is not None, "not open"
        if not any(operation.writes for operation in operations) and time.monotonic() < self._next_prune_at:
            return [operation.run(self._file.connection) for operation in operations]
        with self._file.transaction() as connection:
            self._prune(connection)
            return [operation.run(connection) for operation in operations]

    def idle(self) -> None:
        assert self._file is not None, "not open"
        with self._file.transaction() as connection:
            self._prune(connection)

    def _prune(self, connection: sqlite3.Connection) -> None:
        if (now := time.monotonic()) >= self._next_prune_at:
            self._spec.prune(connection)
            self._next_prune_at = now + self._spec.prune_interval_s

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    def shutdown(self) -> None:
        self.close()
        if self._locks is not None:
            self._locks.close()
            self._locks = self._file = None
