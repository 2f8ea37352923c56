"""Durable, host-wide recipient counts for sender quotas.

The shared rate tables may lose updates and are reset by a reboot, so quotas use SQLite: checking and charging are one
transaction, across all processes that share the directory. Counts are kept in one-minute buckets, and a bucket counts
until all of it has left the window. A limit is therefore never exceeded, but used quota may be released up to a minute
late.

The database is created on first use. Disk errors raise ``BrokerUnavailable`` and are retried automatically.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

from mtaq.broker.file_locks import RangeLocks
from mtaq.broker.group_commit import GroupCommit
from mtaq.broker.sqlite_file import SqliteFile, make_private_directory

FORMAT_VERSION = 1
_FILE = "quotas.db"
#: Together with the timeout for publishing, this stays well within a client's own timeout.
_TIMEOUT_S = 15.0
_PRUNE_EVERY_S = 600.0
_HOUR_MINUTES, _DAY_MINUTES = 60, 1440

_SCHEMA = """
CREATE TABLE usage (
    account TEXT NOT NULL,
    minute INTEGER NOT NULL,   -- minutes since 1970
    recipients INTEGER NOT NULL,
    PRIMARY KEY (account, minute)
) WITHOUT ROWID
"""
_SUM_USAGE_SQL = "SELECT account, sum(recipients * (minute >= :hour)), sum(recipients) FROM usage WHERE minute >= :day"
_ADD = (
    "INSERT INTO usage VALUES (?, ?, ?)"
    " ON CONFLICT (account, minute) DO UPDATE SET recipients = recipients + excluded.recipients"
)


class Quota(NamedTuple):
    """An account's limits in recipients; 0 means unlimited."""

    account: str
    per_hour: int
    per_day: int


class QuotaUsage(NamedTuple):
    """An account's recipients in the last hour and the last 24 hours."""

    hour: int = 0
    day: int = 0

    def exceeded_limit(self, quota: Quota, recipients: int) -> str | None:
        """Describe the limit that *recipients* more would exceed, or return ``None`` if they fit."""
        if quota.per_day and self.day + recipients > quota.per_day:
            return f"{quota.per_day} recipients per day"
        if quota.per_hour and self.hour + recipients > quota.per_hour:
            return f"{quota.per_hour} recipients per hour"
        return None


class QuotaCharge(NamedTuple):
    """Recipients that were counted against a quota."""

    account: str
    minute: int
    recipients: int


class QuotaExceeded(Exception):
    """The recipients do not fit into the quota. The text describes the limit."""


class _Operation(NamedTuple):
    action: Literal["read", "charge", "refund"]
    quota: Quota
    minute: int
    recipients: int = 0


