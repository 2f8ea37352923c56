"""Rate and connection limiters for a cluster, where each instance gets a share of every limit.

The two factories are the only code in the scheduler that asks whether there is a cluster.
Waits may be ``math.inf``; see ``mtaq.storage.limit_shares.local``.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from mtaq.config import DeliverOptions
from mtaq.deliver.scheduler.connection_limiter import CLAIM_RETRY_S, TIME_SLICE_S, ConnectionLimiter, LimitedGroup
from mtaq.deliver.scheduler.counters import MINUTE_S, DeliveryCounters
from mtaq.deliver.scheduler.limiter import PathLimiter, is_active, make_rate_key
from mtaq.limits.slots import ConnectionSlots
from mtaq.rules.types.throttle import EffectiveLimits, Limit
from mtaq.rules.types.warm_up import DailyCap
from mtaq.storage.limit_shares.limit import SharedLimit, connection_limit, daily_limit, rate_limit
from mtaq.storage.limit_shares.local import LocalShares

#: Replaces ``TIME_SLICE_S`` if the instance has fewer connections than processes. Each handover leaves one unused.
SCARCE_TIME_SLICE_S = 4.0


def create_limiter(
    limits: EffectiveLimits,
    daily: DailyCap | None,
    counters: DeliveryCounters,
    get_connection_limit: Callable[[], tuple[bytes, float]] = lambda: (b"", math.inf),
) -> PathLimiter:
    """Create a cluster-wide rate limiter if the counters belong to a cluster, otherwise a single-host one.

    Args:
        get_connection_limit: Returns the connection limit's counter and size, whose handovers the rates make up for.
    """
    if counters.shares is None:
        return PathLimiter(limits, daily, counters)
    return ClusterPathLimiter(limits, daily, counters, counters.shares, get_connection_limit)


def create_connection_limiter(counters: DeliveryCounters, slots: ConnectionSlots) -> ConnectionLimiter:
    """Create a cluster-wide connection limiter if the counters belong to a cluster, otherwise a single-host one."""
    if counters.shares is None:
        return ConnectionLimiter(counters, slots)
    return ClusterConnectionLimiter(counters, slots, counters.shares)


@dataclass(frozen=True)
class ClusterPathLimiter(PathLimiter):
    """Enforces the limits of one delivery path across all instances."""

    shares: LocalShares
    get_connection_limit: Callable[[], tuple[bytes, float]]

    def try_acquire_message(self, size_bytes: int) -> float:
        """Count a message and return 0, or return the seconds to wait if a limit is reached."""
        return self._peek_daily() or super().try_acquire_message(size_bytes)

    def try_acquire_daily(self) -> bool:
        """Count a message against the daily cap; return false if the cap or the instance's share of it is used up."""
        daily = self.daily
        return daily is None or self.shares.try_acquire_daily(daily_limit(daily.counter, daily.messages))

    @property
    def is_daily_cap_reached(self) -> bool:
        """Whether all instances together have reached today's warm-up cap."""
        daily = self.daily
        return (
            daily is not None and self.shares.daily_count(daily_limit(daily.counter, daily.messages)) >= daily.messages
        )

    def next_token_s(self) -> float:
        """Estimate the seconds until the next message is allowed, requesting more cluster permits if needed."""
        if self.is_unlimited:
            return 0.0
        rate, byte_rate, now = self.limits.messages_per_minute, self.limits.bytes_per_minute, self.counters.now()
        wait_s = self._peek_daily()
        if not wait_s and is_active(byte_rate):
            wait_s = self._peek_full_rate("spread", byte_rate, 1, now)
        if not wait_s and is_active(rate):
            wait_s = self._peek("messages", rate, self.burst, now)
        return wait_s

    def backlog_s(self) -> float:
        """Return how many seconds a new message would wait, allowing for send times reserved on this instance."""
        reservations, now = self.counters.reservations, self.counters.now()
        return max(
            super().next_token_s(),
            reservations.peek(self.reservation_key, now=now),
            reservations.peek(self.standby_key, now=now),
        )

    @property
    def standby_key(self) -> bytes:
        """Identifies the schedule for messages whose reserved time was taken by another instance."""
        return b"standby " + self.reservation_key

    def _peek_daily(self) -> float:
        daily = self.daily
        return 0.0 if daily is None else self.shares.peek_daily(daily_limit(daily.counter, daily.messages))

    def _peek_full_rate(self, prefix: str, rate: Limit, burst: int, now: float) -> float:
        """Return the seconds to wait so that this instance alone does not exceed the cluster-wide rate limit."""
        wait_s = self.counters.rates.peek(make_rate_key(prefix, rate), now=now) - (burst - 1) * MINUTE_S / rate.amount
        if wait_s <= 0:
            return 0.0
        self.shares.note_backlog(_to_shared_limit(rate, burst), wait_s)
        return wait_s

    def _peek(self, prefix: str, rate: Limit, burst: int, now: float) -> float:
        return self._peek_full_rate(prefix, rate, burst, now) or self.shares.peek_rate(
            _to_shared_limit(rate, burst), burst=burst
        )

    def _catch_up_speed(self) -> float:
        limit = _to_shared_connection_limit(*self.get_connection_limit())
        return 1.0 if limit is None else self.shares.catch_up_speed(limit)

    def _try_acquire(self, prefix: str, rate: Limit | None, burst: int, now: float, speed: float = 1.0) -> float:
        if not is_active(rate):
            return 0.0
        if wait_s := self._peek(prefix, rate, burst, now):
            return wait_s
        speed *= self._catch_up_speed()
        return super()._try_acquire(prefix, rate, burst, now, speed) or self.shares.acquire_rate(
            _to_shared_limit(rate, burst), burst=burst, speed=speed
        )

    def _spread_s(self, byte_rate: Limit, size_bytes: int) -> float:
        return super()._spread_s(byte_rate, size_bytes) / self._catch_up_speed()

    def _peek_bytes(self, byte_rate: Limit, size_bytes: int, now: float) -> float:
        return self._peek_full_rate("spread", byte_rate, 1, now) or self.shares.peek_rate(
            _to_shared_limit(byte_rate), size_bytes
        )

    def _try_acquire_bytes(self, byte_rate: Limit, size_bytes: int, now: float) -> float:
        return self.shares.acquire_rate(_to_shared_limit(byte_rate), size_bytes, speed=self._catch_up_speed())


