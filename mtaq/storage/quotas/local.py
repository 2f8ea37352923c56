"""Durable, host-wide recipient counts for sender quotas.

The shared rate tables may lose updates and are reset by a reboot, so quotas use SQLite: checking and charging are one
transaction, across all processes that share the directory. Counts are kept in one-minute buckets, and a bucket counts
until all of it has left the window. A limit is therefore never exceeded, but used quota may be released up to a minute
late.

Buckets in the future come from a clock that has since been corrected. They are moved to the present, or dropped if they
are more than a day ahead, so that they never count for longer than a window.

``mtaq.storage.quotas.shared`` extends this store to several hosts.
"""

from __future__ import annotations

import secrets
import sqlite3
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from mtaq.storage import catalogue
from mtaq.storage.sqlite.local_store import LocalStore, StoreSpec

HOUR_MINUTES, DAY_MINUTES = 60, 1440
#: A bucket may be this far ahead of the reader without a clock error.
MAX_SKEW_MINUTES = 1

_SUM_USAGE_SQL = f"""
SELECT account, sum(recipients * (abs(minute - :now) <= {HOUR_MINUTES})), sum(recipients) FROM usage
WHERE minute BETWEEN :now - {DAY_MINUTES} AND :now + {DAY_MINUTES}"""  # noqa: S608 - only constants
_ADD_USAGE_SQL = (
    "INSERT INTO usage VALUES (?, ?, ?)"
    " ON CONFLICT (account, minute) DO UPDATE SET recipients = recipients + excluded.recipients"
)
_SUBTRACT_USAGE_SQL = "UPDATE usage SET recipients = max(0, recipients - ?) WHERE account = ? AND minute = ?"


class Quota(NamedTuple):
    """The maximum number of recipients an account may send to per hour and per day; 0 means unlimited."""

    account: str
    per_hour: int
    per_day: int


class QuotaUsage(NamedTuple):
    """The number of recipients an account has sent to in the last hour and the last 24 hours."""

    hour: int = 0
    day: int = 0

    def plus(self, other: QuotaUsage) -> QuotaUsage:
        """Return the sum of this usage and another."""
        return QuotaUsage(self.hour + other.hour, self.day + other.day)

    def exceeded_limit(self, quota: Quota, recipients: int) -> str | None:
        """Describe the limit that would be exceeded by adding *recipients*, or return ``None`` if there is none."""
        if quota.per_day and self.day + recipients > quota.per_day:
            return f"{quota.per_day} recipients per day"
        if quota.per_hour and self.hour + recipients > quota.per_hour:
            return f"{quota.per_hour} recipients per hour"
        return None


NO_USAGE = QuotaUsage()


class QuotaCharge(NamedTuple):
    """Recipients counted against a quota. *is_shared* means that the count is in the cluster's database."""

    account: str
    minute: int
    recipients: int
    is_shared: bool = False


class QuotaExceeded(Exception):
    """The recipients would exceed the quota. The error message describes the limit."""


