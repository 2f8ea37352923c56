"""Rate limiting for one delivery path in a cluster, where each instance gets a share of every limit.

Waits may be ``math.inf``; see ``mtaq.cluster.shares.local``.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from mtaq.cluster.shares.limit import SharedLimit, daily_limit, rate_limit
from mtaq.cluster.shares.local import LocalShares
from mtaq.deliver.scheduler.counters import MINUTE_S, DeliveryCounters
from mtaq.deliver.scheduler.limiter import PathLimiter, is_active, make_rate_key
from mtaq.state.rules.throttle import EffectiveLimits, Limit
from mtaq.state.rules.warm_up import DailyCap


def create_limiter(
    limits: EffectiveLimits,
    daily: DailyCap | None,
    counters: DeliveryCounters,
    get_connection_limit: Callable[[], SharedLimit | None] = lambda: None,
) -> PathLimiter:
    """Create a cluster-wide rate limiter if the counters belong to a cluster, otherwise a single-host one.

    Args:
        get_connection_limit: Returns the path's current connection limit, whose handovers the rates make up for.
    """
    if counters.shares is None:
        return PathLimiter(limits, daily, counters)
    return ClusterPathLimiter(limits, daily, counters, counters.shares, get_connection_limit)


@dataclass(frozen=True)
class ClusterPathLimiter(PathLimiter):
    """Enforces the limits of one delivery path across all instances."""

    shares: LocalShares
    get_connection_limit: Callable[[], SharedLimit | None]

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
            reservations.peek(self._standby_key, now=now),
        )

    def reserve_standby(self, *, cost_s: float, not_before_s: float, within_s: float) -> float | None:
        """Reserve a new send time, on a separate standby schedule, for a message whose time was already taken.

        Otherwise the same as ``reserve``.
        """
        return self.counters.reservations.reserve(
            self._standby_key, duration_s=cost_s, not_before_s=not_before_s, within_s=within_s, now=self.counters.now()
        )

    @property
    def _standby_key(self) -> bytes:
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
        limit = self.get_connection_limit()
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


def _to_shared_limit(rate: Limit, burst: int = 1) -> SharedLimit:
    return rate_limit(rate.counter, rate.amount, MINUTE_S, burst)
