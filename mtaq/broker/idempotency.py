"""A durable, host-wide store of claimed idempotency keys.

A claim is synced to disk before anything is sent, and lasts for its TTL. The database is created on first use and uses
group commit, like the journal. Disk errors raise ``BrokerUnavailable`` and are retried automatically.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from mtaq.broker.file_locks import RangeLocks
from mtaq.broker.group_commit import GroupCommit
from mtaq.broker.sqlite_file import SqliteFile, make_private_directory

FORMAT_VERSION = 1
_TIMEOUT_S = 30.0
_FILE = "claims.db"

_SCHEMA = """
CREATE TABLE claims (
    key BLOB PRIMARY KEY,
    owner TEXT NOT NULL,
    expires_at INTEGER NOT NULL   -- seconds since 1970
) WITHOUT ROWID;
CREATE INDEX by_end ON claims (expires_at);
"""
_PRUNE = "DELETE FROM claims WHERE key IN (SELECT key FROM claims WHERE expires_at <= ? ORDER BY expires_at LIMIT 1000)"
_PRUNE_EVERY_S = 10.0


class _Claim(NamedTuple):
    key: bytes
    owner: str
    expires_at: int


class IdempotencyKeys:
    """One process's access to the idempotency key store. Create it after forking."""

    def __init__(self, directory: Path, *, clock: Callable[[], float] = time.time) -> None:
        """Create the store; no I/O happens until it is used.

        Args:
            directory: The database directory, created if missing.
            clock: Returns Unix time.
        """
        self._directory = directory
        self._clock = clock
        store = _ClaimStore(directory, clock)
        self._committer: GroupCommit[_Claim, str] = GroupCommit(store, name=f"idempotency keys {directory}")
        self._start_task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Open the database if it exists, so that errors surface at startup.

        Raises:
            BrokerUnavailable: It cannot be opened.
            ConfigError: It was written by a newer version.
        """
        if (self._directory / _FILE).exists():
            await self._ensure_started()

    async def claim(self, key: bytes, owner: str, *, ttl_s: int) -> str:
        """Claim *key* (a 32-byte digest) for *owner* unless it is taken; return the actual owner.

        Args:
            ttl_s: The lifetime of a new claim. Existing claims are not extended.

        Raises:
            BrokerUnavailable: The claim's state is unknown.
            ConfigError: The database was written by a newer version.
        """
        await self._ensure_started()
        return await self._committer.execute(_Claim(key, owner, int(self._clock()) + ttl_s), timeout_s=_TIMEOUT_S)

    async def _ensure_started(self) -> None:
        if self._start_task is None or (self._start_task.done() and self._start_task.exception() is not None):
            self._start_task = asyncio.ensure_future(self._committer.start())
        await asyncio.shield(self._start_task)

    async def close(self) -> None:
        """Close the database."""
        if self._start_task is not None:
            await asyncio.wait([self._start_task])
        await self._committer.close()


class _ClaimStore:
    """The ``BatchStore`` for idempotency claims."""

    idle_timeout_s = _PRUNE_EVERY_S

    def __init__(self, directory: Path, clock: Callable[[], float]) -> None:
        self._directory = directory
        self._clock = clock
        self._locks: RangeLocks | None = None
        self._file: SqliteFile | None = None
        self._prune_at = 0.0

    def open(self) -> None:
        if self._locks is None or self._file is None:
            make_private_directory(self._directory)
            self._locks = RangeLocks(self._directory / "locks")
            self._file = SqliteFile(self._directory / _FILE, self._locks, schema=_SCHEMA, format_version=FORMAT_VERSION)
        self._file.open()
        self.idle()

    def execute_batch(self, operations: Sequence[_Claim]) -> Sequence[str]:
        assert self._file is not None, "not open"
        with self._file.transaction() as connection:
            self._prune(connection)
            return [self._claim(connection, claim) for claim in operations]

    def _claim(self, connection: sqlite3.Connection, claim: _Claim) -> str:
        query = "SELECT owner FROM claims WHERE key = ? AND expires_at > ?"
        row = connection.execute(query, (claim.key, int(self._clock()))).fetchone()
        if row is not None:
            return str(row[0])
        connection.execute("INSERT OR REPLACE INTO claims VALUES (?, ?, ?)", claim)
        return claim.owner

    def idle(self) -> None:
        assert self._file is not None, "not open"
        with self._file.transaction() as connection:
            self._prune(connection)

    def _prune(self, connection: sqlite3.Connection) -> None:
        """Delete up to 1,000 expired claims, keeping the transaction short."""
        if (now := time.monotonic()) >= self._prune_at:
            connection.execute(_PRUNE, (int(self._clock()),))
            connection.execute("PRAGMA incremental_vacuum(256)").fetchall()
            self._prune_at = now + _PRUNE_EVERY_S

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    def shutdown(self) -> None:
        self.close()
        if self._locks is not None:
            self._locks.close()
            self._locks = self._file = None
