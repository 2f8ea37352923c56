"""Delivery rate limits, as measured at the receiver."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.deliver.scheduler.limiter import MINUTE_S, PathLimiter
from mtaq.rules.types.throttle import NO_LIMITS, EffectiveLimits, Limit
from mtaq.rules.types.warm_up import DailyCap
from tests.support.counters import new_counters

pytestmark = pytest.mark.compiled


class Clock:
    """A manually advanced clock."""

    def __init__(self) -> None:
        self.now = 1_000_000.0

    def __call__(self) -> float:
        return self.now


def limiter(clock: Clock, *, daily: DailyCap | None = None, **amounts: float) -> PathLimiter:
    limits = EffectiveLimits(**{name: Limit(amount, name.encode()) for name, amount in amounts.items()})
    return PathLimiter(limits, daily, new_counters(clock))


def departures(waits: list[float], sizes: list[int], **amounts: float) -> list[tuple[float, int]]:
    """Send after each wait, obeying the limiter, and return the time and size of each send."""
    clock = Clock()
    path_limiter, gone = limiter(clock, **amounts), []
    for pause_s, size in zip(waits, sizes, strict=False):
        clock.now += pause_s
        while (wait_s := path_limiter.try_acquire_message(size)) > 0:
            clock.now += max(wait_s, 1e-6)  # always advance, despite floating-point rounding
        gone.append((clock.now, size))
    return gone


WAITS = st.lists(st.floats(0, 20), min_size=1, max_size=60)
SIZES = st.lists(st.integers(1, 5000), min_size=60, max_size=60)


@pytest.mark.slow
@given(WAITS, st.integers(1, 200), st.lists(st.floats(0, 0.99), min_size=60, max_size=60))
def test_message_rate_is_never_exceeded_despite_network_delay(waits, limit, delays):
    gone = departures(waits, [100] * len(waits), messages_per_minute=limit)
    arrived = sorted(at + delay for (at, _), delay in zip(gone, delays, strict=False))
    assert all(sum(first <= at < first + 60 for at in arrived) <= limit for first in arrived)


@pytest.mark.slow
@given(WAITS, SIZES, st.integers(1000, 20_000))
def test_byte_rate_is_never_exceeded(waits, sizes, limit):
    """A message larger than the per-minute limit is sent alone."""
    gone = departures(waits, sizes, bytes_per_minute=limit)
    for first, size in gone:
        inside = [other for at, other in gone if first <= at < first + 60]
        assert sum(inside) <= max(limit, size)


def test_bytes_are_spread_evenly_over_the_minute():
    gone = departures([0] * 5, [1000] * 5, bytes_per_minute=6000)
    gaps = [after - before for (before, _), (after, _) in pairwise(gone)]
    assert gaps == pytest.approx([MINUTE_S / 6] * 4)


def test_burst_allowance_is_available_after_idle_period():
    clock = Clock()
    path_limiter = limiter(clock, messages_per_minute=60, messages_burst=3)
    assert [path_limiter.try_acquire_message(1) > 0 for _ in range(5)] == [False, False, False, True, True]


def test_absent_or_zero_limits_mean_unlimited():
    clock = Clock()
    assert PathLimiter(NO_LIMITS, None, new_counters(clock)).is_unlimited
    unlimited = limiter(clock, messages_per_minute=0, bytes_per_minute=0, connections_per_minute=0)
    assert unlimited.is_unlimited
    assert unlimited.reservation_key == b""
    assert unlimited.try_acquire_connection() == 0
    assert unlimited.interval_s(1000, 100) == 0


def test_connections_are_evenly_spaced():
    clock = Clock()
    path_limiter = limiter(clock, connections_per_minute=6)
    assert path_limiter.try_acquire_connection() == 0
    assert path_limiter.try_acquire_connection() == pytest.approx(MINUTE_S / 6)


def test_daily_cap_stops_further_messages():
    path_limiter = limiter(Clock(), daily=DailyCap(2, b"day"))
    assert not path_limiter.is_unlimited
    assert [path_limiter.try_acquire_daily() for _ in range(3)] == [True, True, False]


def test_reserved_send_times_are_spaced_by_strictest_rate_limit():
    clock = Clock()
    assert limiter(clock, messages_per_minute=60).interval_s(10, 100) == pytest.approx(MINUTE_S / 60)
    assert limiter(clock, messages_per_minute=60, bytes_per_minute=1000).interval_s(500, 100) == pytest.approx(30.5)
    assert limiter(clock, bytes_per_minute=1000).interval_s(5000, 100) == MINUTE_S
    assert limiter(clock, connections_per_minute=6).interval_s(10, 10) == pytest.approx(MINUTE_S / 60)


def test_changed_rate_limits_ignore_previously_reserved_send_times():
    clock = Clock()
    slow, fast = limiter(clock, messages_per_minute=1), limiter(clock, messages_per_minute=600)
    assert slow.reservation_key != fast.reservation_key
    assert limiter(clock, messages_per_minute=1).reservation_key == slow.reservation_key
    assert slow.reserve(cost_s=60, not_before_s=2, within_s=1e6) == 2
    assert slow.reserve(cost_s=60, not_before_s=2, within_s=1e6) == 62
    assert slow.backlog_s() == 122
    assert fast.backlog_s() == 0


def test_rate_limit_backlog_includes_interval_after_last_sent_message():
    clock = Clock()
    path_limiter = limiter(clock, messages_per_minute=1)
    path_limiter.try_acquire_message(1)
    assert path_limiter.backlog_s() == pytest.approx(MINUTE_S)
    bursting = limiter(clock, messages_per_minute=1, messages_burst=2)
    bursting.try_acquire_message(1)
    assert bursting.backlog_s() == pytest.approx(0, abs=1e-6)