class QuotaStore:
    """One process's access to the quota counts. Create it after forking, and only once.

    Its methods raise ``BrokerUnavailable`` on a disk error, and ``ConfigError`` if a newer version wrote the database.
    """

    def __init__(self, data_directory: Path, *, clock: Callable[[], float] = time.time) -> None:
        """Create the store; no I/O happens until it is used. *clock* returns Unix time."""
        self._directory = data_directory / "quotas"
        self._clock = clock
        self._committer: GroupCommit[_Operation, Any] = GroupCommit(
            _UsageTable(self._directory, self._get_current_minute), name=f"sender quotas {self._directory}"
        )
        self._start_task: asyncio.Task[None] | None = None

    async def usage(self, quota: Quota) -> QuotaUsage:
        """Return the usage of one account."""
        usage: dict[str, QuotaUsage] = await self._execute(_Operation("read", quota, self._get_current_minute()))
        return usage.get(quota.account, QuotaUsage())

    async def all_usage(self) -> dict[str, QuotaUsage]:
        """Return the usage of every account that was charged in the last 24 hours."""
        if not (self._directory / _FILE).exists():
            return {}
        usage: dict[str, QuotaUsage] = await self._execute(
            _Operation("read", Quota("", 0, 0), self._get_current_minute())
        )
        return usage

    async def charge(self, quota: Quota, recipients: int) -> QuotaCharge:
        """Count all *recipients*, or none of them.

        Raises:
            QuotaExceeded: The recipients would exceed the quota.
        """
        minute = self._get_current_minute()
        await self._execute(_Operation("charge", quota, minute, recipients))
        return QuotaCharge(quota.account, minute, recipients)

    def refund(self, charge: QuotaCharge) -> None:
        """Undo a charge for mail that was not accepted, in the background."""
        self._committer.post(_Operation("refund", Quota(charge.account, 0, 0), charge.minute, charge.recipients))

    async def close(self) -> None:
        """Write pending refunds and close the database."""
        if self._start_task is not None:
            await asyncio.wait([self._start_task])
        await self._committer.close()

    def _get_current_minute(self) -> int:
        return int(self._clock() // 60)

    async def _execute(self, operation: _Operation) -> Any:
        if self._start_task is None or (self._start_task.done() and self._start_task.exception() is not None):
            self._start_task = asyncio.ensure_future(self._committer.start())
        await asyncio.shield(self._start_task)
        return await self._committer.execute(operation, timeout_s=_TIMEOUT_S)


class _UsageTable:
    """The ``BatchStore`` for quota counts."""

    idle_timeout_s = _PRUNE_EVERY_S

    def __init__(self, directory: Path, current_minute: Callable[[], int]) -> None:
        self._directory = directory
        self._get_current_minute = current_minute
        self._locks: RangeLocks | None = None
        self._file: SqliteFile | None = None
        self._prune_at = 0.0

    def open(self) -> None:
        if self._locks is None or self._file is None:
            make_private_directory(self._directory)
            self._locks = RangeLocks(self._directory / "locks")
            self._file = SqliteFile(self._directory / _FILE, self._locks, schema=_SCHEMA, format_version=FORMAT_VERSION)
        self._file.open()

    def execute_batch(self, operations: Sequence[_Operation]) -> Sequence[object]:
        assert self._file is not None, "not open"
        if all(operation.action == "read" for operation in operations):  # RCPT checks need no write lock
            return [_read_usage(self._file.connection, operation) for operation in operations]
        with self._file.transaction() as connection:
            self._prune(connection)
            return [_apply(connection, operation) for operation in operations]

    def idle(self) -> None:
        assert self._file is not None, "not open"
        with self._file.transaction() as connection:
            self._prune(connection)

    def _prune(self, connection: sqlite3.Connection) -> None:
        if (now := time.monotonic()) >= self._prune_at:
            connection.execute("DELETE FROM usage WHERE minute < ?", (self._get_current_minute() - _DAY_MINUTES,))
            self._prune_at = now + _PRUNE_EVERY_S

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    def shutdown(self) -> None:
        self.close()
        if self._locks is not None:
            self._locks.close()
            self._locks = self._file = None


def _apply(connection: sqlite3.Connection, operation: _Operation) -> object:
    action, quota, minute, recipients = operation
    if action == "read":
        return _read_usage(connection, operation)
    if action == "refund":
        connection.execute(
            "UPDATE usage SET recipients = max(0, recipients - ?) WHERE account = ? AND minute = ?",
            (recipients, quota.account, minute),
        )
        return None
    usage = _read_usage(connection, operation).get(quota.account, QuotaUsage())
    if (limit := usage.exceeded_limit(quota, recipients)) is not None:
        return QuotaExceeded(limit)
    connection.execute(_ADD, (quota.account, minute, recipients))
    return None


def _read_usage(connection: sqlite3.Connection, operation: _Operation) -> dict[str, QuotaUsage]:
    """Return the usage of the operation's account, or of all accounts if it names none."""
    account, minute = operation.quota.account, operation.minute
    query = f"{_SUM_USAGE_SQL} {'AND account = :account' if account else ''} GROUP BY account"
    rows = connection.execute(query, {"account": account, "hour": minute - _HOUR_MINUTES, "day": minute - _DAY_MINUTES})
    return {name: QuotaUsage(hour, day) for name, hour, day in rows}
