"""Rate limiting for one delivery path (a source IP and a domain or site).

Before a message or connection starts, it takes a *token* from counters shared by all processes, or learns how long to
wait. A message facing a long wait is parked with a *reservation* one interval after the previous one, so that it
returns when it can be sent. It still needs a token on its return, so a late delay queue cannot cause a burst. See
docs/develop/scheduler.md.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from hashlib import blake2b
from typing import TypeGuard

from mtaq.deliver.scheduler.counters import MINUTE_S, DeliveryCounters
from mtaq.rules.types.throttle import EffectiveLimits, Limit
from mtaq.rules.types.warm_up import DailyCap


@dataclass(frozen=True, slots=True)
class PathLimiter:
    """Enforces the limits of one delivery path.

    Attributes:
        limits: The effective limits.
        daily: The daily warm-up cap, if any.
        reservation_key: Identifies the reservation schedule. It changes with the rates and is empty if there are none.
        is_unlimited: Whether messages can be sent without being counted.
        counts_recipients: Whether each recipient of a combined transaction needs a message token.
    """

    limits: EffectiveLimits
    daily: DailyCap | None
    counters: DeliveryCounters
    reservation_key: bytes = field(init=False)
    is_unlimited: bool = field(init=False)
    counts_recipients: bool = field(init=False)

    def __post_init__(self) -> None:
        limits = self.limits
        rates = [limits.messages_per_minute, limits.bytes_per_minute, limits.connections_per_minute]
        parts = [b"%r %b" % (rate.amount, rate.counter) for rate in rates if is_active(rate)]
        reservation_key = blake2b(b"\0".join(parts), digest_size=8).digest() if parts else b""
        object.__setattr__(self, "reservation_key", reservation_key)
        has_message_or_byte_limit = is_active(limits.messages_per_minute) or is_active(limits.bytes_per_minute)
        object.__setattr__(self, "is_unlimited", self.daily is None and not has_message_or_byte_limit)
        rate = limits.messages_per_minute
        object.__setattr__(self, "counts_recipients", is_active(rate) and not rate.per_transaction)

    def try_acquire_message(self, size_bytes: int) -> float:
        """Count a message and return 0, or return the seconds to wait if a limit is reached."""
        limits, counters, now = self.limits, self.counters, self.counters.now()
        byte_rate = limits.bytes_per_minute
        if is_active(byte_rate) and (wait_s := self._peek_bytes(byte_rate, size_bytes, now)) > 0:
            return wait_s
        wait_s = self._try_acquire("messages", limits.messages_per_minute, self.burst, now)
        if wait_s > 0 or not is_active(byte_rate):
            return wait_s
        # Losing a race with another process here only wastes the message token.
        key, cost_s = make_rate_key("spread", byte_rate), self._spread_s(byte_rate, size_bytes)
        if counters.rates.reserve(key, duration_s=cost_s, not_before_s=0.0, within_s=0.0, now=now) is None:
            return max(counters.rates.peek(key, now=now), 0.001)
        return self._try_acquire_bytes(byte_rate, size_bytes, now)

    def try_acquire_recipient(self) -> bool:
        """Count a further recipient of a transaction; return false if a limit is reached."""
        rate = self.limits.messages_per_minute if self.counts_recipients else None
        return not self._try_acquire("messages", rate, self.burst, self.counters.now()) and self.try_acquire_daily()

    def try_acquire_daily(self) -> bool:
        """Count a message against the daily cap; return false if the cap is reached."""
        daily = self.daily
        return daily is None or self.counters.daily_counts.try_increment(daily.counter, limit=daily.messages)

    @property
    def is_daily_cap_reached(self) -> bool:
        """Whether today's warm-up cap has been reached."""
        return self.daily is not None and self.counters.daily_counts.count(self.daily.counter) >= self.daily.messages

    def try_acquire_connection(self) -> float:
        """Count a new connection and return 0, or return the seconds to wait if the limit is reached."""
        return self._try_acquire("connections", self.limits.connections_per_minute, 1, self.counters.now())

    def interval_s(self, size_bytes: int, messages_per_connection: int, recipients: int = 1) -> float:
        """Return the minimum interval between transactions of this size, or 0 without rate limits."""
        limits, min_interval_s = self.limits, 0.0
        if not self.reservation_key:
            return min_interval_s
        if is_active(limits.messages_per_minute):
            min_interval_s = MINUTE_S / limits.messages_per_minute.amount
            min_interval_s *= recipients if self.counts_recipients else 1
        if is_active(limits.bytes_per_minute):
            min_interval_s = max(min_interval_s, MINUTE_S * min(1.0, size_bytes / limits.bytes_per_minute.amount))
        if is_active(limits.connections_per_minute):
            min_interval_s = max(
                min_interval_s, MINUTE_S / limits.connections_per_minute.amount / messages_per_connection
            )
        return min_interval_s

    @property
    def burst(self) -> int:
        """The number of messages allowed at once after an idle period."""
        limit = self.limits.messages_burst
        return max(1, int(limit.amount)) if limit is not None else 1

    def next_token_s(self) -> float:
        """Estimate the seconds until the next message is allowed, regardless of its size."""
        rates, now, limits, wait_s = self.counters.rates, self.counters.now(), self.limits, 0.0
        rate, byte_rate = limits.messages_per_minute, limits.bytes_per_minute
        if is_active(rate):
            burst_s = (self.burst - 1) * MINUTE_S / rate.amount
            wait_s = rates.peek(make_rate_key("messages", rate), now=now) - burst_s
        if is_active(byte_rate):
            wait_s = max(wait_s, rates.peek(make_rate_key("spread", byte_rate), now=now))
        return max(wait_s, 0.0)

    def backlog_s(self) -> float:
        """Return how many seconds a new message would wait, allowing for send times that are already reserved."""
        return max(self.next_token_s(), self.counters.reservations.peek(self.reservation_key, now=self.counters.now()))

    @property
    def standby_key(self) -> bytes:
        """Identifies the schedule for messages whose reserved time was taken; empty if that cannot happen."""
        return b""

    def reserve(self, *, cost_s: float, not_before_s: float, within_s: float, standby: bool = False) -> float | None:
        """Reserve the next free send time, optionally on the standby schedule, and return the seconds until then.

        Returns ``None`` if that time is more than *within_s* seconds away.
        """
        return self.counters.reservations.reserve(
            self.standby_key if standby else self.reservation_key,
            duration_s=cost_s,
            not_before_s=not_before_s,
            within_s=within_s,
            now=self.counters.now(),
        )

    def _spread_s(self, byte_rate: Limit, size_bytes: int) -> float:
        return MINUTE_S * min(1.0, size_bytes / byte_rate.amount)

    def _peek_bytes(self, byte_rate: Limit, size_bytes: int, now: float) -> float:
        return max(
            self.counters.volumes.peek(byte_rate.counter, limit=int(byte_rate.amount), count=size_bytes, now=now),
            self.counters.rates.peek(make_rate_key("spread", byte_rate), now=now),  # spreading the bytes avoids a burst
        )

    def _try_acquire_bytes(self, byte_rate: Limit, size_bytes: int, now: float) -> float:
        return self.counters.volumes.acquire(byte_rate.counter, limit=int(byte_rate.amount), count=size_bytes, now=now)

    def _try_acquire(self, prefix: str, rate: Limit | None, burst: int, now: float, speed: float = 1.0) -> float:
        if not is_active(rate):
            return 0.0
        key, per_minute = make_rate_key(prefix, rate), rate.amount * speed * 60 / MINUTE_S
        wait_s = self.counters.rates.acquire(key, per_minute=per_minute, burst=burst, now=now)
        if not wait_s:
            self.counters.volumes.add(key, now=now)  # only used to display usage
        return wait_s


