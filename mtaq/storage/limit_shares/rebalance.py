"""Rebalance one instance's share of a pool: publish its demand, give up excess permits, and take free ones.

An instance stops using permits *before* the pool says that it gave them up, and starts using them only *after* the pool
says that it holds them. A limit is therefore never exceeded, no matter which step fails.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Set
from dataclasses import dataclass, replace

from mtaq.storage.limit_shares.allocation import allocate
from mtaq.storage.limit_shares.limit import Kind
from mtaq.storage.limit_shares.local import LONG_WAIT_S, LocalShares
from mtaq.storage.limit_shares.records import Holder, PermitPool
from mtaq.storage.limit_shares.table import BUCKETS, Share

#: A pool is dissolved once no instance has needed more than its own permits for this long.
BUSY_S = 5.0
#: How long an instance keeps permits that are too few to share, while others wait for them.
TURN_S = {Kind.CONNECTIONS: 8.0, Kind.RATE: 1.0, Kind.DAILY: 1.0}
#: Idle instances together keep less than this fraction of a limit, for single messages and for outages.
FLOOR_FRACTION = 0.04
#: An instance that has just sent a message keeps this many spare permits for each one in use.
HEADROOM_FRACTION, HEADROOM_S = 0.05, 3.0
#: A saturated instance is lagging if it used less than this fraction of an equal share of the rate in the last buckets.
LAGGING_FRACTION, LAGGING_BUCKETS = 0.85, 4
#: The fraction of a daily cap that an instance holds at a time. It is lost for the day if the instance dies.
DAILY_SLICE = 1 / 30
#: How long a new daily pool waits for the counts of instances that do not answer.
DAILY_COUNTS_WAIT_S = 2.0

_DAY_S, _HOUR_S = 86_400, 3600

#: The change to make to the local share once the pool has been saved.
Grant = Callable[[Share], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Rebalancer:
    """Rebalances this instance's shares, based on one snapshot of the cluster.

    Attributes:
        data_id: Identifies the data directory, which has the daily counts.
        now: The database's time.
        owned: The partitions that this instance owns.
        kept: The owned partitions that it is not handing over to another instance.
        orphaned: The partitions of dead instances.
        members: The instances that have neither left nor died.
        responsive: The members that have reported to the database recently. Unresponsive members keep their permits.
    """

    shares: LocalShares
    instance: str
    data_id: str
    now: float
    owned: int
    kept: int
    orphaned: int
    members: Set[str]
    responsive: Set[str]
    is_leaving: bool

    def rebalance(self, pool: PermitPool) -> Grant:
        """Recalculate this instance's permits in the pool, and immediately stop using any that it gives up.

        Return a function that grants the new permits once the pool has been saved.

        Raises:
            TimeoutError: The local share is locked.
        """
        share = self.shares.table.read(pool.limit, self.shares.now())
        if not pool.busy_until:
            pool.busy_until = self.now + BUSY_S
        if pool.limit.kind is Kind.DAILY:
            return self._rebalance_daily(pool, share)

        limit, was_holder = pool.limit, self.instance in pool.holders
        self._expire_departed(pool)
        holder = pool.holders.setdefault(self.instance, Holder())
        self._publish_demand(pool, holder, share)
        if pool.busy_until < self.now + BUSY_S / 2 and any(each.need > each.home for each in pool.holders.values()):
            pool.busy_until = self.now + BUSY_S
        is_busy = self.now < pool.busy_until
        if not (was_holder or is_busy or pool.partitions & self.owned):
            del pool.holders[self.instance]
            return restore_home_share

        holder.held += limit.permits_in(self.owned & ~pool.partitions)
        pool.partitions |= self.owned
        if limit.kind is Kind.CONNECTIONS and is_busy:  # a dead instance has no connections
            pool.partitions |= self.orphaned
        active_holders = self._active_holders(pool)
        available_permits = pool.unheld + sum(each.held for each in active_holders.values())
        target = allocate(
            available_permits, active_holders, floor=int(limit.permits * FLOOR_FRACTION / len(active_holders))
        )[self.instance]
        if self.is_leaving or not is_busy:
            target = min(target, holder.home)

        def restrict(share: Share) -> int:
            share.is_managed, share.allowed = True, min(share.allowed, target)
            return self._count_used(share)

        used = self.shares.table.update(limit, self.shares.now(), restrict)
        holder.held = min(max(target, used), holder.held + pool.unheld)
        self._update_turn(pool, holder, target, is_served=self._is_served(holder, share, used))
        holder.free_at = self._free_at(holder, share, used)
        if not is_busy and self.kept == self.owned and used <= holder.home <= holder.held + pool.unheld:
            del pool.holders[self.instance]
            pool.partitions &= ~self.owned
            return restore_home_share

        allowed, retry_in_s = min(target, holder.held), self._next_free_at(pool) - self.now
        other_saturated_count = sum(
            each.is_saturated and not each.is_lagging for each in active_holders.values() if each is not holder
        )
        pace = available_permits // (1 + other_saturated_count)

        def grant(share: Share) -> None:
            share.is_managed, share.allowed, share.pace = True, allowed, pace
            share.retry_at = self.shares.now() + retry_in_s if retry_in_s > 0 else 0.0

        return grant

    def is_finished(self, pool: PermitPool) -> bool:
        """Return whether *pool* can be deleted."""
        if pool.limit.kind is Kind.DAILY:  # the margin covers hosts whose day ends a little later
            return self.now >= math.ceil((pool.busy_until + _HOUR_S) / _DAY_S) * _DAY_S + _HOUR_S
        return not pool.holders and not pool.partitions and self.now >= pool.busy_until

    def _count_used(self, share: Share) -> int:
        return self.shares.slots.count_tagged(share.tag) if share.kind == Kind.CONNECTIONS else sum(share.counts)

    def _active_holders(self, pool: PermitPool) -> dict[str, Holder]:
        return {instance: holder for instance, holder in pool.holders.items() if instance in self.responsive}

    def _expire_departed(self, pool: PermitPool) -> None:
        """Return the permits of departed instances to the pool, once they can no longer be in use."""
        for instance, holder in list(pool.holders.items()):
            if instance in self.members:
                holder.expires_at = 0.0
                continue
            expires_at = holder.expires_at or self.now + pool.limit.window_s
            if holder.held and self.now < expires_at:
                pool.holders[instance] = Holder(holder.held, holder.held, free_at=expires_at, expires_at=expires_at)
            else:
                del pool.holders[instance]

    def _publish_demand(self, pool: PermitPool, holder: Holder, share: Share) -> None:
        limit, used, local_now = pool.limit, self._count_used(share), self.shares.now()
        holder.home = limit.permits_in(self.kept)
        holder.step = self._waiting_step(share)
        holder.is_saturated = not self.is_leaving and local_now < share.saturated_until
        holder.is_lagging = holder.is_saturated and self._is_lagging(pool, share, local_now)
        if holder.is_lagging:  # enough to speed up before more permits can arrive
            need = used + 2 * max(holder.step, share.last_amount, limit.permits // BUCKETS)
        elif holder.is_saturated:
            need = limit.permits
        elif limit.kind is Kind.CONNECTIONS:
            need = 2 * used + 1 if holder.step else used  # as fast as the dispatcher ramps up
        elif holder.step:
            need = used + max(holder.step, limit.permits // BUCKETS)
        else:
            need = used + (int(used * HEADROOM_FRACTION) if local_now - share.paced_at < HEADROOM_S else 0)
        holder.need = min(need, limit.permits)
        holder.turn_at = (holder.turn_at or self.now) if holder.step else 0.0

    def _is_lagging(self, pool: PermitPool, share: Share, local_now: float) -> bool:
        """Return whether this saturated instance leaves much of its part of the rate unused.

        Two messages in quick succession are enough to saturate an instance, even if it has little mail or CPU time.
        """
        saturated_count = sum(each.is_saturated for each in self._active_holders(pool).values())
        elapsed_buckets = LAGGING_BUCKETS + local_now * BUCKETS / share.window_s - share.bucket
        equal_share = share.permits / saturated_count * elapsed_buckets / BUCKETS
        recently_used = sum(share.counts[: LAGGING_BUCKETS + 1])
        return recently_used + share.last_amount < LAGGING_FRACTION * equal_share  # the next message may be almost due

    def _waiting_step(self, share: Share) -> int:
        return share.step if self.shares.now() < share.wanted_until and not self.is_leaving else 0

    def _is_served(self, holder: Holder, share: Share, used: int) -> bool:
        if share.kind == Kind.CONNECTIONS:
            return used > 0
        return self.shares.now() - share.paced_at < self.now - holder.turn_at

    def _update_turn(self, pool: PermitPool, holder: Holder, target: int, *, is_served: bool) -> None:
        """Move this instance to the back of the line for scarce permits once its turn is over."""
        if not (holder.step and target):
            holder.served_at = 0.0
        elif not holder.served_at:
            holder.served_at = self.now if is_served else 0.0
        elif self.now - holder.served_at >= TURN_S[pool.limit.kind]:
            holder.turn_at, holder.served_at = self.now, 0.0

    def _free_at(self, holder: Holder, share: Share, used: int) -> float:
        wait_s = share.free_in_s(1, self.shares.now()) if share.kind == Kind.RATE and used >= holder.held > 0 else 0.0
        if wait_s <= LONG_WAIT_S:
            return 0.0
        return holder.free_at if abs(self.now + wait_s - holder.free_at) < 1 else self.now + wait_s  # fewer writes

    def _next_free_at(self, pool: PermitPool) -> float:
        """Return when the next permit in the cluster becomes free, or 0 if one may be free at any moment."""
        if pool.unheld > 0 or not self.responsive <= pool.holders.keys():
            return 0.0
        unresponsive_members = self.members - self.responsive
        free_times = [
            holder.free_at
            for instance, holder in pool.holders.items()
            if holder.held and instance not in unresponsive_members
        ]
        return min(free_times, default=0.0)

    def _rebalance_daily(self, pool: PermitPool, share: Share) -> Grant:
        """Rebalance a daily cap: report this instance's message count, and top up its share of permits."""
        holder = pool.holders.setdefault(self.instance, Holder())
        holder.step = self._waiting_step(share)
        if holder.step:  # the waiting message knows the current cap
            pool.limit = replace(pool.limit, permits=share.permits)
        limit = pool.limit
        holder.home = 0 if self.is_leaving else math.ceil(limit.permits * DAILY_SLICE)
        holder.need = holder.home if holder.step else 0
        pool.partitions |= self.owned | self.orphaned

        def restrict(ceiling: int) -> None:
            def lower_share(share: Share) -> tuple[int, int]:
                share.is_managed, share.allowed = True, min(share.allowed, ceiling) if share.is_managed else 0
                return share.allowed, self.shares.daily_counts.count(limit.counter)

            holder.held, count = self.shares.table.update(limit, self.shares.now(), lower_share)
            pool.counts[self.data_id] = max(count, pool.counts.get(self.data_id, 0))

        restrict(holder.held)
        active_holders = self._active_holders(pool)
        has_all_counts = self.members <= pool.holders.keys()
        may_grant = has_all_counts or self.now >= pool.busy_until - BUSY_S + DAILY_COUNTS_WAIT_S
        available_permits = pool.unheld + sum(each.held for each in active_holders.values()) if may_grant else 0
        target = allocate(max(available_permits, 0), active_holders)[self.instance]
        if target < holder.held:
            restrict(target)
        extra_permits = max(0, min(target - holder.held, pool.unheld))
        holder.held += extra_permits
        lost_permits = sum(each.held for instance, each in pool.holders.items() if instance not in self.members)
        spent = sum(pool.counts.values()) + lost_permits

        def grant(share: Share) -> None:
            share.allowed += extra_permits
            share.spent = spent

        return grant


def restore_home_share(share: Share) -> None:
    """Reset a share to its default: the permits of the instance's own partitions, with none lent or borrowed."""
    share.is_managed, share.retry_at, share.spent = False, 0.0, 0
