"""The retry schedule for deferred messages.

The time and random generator are arguments, so days of retries can be tested instantly.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

#: JSON times have one-second resolution, so a shorter interval would round to zero.
MIN_INTERVAL = timedelta(seconds=1)


@dataclass(frozen=True, slots=True)
class RetryAt:
    """Try again at ``at``."""

    at: datetime


@dataclass(frozen=True, slots=True)
class GiveUp:
    """Stop retrying; ``reason`` appears in the bounce."""

    reason: str


def next_attempt(
    attempts: int,
    *,
    now: datetime,
    deadline: datetime,
    intervals: Sequence[timedelta],
    max_attempts: int = 0,
    jitter: float = 0.0,
    rng: random.Random,
) -> RetryAt | GiveUp:
    """Decide whether and when to retry after a transient failure (RFC 5321 §4.5.4.1).

    Args:
        attempts: Attempts so far, including the one that just failed.
        deadline: When the message expires.
        intervals: The wait after each failure; the last one repeats. Must not be empty.
        max_attempts: Attempt limit; 0 means unlimited.
        jitter: Random variation as a fraction of the wait; 0.1 means ±10%.
        rng: The source of jitter.

    Returns:
        ``RetryAt`` no later than *deadline*, or ``GiveUp``. Jitter never causes ``GiveUp``.
    """
    if max_attempts and attempts >= max_attempts:
        return GiveUp(f"giving up after {attempts} attempt{'s' if attempts > 1 else ''}")
    delay = max(intervals[min(attempts, len(intervals)) - 1], MIN_INTERVAL)
    if now + delay > deadline:
        return GiveUp(f"giving up: could not be delivered by {deadline:%Y-%m-%d %H:%M} UTC")
    jittered_delay = max(delay * (1 + rng.uniform(-jitter, jitter)), MIN_INTERVAL)
    return RetryAt(min(now + jittered_delay, deadline))