class ClusterConnectionLimiter(ConnectionLimiter):
    """Enforces the connection limit of one connection group across all instances."""

    def __init__(self, counters: DeliveryCounters, slots: ConnectionSlots, shares: LocalShares) -> None:
        super().__init__(counters, slots)
        self._shares = shares
        self._instance_share = math.inf
        self._excess = 0  # connections that this process must close for other instances
        self._share_checked_at = 0.0

    def try_claim(self, group: LimitedGroup, slot: int, options: DeliverOptions) -> float:
        """Count a connection slot against both the group's limit and this instance's share of it."""
        limit = _to_shared_connection_limit(group.counter, group.configured_connections(options))
        if limit is None:
            return super().try_claim(group, slot, options)
        wait_s = self._shares.acquire_connection(limit, slot, group.counter, int(group.max_connections(options)))
        if wait_s > 0:
            self._instance_share = self._shares.allowed_connections(limit)
        return wait_s

    def should_yield(self, group: LimitedGroup, opened_at: float, now: float, options: DeliverOptions) -> bool:
        """Return whether a connection should close in favor of another instance or process."""
        if now >= self._share_checked_at + CLAIM_RETRY_S:
            self._refresh_share(group, now, options)
        if self._excess > 0 and now - opened_at >= TIME_SLICE_S:
            self._excess -= 1
            return True
        if self._instance_share < self._counters.processes and now - opened_at < SCARCE_TIME_SLICE_S:
            return False
        return super().should_yield(group, opened_at, now, options)

    def _refresh_share(self, group: LimitedGroup, now: float, options: DeliverOptions) -> None:
        self._share_checked_at, self._instance_share, self._excess = now, math.inf, 0
        limit = _to_shared_connection_limit(group.counter, group.configured_connections(options))
        if limit is not None:
            excess = self._shares.excess_connections(limit, has_backlog=group.has_backlog(now))
            self._excess = math.ceil(excess / self._counters.processes) - len(group.yielding)
            self._instance_share = self._shares.allowed_connections(limit)

    def _fair_share(self, group: LimitedGroup, options: DeliverOptions) -> float:
        return min(super()._fair_share(group, options), self._instance_share / self._counters.processes)


def _to_shared_connection_limit(counter: bytes, connections: float) -> SharedLimit | None:
    return connection_limit(counter, int(connections)) if connections < math.inf else None


def _to_shared_limit(rate: Limit, burst: int = 1) -> SharedLimit:
    return rate_limit(rate.counter, rate.amount, MINUTE_S, burst)