class QuotaStore:
    """One process's access to the quota counts. Create it after forking, and only once.

    Its methods raise ``DiskError`` on a disk error, and ``ConfigError`` if a newer version wrote the database.
    """

    def __init__(self, data_directory: Path, *, clock: Callable[[], float] = time.time) -> None:
        """Create the store; no I/O happens until it is used. *clock* returns Unix time."""
        self._clock = clock
        self._store = LocalStore(
            StoreSpec(
                name="sender quotas",
                path=data_directory / catalogue.QUOTAS_DB.relative_path,
                database=catalogue.QUOTAS_DB,
                prune=self._prune,
                prune_interval_s=600.0,
                timeout_s=15.0,  # with the timeout for publishing, this stays well within a client's own timeout
            )
        )

    def start(self) -> None:
        """Do nothing; only the cluster subclass has background tasks to start."""

    async def usage(self, quota: Quota) -> QuotaUsage:
        """Return the usage that counts against one account's quota."""
        minute = self._get_current_minute()
        usage = await self._store.read(lambda connection: _read_usage(connection, minute, quota.account))
        return usage.get(quota.account, NO_USAGE)

    async def all_usage(self) -> dict[str, QuotaUsage]:
        """Return the usage of every account that was charged in the last 24 hours."""
        if not self._store.exists():
            return {}
        minute = self._get_current_minute()
        return await self._store.read(lambda connection: _read_usage(connection, minute))

    async def charge(self, quota: Quota, recipients: int) -> QuotaCharge:
        """Atomically count *recipients* against the quota.

        Raises:
            QuotaExceeded: The recipients would exceed the quota.
        """
        return await self._charge_locally(quota, recipients, reserved=NO_USAGE)

    def refund(self, charge: QuotaCharge) -> None:
        """Undo a charge for mail that was not accepted, in the background."""
        self._store.write_later(
            lambda db: db.execute(_SUBTRACT_USAGE_SQL, (charge.recipients, charge.account, charge.minute))
        )

    async def close(self) -> None:
        """Write pending refunds and close the database."""
        await self._store.close()

    async def _charge_locally(self, quota: Quota, recipients: int, *, reserved: QuotaUsage) -> QuotaCharge:
        """Charge the quota in this host's database, without using the part that is reserved for other hosts."""
        minute = self._get_current_minute()

        def add_if_allowed(connection: sqlite3.Connection) -> str | None:
            _move_future_usage(connection, self._get_current_minute(), quota.account)
            usage = _read_usage(connection, minute, quota.account).get(quota.account, NO_USAGE)
            if (limit_description := usage.plus(reserved).exceeded_limit(quota, recipients)) is None:
                connection.execute(_ADD_USAGE_SQL, (quota.account, minute, recipients))
            return limit_description

        if (limit_description := await self._store.write(add_if_allowed)) is not None:
            raise QuotaExceeded(limit_description)
        return QuotaCharge(quota.account, minute, recipients)

    async def _export_charges(self) -> tuple[int, list[QuotaCharge]]:
        """Return a random ID that identifies this database, and its counts by account and minute."""

        def export(connection: sqlite3.Connection) -> tuple[int, list[QuotaCharge]]:
            connection.execute(catalogue.QUOTAS_IDENTITY.script)
            new_id = secrets.randbits(62) + 1
            connection.execute("INSERT INTO identity SELECT ? WHERE NOT EXISTS (SELECT 1 FROM identity)", (new_id,))
            rows = connection.execute("SELECT account, minute, recipients FROM usage").fetchall()
            return connection.execute("SELECT id FROM identity").fetchone()[0], [QuotaCharge(*row) for row in rows]

        return await self._store.write(export)

    def _get_current_minute(self) -> int:
        return int(self._clock() // 60)

    def _prune(self, connection: sqlite3.Connection) -> int:
        minute = self._get_current_minute()
        _move_future_usage(connection, minute)
        return connection.execute("DELETE FROM usage WHERE minute < ?", (minute - DAY_MINUTES,)).rowcount


def _move_future_usage(connection: sqlite3.Connection, minute: int, account: str = "") -> None:
    """Correct the future buckets of one account, or of all accounts if the account name is empty."""
    condition = f"minute > :latest {'AND account = :account' if account else ''}"
    parameters = {"latest": minute + MAX_SKEW_MINUTES, "account": account}
    rows = connection.execute(f"DELETE FROM usage WHERE {condition} RETURNING *", parameters).fetchall()  # noqa: S608
    near_rows = [(name, minute, recipients) for name, bucket, recipients in rows if bucket <= minute + DAY_MINUTES]
    connection.executemany(_ADD_USAGE_SQL, near_rows)


def _read_usage(connection: sqlite3.Connection, minute: int, account: str = "") -> dict[str, QuotaUsage]:
    """Return one account's quota usage, or that of all accounts if the account name is empty."""
    query = f"{_SUM_USAGE_SQL} {'AND account = :account' if account else ''} GROUP BY account"
    rows = connection.execute(query, {"account": account, "now": minute})
    return {name: QuotaUsage(hour, day) for name, hour, day in rows}
