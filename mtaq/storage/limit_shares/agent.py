"""Synchronize an instance's shares of the cluster-wide delivery limits with the database.

Every delivery worker sends its own permit requests to the database. The worker that holds a file lock is the instance's
*agent*: several times a second it reads all pools in one query, and saves its changes in another.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import time
from collections import Counter
from functools import partial
from pathlib import Path

from mtaq.runtime.tasks import BackgroundTasks, wait_for_event
from mtaq.storage import catalogue
from mtaq.storage.limit_shares.limit import Kind, SharedLimit
from mtaq.storage.limit_shares.local import LocalShares
from mtaq.storage.limit_shares.rebalance import Grant, Rebalancer, restore_home_share
from mtaq.storage.limit_shares.records import ROSTER_KEY, Holder, PermitPool, Roster, pool_key
from mtaq.storage.limit_shares.store import REPORT_INTERVAL_S, RecordChange, ShareStore, Snapshot
from mtaq.storage.limit_shares.table import BUCKETS, Share
from mtaq.storage.postgresql.database import DatabaseUnavailable, SharedDatabase
from mtaq.storage.postgresql.lease import Lease, read_instance_id
from mtaq.storage.sqlite.file_locks import RangeLocks
from mtaq.telemetry.events import EventLog

#: The pause between rounds: while permits are changing hands, normally, and at most.
FAST_INTERVAL_S, INTERVAL_S, MAX_INTERVAL_S = 0.1, 0.25, 1.5
#: With many pools or limits in use, rounds and usage reports slow down to stay within these fractions of a CPU.
ROUND_CPU_FRACTION, USAGE_CPU_FRACTION = 0.05, 0.005
#: How long a starting worker waits for the instance to get partitions, and a stopping one to hand them over.
HANDOVER_TIMEOUT_S = 2.0
#: The period covered by a rate's reported usage.
USAGE_WINDOW_S = 61.0


class ShareAgent:
    """A delivery worker's background task that syncs the instance's shares of delivery limits with the database."""

    def __init__(
        self,
        shares: LocalShares,
        database: SharedDatabase,
        lease: Lease,
        events: EventLog,
        *,
        run_directory: Path,
        data_directory: Path,
    ) -> None:
        self.store = ShareStore(database)
        self._shares = shares
        self._lease = lease
        self._instance = lease.instance
        self._data_directory_id = read_instance_id(data_directory)
        self._lock_path = run_directory / catalogue.DELIVERY_SHARES_LOCK
        self._lock: RangeLocks | None = None  # set while this worker is the agent
        self._managed_limits: dict[str, SharedLimit] = {}
        #: The permits that this instance holds for certain, whether or not its last write was committed.
        self._held_permits: dict[str, int] = {}
        #: The version and local allowance of daily pools that needed no move, to skip them until either changes.
        self._unchanged_pools: dict[str, tuple[int, int]] = {}
        #: Whether an earlier write may still be committed. Rewriting every record then makes it fail.
        self._must_rewrite = True
        self._reported_at = self._next_usage_count_at = self._permits_kept_at = -math.inf
        self._has_waiting_instance = False  # whether an instance is waiting for its first permits of a pool
        self._stopping = False
        self._tasks = BackgroundTasks(events)

    async def start(self) -> None:
        """Start syncing, and wait briefly for the instance to be assigned its partitions of the delivery limits.

        Start the worker's lease before calling this.
        """
        shares, started_at = self._shares, self._shares.now()
        self._tasks.keep_running(self._run)
        while shares.now() - started_at < HANDOVER_TIMEOUT_S:
            if shares.table.partitions and shares.table.synced_at >= started_at:
                break
            await asyncio.sleep(0.02)

    async def stop(self) -> None:
        """Stop syncing. If this is the instance's last worker, hand its shares over to the other instances.

        Stop the worker's lease before calling this, or the shares are not handed over.
        """
        if self._tasks:
            await self._tasks.stop()
            self._resign()  # another worker may turn out to be the last
            with contextlib.suppress(DatabaseUnavailable, OSError):
                await self._leave()
        self._resign()

    async def sync(self) -> float:
        """Sync with the database once, and return the number of seconds until the next round.

        Raises:
            DatabaseUnavailable: The instance goes on with the permits that it holds.
            TimeoutError: A share is locked by a stalled worker.
        """
        try:
            await self._send_requests()
            if not self._become_agent():
                return INTERVAL_S
            await self._report()
            return await self._rebalance(await self.store.read())
        except DatabaseUnavailable:
            self._keep_held_permits()
            raise

    async def _run(self) -> None:
        has_requests = self._shares.has_requests
        while True:
            has_requests.clear()
            try:
                interval_s = await self.sync()
            except (DatabaseUnavailable, OSError):  # a locked share, or no file descriptor for the lock
                interval_s = INTERVAL_S
            # The jitter keeps agents from colliding again. A request ends the pause early, unless rounds are costly.
            pause_s = interval_s * random.uniform(0.8, 1.2)  # noqa: S311
            min_pause_s = pause_s if interval_s > INTERVAL_S else FAST_INTERVAL_S / 2
            await asyncio.sleep(min_pause_s)
            await wait_for_event(has_requests, pause_s - min_pause_s)

    async def _leave(self) -> None:
        if self._instance in (await self.store.read()).alive or not self._become_agent():
            return
        self._stopping = True
        deadline = time.monotonic() + HANDOVER_TIMEOUT_S
        while time.monotonic() < deadline:
            await self._send_requests()
            snapshot = await self.store.read()
            if self._instance not in _parse_roster(snapshot).partitions:
                return
            await self._rebalance(snapshot)
            await asyncio.sleep(0.02)

    def _become_agent(self) -> bool:
        if self._lock is not None:
            return True
        lock = RangeLocks(self._lock_path)
        if not lock.try_lock(0):
            lock.close()
            return False
        self._lock, self._must_rewrite = lock, True
        managed_limits = (share.limit for share in self._shares.table.scan(self._shares.now()) if share.is_managed)
        self._managed_limits = {pool_key(limit): limit for limit in managed_limits}
        self._held_permits.clear()
        self._unchanged_pools.clear()
        return True

    def _resign(self) -> None:
        if self._lock is not None:
            self._lock.close()
            self._lock = None

    async def _send_requests(self) -> None:
        requests, self._shares.requests = self._shares.requests, {}
        if requests:
            await self.store.create({pool_key(limit): PermitPool(limit).encode() for limit in requests.values()})

    async def _report(self) -> None:
        now = self._shares.now()
        if now - self._reported_at < REPORT_INTERVAL_S:
            return
        usage = None
        if now >= self._next_usage_count_at:
            started_at = time.thread_time()
            usage = self._count_usage(now)
            self._next_usage_count_at = now + (time.thread_time() - started_at) / USAGE_CPU_FRACTION
        await self.store.report(self._instance, usage)
        self._reported_at = now
        self._unchanged_pools.clear()  # time alone can call for a move

    def _count_usage(self, now: float) -> Counter[bytes]:
        usage = self._shares.slots.count_by_tag()
        for share in self._shares.table.scan(now, used_since=now - USAGE_WINDOW_S, kind=Kind.RATE):
            usage[share.tag] += sum(share.counts[: math.ceil(BUCKETS * USAGE_WINDOW_S / share.window_s) + 1])
        return usage

    async def _rebalance(self, snapshot: Snapshot) -> float:
        """Update this instance's partitions and pooled permits; return the seconds until the next round."""
        if ROSTER_KEY not in snapshot.records:
            await self.store.create({ROSTER_KEY: Roster().encode()})
            return FAST_INTERVAL_S
        started_at, table, instance = time.thread_time(), self._shares.table, self._instance
        roster = _parse_roster(snapshot)
        owned_partitions = roster.partitions.get(instance, 0)
        kept_partitions = 0 if self._stopping else owned_partitions & roster.assigned_to(instance)
        # Releasing partitions waits for the round after the one that stopped their use, so that it sees all usage.
        may_release = not table.partitions & ~kept_partitions
        table.partitions &= kept_partitions
        is_member = instance in roster.members
        changes: list[RecordChange] = []
        grants: dict[str, tuple[Grant, int]] = {}
        if is_member:
            rebalancer = Rebalancer(
                shares=self._shares,
                instance=instance,
                data_id=self._data_directory_id,
                now=snapshot.now,
                owned=owned_partitions,
                kept=kept_partitions,
                orphaned=roster.orphaned,
                members=roster.members,
                responsive=roster.members & snapshot.reporting | {instance},
                is_leaving=self._stopping,
            )
            changes, grants = self._rebalance_pools(snapshot, rebalancer)
            if (
                (kept_partitions != owned_partitions or self._stopping)
                and self._request_pools_for_used_permits(snapshot, kept_partitions)
                and may_release
            ):
                roster.partitions[instance] = kept_partitions
                if self._stopping:
                    roster.remove(instance)
        if instance in roster.partitions or not self._stopping:
            roster.join(instance)
        if self._lease.is_settled and not self._stopping:
            roster.remove_dead(snapshot.alive | {instance}, snapshot.now)
        version, old_roster = snapshot.records[ROSTER_KEY]
        if self._must_rewrite or roster.encode() != old_roster:
            changes.append(RecordChange(ROSTER_KEY, version, roster.encode()))
        cpu_s = time.thread_time() - started_at

        failed_keys = await self._save(changes)
        for key in grants.keys() - failed_keys:
            self._apply_grant(key, *grants[key])
        if is_member and ROSTER_KEY not in failed_keys:
            table.partitions, table.synced_at = kept_partitions, self._shares.now()
        is_handover_pending = (
            bool(failed_keys)
            or kept_partitions != owned_partitions
            or kept_partitions != roster.partitions.get(instance)
            or not kept_partitions
        )
        interval_s = FAST_INTERVAL_S if is_handover_pending or self._has_waiting_instance else INTERVAL_S
        return min(max(interval_s, cpu_s / ROUND_CPU_FRACTION), MAX_INTERVAL_S)

    def _rebalance_pools(
        self, snapshot: Snapshot, rebalancer: Rebalancer
    ) -> tuple[list[RecordChange], dict[str, tuple[Grant, int]]]:
        """Rebalance every permit pool; return the database changes, and each pool's grant and held permit count.

        A grant is a function that updates the local share. If a pool's change cannot be saved, its grant and
        permit count must not be applied.
        """
        changes: list[RecordChange] = []
        deleted_keys = self._managed_limits.keys() - snapshot.records.keys()
        grants: dict[str, tuple[Grant, int]] = dict.fromkeys(deleted_keys, (restore_home_share, 0))
        self._has_waiting_instance = False
        for key, (version, record) in snapshot.records.items():
            if key == ROSTER_KEY or self._is_unchanged(key, version):
                continue
            pool = PermitPool.decode(record)
            self._managed_limits[key] = pool.limit
            grant, holder = rebalancer.rebalance(pool), pool.holders.get(self._instance, Holder())
            grants[key] = (grant, holder.held)
            self._held_permits[key] = min(self._held_permits.get(key, 0), holder.held)
            self._has_waiting_instance |= any(each.step > each.held for each in pool.holders.values())
            new_record = None if rebalancer.is_finished(pool) else pool.encode()
            if new_record != record or self._must_rewrite:
                changes.append(RecordChange(key, version, new_record))
            elif pool.limit.kind is Kind.DAILY and not holder.step:
                self._unchanged_pools[key] = (version, holder.held)
        return changes, grants

    def _is_unchanged(self, key: str, version: int) -> bool:
        if key not in self._unchanged_pools or self._must_rewrite:
            return False
        now = self._shares.now()
        share = self._shares.table.read(self._managed_limits[key], now)
        return self._unchanged_pools[key] == (version, share.allowed) and now >= share.wanted_until

    def _request_pools_for_used_permits(self, snapshot: Snapshot, kept_partitions: int) -> bool:
        """Request a pool for each limit that is using permits from the partitions being handed over.

        The pool tells the next owner of those partitions that the permits are still in use. Return whether all
        such limits are already pooled.
        """
        connections, is_complete = self._shares.slots.count_by_tag(), True
        for share in self._shares.table.scan(self._shares.now()):
            limit = share.limit
            used_permits = connections[limit.tag] if limit.kind is Kind.CONNECTIONS else sum(share.counts)
            if limit.kind is Kind.DAILY or max(used_permits, share.allowed) <= limit.permits_in(kept_partitions):
                continue
            row = snapshot.records.get(pool_key(limit))
            if row is None or self._instance not in PermitPool.decode(row[1]).holders:
                self._shares.request(limit)
                is_complete = False
        return is_complete

    async def _save(self, changes: list[RecordChange]) -> set[str]:
        """Save *changes*; return the keys of those that conflicted with another instance's changes."""
        if not changes:
            return set()
        self._must_rewrite = True
        failed_keys = {change.key for change in changes} - await self.store.swap(changes)
        self._must_rewrite = False
        return failed_keys

    def _apply_grant(self, key: str, grant: Grant, held: int) -> None:
        self._shares.table.update(self._managed_limits[key], self._shares.now(), grant)
        self._held_permits[key] = held
        if grant is restore_home_share:
            del self._managed_limits[key], self._held_permits[key]
            self._unchanged_pools.pop(key, None)

    def _keep_held_permits(self) -> None:
        """During an outage, resume using the permits that were about to be handed over.

        Repeating this also keeps the table from evicting managed shares, which would bring back lent permits.
        """
        now = self._shares.now()
        if self._lock is not None and now - self._permits_kept_at >= REPORT_INTERVAL_S:
            self._permits_kept_at = now
            for key, limit in self._managed_limits.items():
                with contextlib.suppress(TimeoutError):
                    self._shares.table.update(
                        limit, now, partial(_allow_held_permits, held=self._held_permits.get(key, 0))
                    )


def _allow_held_permits(share: Share, held: int) -> None:
    if share.kind != Kind.DAILY:  # those permits are used up, not reused
        share.allowed = max(share.allowed, held)


def _parse_roster(snapshot: Snapshot) -> Roster:
    return Roster.decode(snapshot.records[ROSTER_KEY][1]) if ROSTER_KEY in snapshot.records else Roster()
