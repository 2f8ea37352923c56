"""Enforce an instance's shares of the cluster-wide delivery limits, without waiting for the database.

Several methods return a wait in seconds. 0 means proceed, and a positive number says when to ask again. ``math.inf``
means that no permit is expected soon, so the mail should go back to the queue for another instance to pick up.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from pathlib import Path

from mtaq.limits.counters import TotalsTable, uptime_s
from mtaq.limits.slots import ConnectionSlots
from mtaq.storage import catalogue
from mtaq.storage.limit_shares.limit import SharedLimit
from mtaq.storage.limit_shares.table import Share, ShareTable

#: How often a waiting message checks whether permits have arrived, and for how long.
POLL_S = 0.1
MAX_WAIT_S = 20.0
#: A message waits in the delay queues if the next permit is further away than this. It returns early, to ask in time.
LONG_WAIT_S = 7.5
EARLY_RETURN_S = 2.0
#: How long a request for permits stays valid. The dispatcher repeats it at least once a second.
WANTED_S = 1.5
#: How long an instance without any permit keeps its place in line while its mail is in the delay queues.
MIN_ABSENCE_S, MAX_ABSENCE_S = 10.0, 120.0
#: How long an instance counts as saturated after its pace last made a message wait.
SATURATED_S = 0.35
#: The pace never spaces messages further apart than this, so it alone never parks one.
MAX_INTERVAL_S = 4.0
#: How far sending may run ahead of the pace, to make up for late timers.
PACE_TOLERANCE_S = 0.25
#: Without news from the agent for this long, the database counts as unavailable.
STALE_S = 4.0
#: Nothing is sent while a connection is handed over. To make up for that, the instance that waited for it may send this
#: many times faster than a rate limit's average, for about one turn. The rate's permits still cap every window.
CATCH_UP_SPEED, CATCH_UP_S = 1.5, 12.0


class LocalShares:
    """A worker's interface for acquiring permits from the instance's shares of the delivery limits.

    Attributes:
        requests: Limits for which this instance needs more than its own permits; cleared when sent to the database.
        has_requests: Set when ``requests`` gains an item.
    """

    def __init__(self, run_directory: Path, slots: ConnectionSlots, daily_counts: TotalsTable) -> None:
        self.table = ShareTable(run_directory / catalogue.DELIVERY_SHARES)
        self.slots = slots
        self.daily_counts = daily_counts
        self.now = uptime_s
        self.requests: dict[bytes, SharedLimit] = {}
        self.has_requests = asyncio.Event()

    @property
    def is_synced(self) -> bool:
        """Whether the agent has reached the database recently, which is required for borrowing permits."""
        synced_at = self.table.synced_at
        return synced_at > 0 and self.now() - synced_at < STALE_S

    def request(self, limit: SharedLimit) -> None:
        """Ask the other instances to pool their permits for *limit*."""
        self.requests[limit.key] = limit
        self.has_requests.set()

    def close(self) -> None:
        """Close the share table."""
        self.table.close()

    # Rates.

    def peek_rate(self, limit: SharedLimit, amount: int = 1, *, burst: int = 1) -> float:
        """Return the seconds to wait until a rate limit has *amount* permits available, without taking them.

        If the instance's share is running out, request more permits from the other instances.
        """
        now = self.now()
        share = self.table.read(limit, now)
        if sum(share.counts) + 2 * amount <= share.allowed and self._pace_wait_s(share, burst, now) <= 0:
            return 0.0
        return self._update(limit, lambda share: self._check_rate(share, limit, amount, burst, now))

    def acquire_rate(self, limit: SharedLimit, amount: int = 1, *, burst: int = 1, speed: float = 1.0) -> float:
        """Take *amount* permits (at most the whole limit) and return 0, or return the seconds to wait.

        The interval until the next message is divided by *speed*.
        """
        now = self.now()

        def acquire(share: Share) -> float:
            wait_s = self._check_rate(share, limit, amount, burst, now)
            if not wait_s:
                share.paced_at = max(now, share.paced_at + self._interval_s(share))
                share.last_amount = min(amount, limit.permits)
                share.paced_at -= self._interval_s(share) * (1 - 1 / speed)
                share.add(share.last_amount)
                share.wanted_until = 0.0
            return wait_s

        return self._update(limit, acquire)

    def note_backlog(self, limit: SharedLimit, wait_s: float) -> None:
        """Record that a message is delayed because this instance is sending at the limit's full rate."""
        now = self.now()

        def mark_saturated(share: Share) -> float:
            share.saturated_until = now + wait_s + SATURATED_S
            return 0.0

        if wait_s <= MAX_INTERVAL_S:
            self._update(limit, mark_saturated)

    def _check_rate(self, share: Share, limit: SharedLimit, amount: int, burst: int, now: float) -> float:
        amount, used_permits = min(amount, limit.permits), sum(share.counts)
        if used_permits + amount > share.allowed:
            if self._can_borrow(share):
                return self._wait_for_permits(share, limit, amount, now, is_starved=not used_permits)
            if amount > share.allowed:
                return math.inf
            return max(share.free_in_s(used_permits + amount - share.allowed, now), 0.001)
        share.blocked_at = 0.0
        if used_permits + 2 * amount > share.allowed:  # keep the last permits while the connection opens
            share.step, share.wanted_until = amount, now + WANTED_S
        wait_s = min(self._pace_wait_s(share, burst, now), POLL_S)
        if wait_s > 0:
            share.saturated_until = now + wait_s + SATURATED_S
            if not share.is_managed and self._can_borrow(share):
                self.request(limit)
        return max(wait_s, 0.0)

    def _pace_wait_s(self, share: Share, burst: int, now: float) -> float:
        tolerance_s = PACE_TOLERANCE_S + (burst - 1) * share.window_s / share.permits
        return share.paced_at + self._interval_s(share) - tolerance_s - now

    def _interval_s(self, share: Share) -> float:
        pace = share.pace if self.is_synced else share.allowed
        return min(share.window_s * share.last_amount / max(pace, 1), MAX_INTERVAL_S)

    # Connections.

    def acquire_connection(self, limit: SharedLimit, slot: int, counter: bytes, backoff_limit: int) -> float:
        """Count an already acquired connection slot against the limit and return 0, or return the seconds to wait."""
        now = self.now()

        def acquire(share: Share) -> float:
            if share.allowed:
                share.blocked_at = 0.0
                if self.slots.claim_for(slot, counter, min(share.allowed, backoff_limit)):
                    share.wanted_until = min(share.wanted_until, now + WANTED_S)
                    return 0.0
            else:
                share.paced_at = now
            if share.allowed < backoff_limit and self._can_borrow(share):
                return self._wait_for_permits(share, limit, 1, now, is_starved=not share.allowed)
            return POLL_S if share.allowed else math.inf

        return self._update(limit, acquire)

    def catch_up_speed(self, limit: SharedLimit) -> float:
        """Return how many times faster than its rate limits' average a path under this connection limit may send."""
        now = self.now()
        waited_at = self.table.read(limit, now).paced_at
        return CATCH_UP_SPEED if waited_at and now - waited_at < CATCH_UP_S else 1.0

    def allowed_connections(self, limit: SharedLimit) -> int:
        """Return how many connections the instance may have."""
        return self.table.read(limit, self.now()).allowed

    def excess_connections(self, limit: SharedLimit, *, has_backlog: bool) -> int:
        """Return how many connections the instance must close to stay within its share of the limit.

        If mail is waiting and the share is used up, also request more permits.
        """
        now = self.now()
        share = self.table.read(limit, now)
        if not share.is_managed:
            return 0
        excess = self.slots.count_tagged(limit.tag) - share.allowed

        def request_permits(share: Share) -> float:
            share.step, share.wanted_until = 1, max(share.wanted_until, now + WANTED_S)
            return 0.0

        if has_backlog and excess >= 0:
            self._update(limit, request_permits)
        return max(excess, 0)

    # Daily caps.

    def daily_count(self, limit: SharedLimit) -> int:
        """Return how much of a daily warm-up cap the whole cluster is known to have used today."""
        return max(self.table.read(limit, self.now()).spent, self.daily_counts.count(limit.counter))

    def peek_daily(self, limit: SharedLimit) -> float:
        """Return the seconds to wait for a daily permit; 0 if one is available or the cap has been reached."""
        share = self.table.read(limit, self.now())
        if share.is_managed and share.allowed and share.permits == limit.permits:
            return 0.0
        if self.daily_count(limit) >= limit.permits:
            return 0.0
        return self._update(limit, lambda share: self._check_daily(share, limit))

    def try_acquire_daily(self, limit: SharedLimit) -> bool:
        """Take a permit for one message under a daily warm-up cap; return whether one was available."""

        def acquire(share: Share) -> float:
            if self._check_daily(share, limit) or not self.daily_counts.try_increment(
                limit.counter, limit=limit.permits
            ):
                return POLL_S
            share.allowed -= 1
            share.wanted_until = share.blocked_at = 0.0
            return 0.0

        return not self._update(limit, acquire)

    def _check_daily(self, share: Share, limit: SharedLimit) -> float:
        if share.is_managed:
            if share.permits > limit.permits:  # the permits were granted under a higher cap
                share.allowed = 0
            share.permits = limit.permits
            if share.allowed:
                return 0.0
        if self.is_synced:  # even the instance's own permits must wait until the others have reported their counts
            return self._wait_for_permits(share, limit, 1, self.now(), is_starved=False)
        return math.inf if share.is_managed or self.daily_counts.count(limit.counter) >= share.allowed else 0.0

    # Borrowing.

    def _can_borrow(self, share: Share) -> bool:
        return (share.is_managed or share.allowed < share.permits) and self.is_synced

    def _wait_for_permits(self, share: Share, limit: SharedLimit, step: int, now: float, *, is_starved: bool) -> float:
        """Request the permits that the next message needs from the other instances; return the seconds to wait."""
        if not share.is_managed:
            self.request(limit)
        if not share.blocked_at or now > share.wanted_until:
            share.blocked_at = now
        if share.retry_at - now > LONG_WAIT_S:
            wait_s = share.retry_at - now - EARLY_RETURN_S
            absence_s = min(wait_s + 2 * EARLY_RETURN_S, MAX_ABSENCE_S)
            share.blocked_at = 0.0
        elif now - share.blocked_at > MAX_WAIT_S:
            wait_s, absence_s = math.inf, MIN_ABSENCE_S
        else:
            wait_s, absence_s = POLL_S, 0.0
        share.step = step
        share.wanted_until = max(share.wanted_until, now + WANTED_S + (absence_s if is_starved else 0.0))
        return wait_s

    def _update(self, limit: SharedLimit, change: Callable[[Share], float]) -> float:
        try:
            return self.table.update(limit, self.now(), change)
        except TimeoutError:
            return POLL_S