def recent_usage(counters: DeliveryCounters, name: str, limit: Limit) -> int | None:
    """Return the last minute's usage of the named limit, or ``None`` if it is not a per-minute limit."""
    keys = {name: make_rate_key(prefix, limit) for name, prefix in _RATE_PREFIXES.items()} | {
        "bytes_per_minute": limit.counter
    }
    return counters.volumes.count(keys[name], now=counters.now()) if name in keys else None


def limit_wait_s(counters: DeliveryCounters, name: str, limit: Limit) -> float:
    """Return the seconds until this limit allows another message or connection."""
    prefix = (_RATE_PREFIXES | {"bytes_per_minute": "spread"}).get(name)
    return 0.0 if prefix is None else counters.rates.peek(make_rate_key(prefix, limit), now=counters.now())


_RATE_PREFIXES = {"messages_per_minute": "messages", "connections_per_minute": "connections"}


def is_active(limit: Limit | None) -> TypeGuard[Limit]:
    """Return whether a limit is configured with a value other than unlimited."""
    return limit is not None and limit.amount > 0


def make_rate_key(prefix: str, limit: Limit) -> bytes:
    """Return a rate counter's key.

    The key includes the limit's value, so that a raised limit gets a fresh counter and takes effect immediately.
    """
    return b"%b %r %b" % (prefix.encode(), limit.amount, limit.counter)
