"""Sender quotas that all hosts share.

Charges are made in the database, where they are exact. Each process also keeps a snapshot of every account's usage.
While the database is unavailable, it charges the host's local counts instead, up to a share of the quota remaining in
the snapshot, and uploads them afterwards. See "Sender quotas in a cluster" in docs/develop/cluster.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import time
from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path

from mtaq.model.errors import BrokerUnavailable, ConfigError
from mtaq.runtime.tasks import BackgroundTasks
from mtaq.storage import catalogue
from mtaq.storage.postgresql.batcher import Batcher
from mtaq.storage.postgresql.database import DatabaseUnavailable, SharedDatabase
from mtaq.storage.quotas.heartbeats import QuotaHeartbeats
from mtaq.storage.quotas.local import NO_USAGE, Quota, QuotaCharge, QuotaExceeded, QuotaStore, QuotaUsage
from mtaq.storage.quotas.shares import UsageSnapshot, reserve_for_other_hosts, reserve_for_shares
from mtaq.storage.quotas.tables import GONE_AFTER_S, ChargeRequest, ChargeResult, Confirmation, QuotaTables
from mtaq.storage.sqlite.file_locks import RangeLocks

#: The longest that a client waits for the database.
TIMEOUT_S = 3.0
SYNC_INTERVAL_S = 1.0
#: Other syncs read only the accounts that were charged, and so miss usage that has left its window.
FULL_SYNC_INTERVAL_S = 300.0
#: A process that has not read the usage for this long may be cut off and using its share. Charges do not wait for it.
SILENT_AFTER_S = 5.0
#: How often a waiting charge checks whether all processes have seen it.
CONFIRMATION_POLL_S = 0.2

_NO_SNAPSHOT = UsageSnapshot()


class SharedQuotaStore(QuotaStore):
    """Charges quotas in the cluster's database, and falls back on the host's local counts.

    Args:
        has_quotas: Returns whether any account has a quota. Syncing starts only then.
        heartbeats: Without them, a process that is cut off keeps its share even after it is presumed dead.
    """

    def __init__(
        self,
        data_directory: Path,
        database: SharedDatabase,
        *,
        has_quotas: Callable[[], bool],
        heartbeats: QuotaHeartbeats | None = None,
    ) -> None:
        super().__init__(data_directory)
        self._tables = QuotaTables(database)
        self._has_quotas = has_quotas
        self._heartbeats = heartbeats
        self._batcher = Batcher(self._charge_all, timeout_s=TIMEOUT_S)
        self._confirmation_batcher = Batcher(self._read_confirmations, timeout_s=TIMEOUT_S)
        self._number_lock_path = data_directory / catalogue.QUOTA_READERS_LOCK.relative_path
        self._number_lock: RangeLocks | None = None
        self._sync_lock = asyncio.Lock()
        self._tasks = BackgroundTasks()
        self._refund_tasks = BackgroundTasks()
        self._refunds_after_outage: list[QuotaCharge] = []
        self._needs_upload = True
        self._local_charges_in_progress = 0
        self._synced_at: datetime | None = None  # on the database's clock; the other times are monotonic
        self._next_full_sync_at = -math.inf
        self._failed_at: float | None = None
        self._connected_at = math.inf
        self._host_count = 0  # 0 while this host has no share
        self._is_any_reader_silent = False
        self._snapshots: dict[str, UsageSnapshot] = {}

    def start(self) -> None:
        """Start the background tasks that sync with the database and delete expired rows."""
        # If the local counts are unusable, the next charge reports that.
        self._tasks.every(SYNC_INTERVAL_S, self._sync_if_needed, ignore=(BrokerUnavailable, ConfigError))
        self._tasks.keep_running(self._tables.keep_deleting_expired)
        if (heartbeats := self._heartbeats) is not None:
            self._tasks.keep_running(
                lambda: heartbeats.run(
                    has_joined=lambda: self._synced_at is not None, is_cut_off=lambda: self._failed_at is not None
                )
            )

    async def usage(self, quota: Quota) -> QuotaUsage:
        """Return the usage that counts against one account's quota, plus the amount reserved for other hosts."""
        if self._failed_at is None:
            try:
                result, reserved = await self._batcher.submit(ChargeRequest(quota, 0))
                return result.usage.total.plus(reserved if self._is_any_reader_silent else NO_USAGE)
            except DatabaseUnavailable:
                self._record_failure()
        return (await super().usage(quota)).plus(self._reserve_for_other_hosts(quota))

    async def all_usage(self) -> dict[str, QuotaUsage]:
        """Return the usage of every account that any host charged in the last 24 hours.

        Raises:
            DatabaseUnavailable: The usage cannot be read.
        """
        return {account: usage.total for account, usage in (await self._tables.read_usage()).items()}

    async def charge(self, quota: Quota, recipients: int) -> QuotaCharge:
        """Count recipients against a quota; see ``QuotaStore.charge``.

        This takes about a second if the charge needs a part of the quota that is reserved for outages. If the database
        fails during the call, the recipients may be counted twice.
        """
        if self._failed_at is None:  # an outage lasts until a sync succeeds
            try:
                return await self._charge_shared(quota, recipients)
            except DatabaseUnavailable:
                self._record_failure()
        self._local_charges_in_progress += 1
        try:
            return await self._charge_locally(quota, recipients, reserved=self._reserve_for_other_hosts(quota))
        finally:
            self._local_charges_in_progress -= 1
            self._needs_upload = True

    def refund(self, charge: QuotaCharge) -> None:
        """Refund a quota charge in the background. If the database fails first, the charge is not refunded."""
        if charge.is_shared:
            self._refund_tasks.start(self._refund_shared(charge))
        else:
            super().refund(charge)

    async def close(self) -> None:
        """Upload the remaining local counts and give up this host's share, if the database is available."""
        await self._tasks.stop()
        await self._refund_tasks.wait()
        if self._synced_at is not None:
            with contextlib.suppress(DatabaseUnavailable, BrokerUnavailable):
                await self._upload()
                await self._tables.leave()
        if self._number_lock is not None:
            self._number_lock.close()
            self._number_lock = None
        await super().close()

    async def _charge_shared(self, quota: Quota, recipients: int) -> QuotaCharge:
        result, reserved = await self._batcher.submit(ChargeRequest(quota, recipients))
        if result.charge is None:
            raise QuotaExceeded(result.exceeded_limit)
        if (limit_description := result.usage.total.plus(reserved).exceeded_limit(quota, 0)) is not None:
            try:
                if not await self._wait_for_confirmation(quota):
                    raise QuotaExceeded(limit_description)
            except DatabaseUnavailable:
                self._refunds_after_outage.append(result.charge)
                raise
            except BaseException:
                self.refund(result.charge)
                raise
        return result.charge

    async def _wait_for_confirmation(self, quota: Quota) -> bool:
        """Wait until every process has seen the account's current usage, and so has reduced its share.

        Return false if a process is silent, or if the usage that they uploaded meanwhile exceeds the quota.
        """
        latest = await self._confirmation_batcher.submit(quota.account)
        started_at = latest.now
        while latest.all_read_at <= started_at:
            if _is_silent(latest.all_read_at, latest.now):
                return False
            await asyncio.sleep(CONFIRMATION_POLL_S)
            latest = await self._confirmation_batcher.submit(quota.account)
        return latest.total.exceeded_limit(quota, 0) is None

    async def _read_confirmations(self, accounts: Sequence[str]) -> list[Confirmation]:
        confirmations = await self._tables.read_confirmations(accounts)
        return [confirmations[account] for account in accounts]

    async def _charge_all(self, requests: Sequence[ChargeRequest]) -> list[tuple[ChargeResult, QuotaUsage]]:
        """Return each request's result, and the part of its quota that is reserved for outages."""
        await self._refund_tasks.wait()
        if self._needs_upload or self._synced_at is None:
            await self._sync()
        reserves = await self._reserve_for_shares(requests)  # first, so that the totals include the confirmed usage
        if self._is_any_reader_silent:
            requests = [each._replace(reserved=reserved) for each, reserved in zip(requests, reserves, strict=True)]
        results = await self._tables.charge(requests)
        minute = self._get_current_minute()
        for request, result in zip(requests, results, strict=True):
            self._snapshots[request.quota.account] = UsageSnapshot(*result.usage, minute)
        return list(zip(results, reserves, strict=True))

    async def _refund_shared(self, charge: QuotaCharge) -> None:
        with contextlib.suppress(DatabaseUnavailable):
            await self._tables.refund(charge)

    async def _reserve_for_shares(self, requests: Sequence[ChargeRequest]) -> list[QuotaUsage]:
        """Return each quota's reserve. The largest possible one needs no query, and will do for most accounts."""

        def needs_query(quota: Quota, recipients: int) -> bool:
            usage = self._get_snapshot(quota).total.plus(reserve_for_shares(quota))
            return self._is_any_reader_silent or bool(recipients and usage.exceeded_limit(quota, recipients))

        confirmations = await self._tables.read_confirmations(
            [quota.account for quota, recipients, _ in requests if needs_query(quota, recipients)]
        )
        confirmed = {account: each.confirmed for account, each in confirmations.items()}
        return [reserve_for_shares(each.quota, confirmed.get(each.quota.account, NO_USAGE)) for each in requests]

    def _reserve_for_other_hosts(self, quota: Quota) -> QuotaUsage:
        if not self._host_count:
            raise BrokerUnavailable("sender quotas: the database is unavailable, and this host has no share yet")
        if self._heartbeats is not None and self._heartbeats.has_share_expired:
            raise BrokerUnavailable("sender quotas: the database is unavailable, and this host's share has expired")
        return reserve_for_other_hosts(quota, self._get_snapshot(quota), self._host_count)

    def _get_snapshot(self, quota: Quota) -> UsageSnapshot:
        return self._snapshots.get(quota.account, _NO_SNAPSHOT).at(self._get_current_minute())

    def _record_failure(self) -> None:
        if self._failed_at is None:
            self._failed_at = time.monotonic()

    async def _sync_if_needed(self) -> None:
        if self._synced_at is not None or self._failed_at is not None or self._has_quotas():
            try:
                await self._sync()
            except DatabaseUnavailable:
                self._record_failure()

    async def _sync(self) -> None:
        """Upload the local counts, refresh the snapshots, and confirm both to the other processes."""
        async with self._sync_lock:
            await self._upload()
            self._take_number()
            reported_at = time.monotonic()
            readers = await self._tables.report()
            while self._refunds_after_outage:  # each is tried once, because a failed refund may have been committed
                await self._tables.refund(self._refunds_after_outage.pop())
            is_full_sync = reported_at >= self._next_full_sync_at
            usage = await self._tables.read_usage(None if is_full_sync else self._synced_at)

            if self._failed_at is not None or self._synced_at is None:
                self._connected_at, self._failed_at = reported_at, None
            if is_full_sync:
                self._snapshots.clear()
                self._next_full_sync_at = reported_at + FULL_SYNC_INTERVAL_S
            minute = self._get_current_minute()
            self._snapshots |= {account: UsageSnapshot(*each, minute) for account, each in usage.items()}
            # A new host has no share until the others have reduced theirs.
            self._host_count = readers.host_count if readers.all_read_at >= readers.joined_at else 0
            self._is_any_reader_silent = _is_silent(readers.all_read_at, readers.now)
            self._synced_at = readers.now
            if not (self._needs_upload or self._local_charges_in_progress):
                await self._confirm(readers.now, reported_at)

    async def _confirm(self, read_at: datetime, reported_at: float) -> None:
        """Confirm this process's snapshot, and remove the processes that are presumed dead."""
        # Live processes look gone too after a database outage, and while they are cut off.
        heard_at = -math.inf if self._heartbeats is None else self._heartbeats.heard_at
        is_settled = reported_at - max(self._connected_at, heard_at) >= GONE_AFTER_S
        await self._tables.confirm(read_at, may_remove_gone=is_settled)
        if self._heartbeats is not None:
            self._heartbeats.contact_at = reported_at

    def _take_number(self) -> None:
        """Take the host's lowest free process number, so that a restarted process replaces the one that died."""
        if self._number_lock is not None:
            return
        try:
            lock = RangeLocks(self._number_lock_path)
            self._tables.number = next(filter(lock.try_lock, itertools.count()))
        except OSError as error:
            raise BrokerUnavailable(f"sender quotas: cannot lock {self._number_lock_path}: {error.strerror}") from error
        self._number_lock = lock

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


def _is_silent(read_at: datetime, now: datetime) -> bool:
    return (now - read_at).total_seconds() > SILENT_AFTER_S
