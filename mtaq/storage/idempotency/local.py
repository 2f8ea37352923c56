"""A durable, host-wide store of claimed idempotency keys.

A claim is synced to disk before anything is sent, and lasts for its TTL. See ``mtaq.storage.sqlite.local_store`` for
errors.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from mtaq.storage import catalogue
from mtaq.storage.sqlite.local_store import PRUNE_BATCH_SIZE, LocalStore, StoreSpec

_PRUNE = "DELETE FROM claims WHERE key IN (SELECT key FROM claims WHERE expires_at <= ? ORDER BY expires_at LIMIT ?)"


class KeyClaim(NamedTuple):
    """A claim on an idempotency key. ``ttl_s`` is its remaining lifetime in seconds."""

    key: bytes
    owner: str
    ttl_s: int


class IdempotencyKeys:
    """One process's access to the idempotency key store. Create it after forking."""

    def __init__(self, directory: Path, *, clock: Callable[[], float] = time.time) -> None:
        """Create the store; no I/O happens until it is used.

        Args:
            directory: The database directory, created if missing.
            clock: Returns Unix time.
        """
        self._clock = clock
        self._store = LocalStore(
            StoreSpec(
                name="idempotency keys",
                path=directory / catalogue.IDEMPOTENCY_DB,
                database=catalogue.IDEMPOTENCY_DB,
                prune=lambda connection: connection.execute(_PRUNE, (self._now(), PRUNE_BATCH_SIZE)).rowcount,
                prune_interval_s=10.0,
                timeout_s=30.0,
            )
        )

    async def start(self) -> None:
        """Open the database if it exists, so that errors surface at startup.

        Raises:
            DiskError: It cannot be opened.
            ConfigError: It was written by a newer version.
        """
        if self._store.exists():
            await self._store.open()

    async def claim(self, key: bytes, owner: str, *, ttl_s: int) -> str:
        """Claim *key* (a 32-byte digest) for *owner* unless it is taken; return the actual owner.

        Args:
            ttl_s: The lifetime of a new claim. Existing claims are not extended.

        Raises:
            DiskError: The claim's state is unknown.
            ConfigError: The database was written by a newer version.
        """

        def claim_if_free(connection: sqlite3.Connection) -> str:
            if (existing := self._select_claim(connection, key)) is not None:
                return existing.owner
            connection.execute("INSERT OR REPLACE INTO claims VALUES (?, ?, ?)", (key, owner, self._now() + ttl_s))
            return owner

        return await self._store.write(claim_if_free)

    async def release(self, key: bytes, owner: str) -> None:
        """Delete the claim on *key* if *owner* holds it. Raises the same errors as ``claim``."""
        if self._store.exists():
            statement = "DELETE FROM claims WHERE key = ? AND owner = ?"
            await self._store.write(lambda connection: connection.execute(statement, (key, owner)).rowcount)

    async def find_local_claim(self, key: bytes) -> KeyClaim | None:
        """Return this host's unexpired claim on *key*, if any."""
        if not self._store.exists():
            return None
        return await self._store.read(lambda connection: self._select_claim(connection, key))

    async def list_local_claims(self, *, after_key: bytes, limit: int) -> list[KeyClaim]:
        """Return a page of this host's unexpired claims, ordered by key."""
        if not self._store.exists():
            return []
        query = "SELECT key, owner, expires_at - :now FROM claims WHERE key > :key AND expires_at > :now ORDER BY key"
        parameters = {"key": after_key, "now": self._now(), "limit": limit}
        rows = await self._store.read(lambda db: db.execute(f"{query} LIMIT :limit", parameters).fetchall())
        return [KeyClaim(*row) for row in rows]

    async def close(self) -> None:
        """Close the database."""
        await self._store.close()

    def _now(self) -> int:
        return int(self._clock())

    def _select_claim(self, connection: sqlite3.Connection, key: bytes) -> KeyClaim | None:
        query = "SELECT key, owner, expires_at - :now FROM claims WHERE key = :key AND expires_at > :now"
        row = connection.execute(query, {"key": key, "now": self._now()}).fetchone()
        return None if row is None else KeyClaim(*row)
