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

from mtaq.deliver.meters import MINUTE_S, Meters
from mtaq.state.kinds.throttle import Limit, LimitsInForce
from mtaq.state.kinds.warm_up import DailyCap

#: How long a process's request for its share of connections stays valid.
WANT_S = 1.5


@dataclass(frozen=True, slots=True)
class Limiter:
    """Enforces the limits of one delivery path.

    Attributes:
        limits: The effective limits.
        daily: The daily warm-up cap, if any.
        reservation_key: Identifies the reservation schedule. It changes with the rates and is empty if there are none.
        is_unlimited: Whether messages can be sent without being counted.
    """

    limits: LimitsInForce
    daily: DailyCap | None
    meters: Meters
    line: bytes = field(init=False)
    is_open: bool = field(init=False)

    def __post_init__(self) -> None:
        limits = self.limits
        rates = [limits.messages_per_minute, limits.bytes_per_minute, limits.connections_per_minute]
        parts = [b"%r %b" % (rate.amount, rate.counter) for rate in rates if _holds(rate)]
        line = blake2b(b"\0".join(parts), digest_size=8).digest() if parts else b""
        object.__setattr__(self, "line", line)
        is_counted = _holds(limits.messages_per_minute) or _holds(limits.bytes_per_minute)
        object.__setattr__(self, "is_open", self.daily is None and not is_counted)

    def wait_for_message(self, size_bytes: int) -> float:
        """Count a message and return 0, or return the seconds to wait if a limit is reached."""
        limits, meters, now = self.limits, self.meters, self.meters.now()
        volume, key = limits.bytes_per_minute, b""
        if _holds(volume):
            key = _key("spread", volume)  # spread the bytes over the minute to avoid a burst
            wait_s = max(
                meters.volumes.look(volume.counter, limit=int(volume.amount), count=size_bytes, now=now),
                meters.rates.look(key, now=now),
            )
            if wait_s > 0:
                return wait_s
        wait_s = self._turn("messages", limits.messages_per_minute, self.burst, now)
        if wait_s > 0 or not _holds(volume):
            return wait_s
        # Losing a race with another process here only wastes the message token.
        takes_s = MINUTE_S * min(1.0, size_bytes / volume.amount)
        if meters.rates.reserve(key, takes_s=takes_s, not_before_s=0.0, within_s=0.0, now=now) is None:
            return max(meters.rates.look(key, now=now), 0.001)
        return meters.volumes.take(volume.counter, limit=int(volume.amount), count=size_bytes, now=now)

    def take_daily(self) -> bool:
        """Count a message against the daily cap; return false if the cap is reached."""
        daily = self.daily
        return daily is None or self.meters.tallies.take(daily.counter, limit=daily.messages)

    @property
    def day_is_full(self) -> bool:
        """Whether today's warm-up cap has been reached."""
        return self.daily is not None and self.meters.tallies.count(self.daily.counter) >= self.daily.messages

    def wait_for_connection(self) -> float:
        """Count a new connection and return 0, or return the seconds to wait if the limit is reached."""
        return self._turn("connections", self.limits.connections_per_minute, 1, self.meters.now())

    def interval_s(self, size_bytes: int, messages_per_connection: int) -> float:
        """Return the minimum interval between messages of this size, or 0 without rate limits."""
        limits, longest = self.limits, 0.0
        if not self.line:
            return longest
        if _holds(limits.messages_per_minute):
            longest = MINUTE_S / limits.messages_per_minute.amount
        if _holds(limits.bytes_per_minute):
            longest = max(longest, MINUTE_S * min(1.0, size_bytes / limits.bytes_per_minute.amount))
        if _holds(limits.connections_per_minute):
            longest = max(longest, MINUTE_S / limits.connections_per_minute.amount / messages_per_connection)
        return longest

    @property
    def burst(self) -> int:
        """The number of messages allowed at once after an idle period."""
        limit = self.limits.messages_burst
        return max(1, int(limit.amount)) if limit is not None else 1

    def next_turn_s(self) -> float:
        """Estimate the seconds until the next message is allowed, regardless of its size."""
        rates, now, limits, wait_s = self.meters.rates, self.meters.now(), self.limits, 0.0
        rate, volume = limits.messages_per_minute, limits.bytes_per_minute
        if _holds(rate):
            allowed_s = (self.burst - 1) * MINUTE_S / rate.amount
            wait_s = rates.look(_key("messages", rate), now=now) - allowed_s
        if _holds(volume):
            wait_s = max(wait_s, rates.look(_key("spread", volume), now=now))
        return max(wait_s, 0.0)

    def ahead_s(self) -> float:
        """Return the wait for a new message, including existing reservations."""
        return max(self.next_turn_s(), self.meters.lines.look(self.line, now=self.meters.now()))

    def place(self, *, takes_s: float, not_before_s: float, within_s: float) -> float | None:
        """Reserve the next send time; return the seconds until then, or ``None`` if it is beyond *within_s*."""
        return self.meters.lines.reserve(
            self.line, takes_s=takes_s, not_before_s=not_before_s, within_s=within_s, now=self.meters.now()
        )

    def _turn(self, kind: str, rate: Limit | None, burst: int, now: float) -> float:
        if not _holds(rate):
            return 0.0
        key, per_minute = _key(kind, rate), rate.amount * 60 / MINUTE_S
        wait_s = self.meters.rates.take(key, per_minute=per_minute, burst=burst, now=now)
        if not wait_s:
            self.meters.volumes.add(key, now=now)  # only used to display usage
        return wait_s


def used(meters: Meters, name: str, limit: Limit) -> int | None:
    """Return the last minute's usage of the limit called *name*, or ``None`` if it is not a per-minute limit."""
    keys = {name: _key(kind, limit) for name, kind in _TURNS.items()} | {"bytes_per_minute": limit.counter}
    return meters.volumes.count(keys[name], now=meters.now()) if name in keys else None


def next_turn_s(meters: Meters, name: str, limit: Limit) -> float:
    """Return the seconds until this limit allows another message or connection."""
    kind = (_TURNS | {"bytes_per_minute": "spread"}).get(name)
    return 0.0 if kind is None else meters.rates.look(_key(kind, limit), now=meters.now())


_TURNS = {"messages_per_minute": "messages", "connections_per_minute": "connections"}


def _holds(limit: Limit | None) -> TypeGuard[Limit]:
    return limit is not None and limit.amount > 0


def _key(kind: str, limit: Limit) -> bytes:
    """Return a rate counter's key. It includes the amount, so that raising a limit takes effect immediately."""
    return b"%b %r %b" % (kind.encode(), limit.amount, limit.counter)


def want(meters: Meters, counter: bytes) -> None:
    """Signal that this process needs a connection and has less than its share of *counter*."""
    meters.rates.take(b"want " + counter, per_minute=60 / WANT_S, now=meters.now())


def is_wanted(meters: Meters, counter: bytes) -> bool:
    """Return whether any process recently requested its share of *counter*."""
    return meters.rates.look(b"want " + counter, now=meters.now()) > 0
