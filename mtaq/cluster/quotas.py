"""Sender quotas that all hosts share.

Charges are made in the database, where they are exact. Each process also keeps a snapshot of every account's usage.
While the database is unavailable, it charges the host's local counts instead, up to an equal share of the quota
remaining in the snapshot, and uploads them afterwards. Connected hosts leave the shares of silent hosts unused.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path

from mtaq.broker.quotas import Quota, QuotaCharge, QuotaExceeded, QuotaStore, QuotaUsage
from mtaq.cluster.batcher import Batcher
from mtaq.cluster.database import DatabaseUnavailable, SharedDatabase
from mtaq.cluster.quota_shares import (
    HostCounts,
    UsageSnapshot,
    count_hosts,
    reserve_for_other_hosts,
    reserve_for_silent_hosts,
)
from mtaq.cluster.quota_tables import ChargeRequest, ChargeResult, QuotaTables
from mtaq.model.errors import BrokerUnavailable, ConfigError

#: The longest that a client waits for the database.
TIMEOUT_S = 3.0
SYNC_INTERVAL_S = 1.0
#: Other syncs read only the accounts that were charged, and so miss usage that has left its window.
FULL_SYNC_INTERVAL_S = 300.0

_NO_SNAPSHOT = UsageSnapshot()


def open_quota_store(
    data_directory: Path, database: SharedDatabase | None, *, has_quotas: Callable[[], bool] = lambda: False
) -> QuotaStore:
    """Return the cluster's quota store, or this host's local one if there is no *database*."""
    if database is None:
        return QuotaStore(data_directory)
    return SharedQuotaStore(data_directory, database, has_quotas=has_quotas)


class SharedQuotaStore(QuotaStore):
    """Charges quotas in the cluster's database, and falls back on the host's local counts.

    Args:
        has_quotas: Returns whether any account has a quota. Syncing starts only then.
    """

    def __init__(self, data_directory: Path, database: SharedDatabase, *, has_quotas: Callable[[], bool]) -> None:
        super().__init__(data_directory)
        self._tables = QuotaTables(database)
        self._has_quotas = has_quotas
        self._batcher = Batcher(self._charge_all, timeout_s=TIMEOUT_S)
        self._sync_lock = asyncio.Lock()
        self._tasks: list[asyncio.Task[None]] = []
        self._refund_tasks: set[asyncio.Task[None]] = set()
        self._needs_upload = True
        self._synced_at: datetime | None = None  # on the database's clock; the other times are monotonic
        self._next_full_sync_at = -math.inf
        self._failed_at: float | None = None
        self._recovered_at = -math.inf
        self._outage_s = 0.0
        self._host_counts = HostCounts()
        self._snapshots: dict[str, UsageSnapshot] = {}
        self._snapshots_before_silence: dict[str, UsageSnapshot] = {}

    def start(self) -> None:
        """Start the background tasks that sync with the database and delete expired rows."""
        self._tasks = [asyncio.create_task(job) for job in (self._keep_syncing(), self._tables.keep_deleting_expired())]

    async def usage(self, quota: Quota) -> QuotaUsage:
        """Return the usage that counts against one account's quota, plus the amount reserved for other hosts."""
        if (result := await self._try_database(ChargeRequest(quota, 0))) is not None:
            return result.usage.total.plus(self._reserve_for_silent_hosts(quota))
        return (await super().usage(quota)).plus(self._reserve_for_other_hosts(quota))

    async def all_usage(self) -> dict[str, QuotaUsage]:
        """Return the usage of every account that any host charged in the last 24 hours.

        Raises:
            DatabaseUnavailable: The usage cannot be read.
        """
        return {account: usage.total for account, usage in (await self._tables.read_usage()).items()}

    async def charge(self, quota: Quota, recipients: int) -> QuotaCharge:
        """Count recipients against a quota; see ``QuotaStore.charge``.

        If the database fails during the call, the recipients may be counted twice.
        """
        result = await self._try_database(ChargeRequest(quota, recipients))
        if result is None:
            try:
                return await self._charge_locally(quota, recipients, reserved=self._reserve_for_other_hosts(quota))
            finally:
                self._needs_upload = True
        if result.charge is None:
            raise QuotaExceeded(result.exceeded_limit)
        return result.charge

    def refund(self, charge: QuotaCharge) -> None:
        """Refund a quota charge in the background. If the database fails first, the charge is not refunded."""
        if charge.is_shared:
            task = asyncio.create_task(self._refund_shared(charge))
            self._refund_tasks.add(task)
            task.add_done_callback(self._refund_tasks.discard)
        else:
            super().refund(charge)

    async def close(self) -> None:
        """Upload the remaining local counts and give up this host's share, if the database is available."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, *self._refund_tasks, return_exceptions=True)
        if self._synced_at is not None:
            with contextlib.suppress(DatabaseUnavailable, BrokerUnavailable):
                await self._upload()
                await self._tables.leave()
        await super().close()

    async def _try_database(self, request: ChargeRequest) -> ChargeResult | None:
        """Send a charge request to the database and return the result, or ``None`` during an outage.

        An outage lasts until a sync succeeds.
        """
        if self._failed_at is None:
            try:
                return await self._batcher.submit(request)
            except DatabaseUnavailable:
                self._record_failure()
        return None

    async def _charge_all(self, requests: Sequence[ChargeRequest]) -> list[ChargeResult]:
        if self._refund_tasks:
            await asyncio.wait(self._refund_tasks)
        if self._needs_upload or self._synced_at is None:
            await self._sync()
        requests = [each._replace(reserved=self._reserve_for_silent_hosts(each.quota)) for each in requests]
        results = await self._tables.charge(requests)
        minute = self._get_current_minute()
        for request, result in zip(requests, results, strict=True):
            self._snapshots[request.quota.account] = UsageSnapshot(*result.usage, minute)
        return results

    async def _refund_shared(self, charge: QuotaCharge) -> None:
        with contextlib.suppress(DatabaseUnavailable):
            await self._tables.refund(charge)

    def _reserve_for_silent_hosts(self, quota: Quota) -> QuotaUsage:
        snapshot = self._snapshots_before_silence.get(quota.account, _NO_SNAPSHOT)
        return reserve_for_silent_hosts(quota, snapshot.at(self._get_current_minute()), self._host_counts)

    def _reserve_for_other_hosts(self, quota: Quota) -> QuotaUsage:
        if self._synced_at is None:
            raise BrokerUnavailable("sender quotas: current usage is unknown because the database is unavailable")
        snapshot = self._snapshots.get(quota.account, _NO_SNAPSHOT)
        return reserve_for_other_hosts(quota, snapshot.at(self._get_current_minute()), self._host_counts)

    def _record_failure(self) -> None:
        if self._failed_at is None:
            self._failed_at = time.monotonic()

    async def _keep_syncing(self) -> None:
        while True:
            if self._synced_at is not None or self._failed_at is not None or self._has_quotas():
                try:
                    await self._sync()
                except DatabaseUnavailable:
                    self._record_failure()
                except (BrokerUnavailable, ConfigError):
                    pass  # the local counts are unusable; the next charge reports that
            await asyncio.sleep(SYNC_INTERVAL_S)

    async def _sync(self) -> None:
        """Upload the local counts, report to the other hosts, and refresh the snapshots."""
        async with self._sync_lock:
            await self._upload()  # first, because the report releases this host's share
            reported_at = time.monotonic()
            database_time, peer_ages_s = await self._tables.report()
            is_full_sync = reported_at >= self._next_full_sync_at
            usage = await self._tables.read_usage(None if is_full_sync else self._synced_at)

            if self._failed_at is not None:
                self._outage_s, self._recovered_at = reported_at - self._failed_at, reported_at
                self._failed_at = None
            minute = self._get_current_minute()
            snapshots = {account: UsageSnapshot(*each, minute) for account, each in usage.items()}
            hosts = count_hosts(peer_ages_s, connected_s=reported_at - self._recovered_at, outage_s=self._outage_s)
            if hosts.silent and not self._host_counts.silent:
                self._snapshots_before_silence = dict(snapshots if self._synced_at is None else self._snapshots)
            if is_full_sync:
                self._snapshots.clear()
                self._next_full_sync_at = reported_at + FULL_SYNC_INTERVAL_S
            self._snapshots |= snapshots
            self._host_counts, self._synced_at = hosts, database_time

    async def _upload(self) -> None:
        if not self._needs_upload:
            return
        self._needs_upload = False  # before the export, so that a charge made meanwhile is uploaded next time
        try:
            self._tables.origin, charges = await self._export_charges()
            await self._tables.upload(charges)
        except BaseException:
            self._needs_upload = True
            raise
