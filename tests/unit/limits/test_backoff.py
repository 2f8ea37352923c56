"""The retry schedule for deferred messages."""

from __future__ import annotations

import random
from datetime import UTC, datetime, timedelta

import pytest

from mtaq.limits.backoff import GiveUp, RetryAt, next_attempt

NOW = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
INTERVALS = [timedelta(minutes=minutes) for minutes in (10, 20, 60)]


def schedule_retry(attempts=1, *, life=timedelta(days=1), **changes):
    arguments = {"now": NOW, "deadline": NOW + life, "intervals": INTERVALS, "rng": random.Random(1), **changes}
    return next_attempt(attempts, **arguments)


@pytest.mark.parametrize(("attempts", "minutes"), [(1, 10), (2, 20), (3, 60), (4, 60), (1000, 60)])
def test_retry_intervals_follow_schedule_and_last_one_repeats(attempts, minutes):
    """See RFC 5321 §4.5.4.1."""
    assert schedule_retry(attempts) == RetryAt(NOW + timedelta(minutes=minutes))


def test_retry_exactly_at_deadline_is_scheduled():
    assert schedule_retry(life=timedelta(minutes=10)) == RetryAt(NOW + timedelta(minutes=10))


def test_gives_up_immediately_if_next_retry_is_past_deadline():
    assert isinstance(schedule_retry(life=timedelta(minutes=9)), GiveUp)


@pytest.mark.parametrize(
    ("attempts", "maximum", "gives_up"), [(1, 1, True), (2, 3, False), (3, 3, True), (9, 0, False)]
)
def test_gives_up_after_max_attempts_unless_zero(attempts, maximum, gives_up):
    assert isinstance(schedule_retry(attempts, max_attempts=maximum), GiveUp) is gives_up


def test_jitter_varies_interval_within_its_bounds():
    rng = random.Random(7)
    waits = [(schedule_retry(jitter=0.1, rng=rng).at - NOW).total_seconds() for _ in range(200)]
    assert 540 <= min(waits) < 560
    assert 640 < max(waits) <= 660


def test_jitter_never_pushes_retry_past_deadline():
    rng = random.Random(7)
    life = timedelta(minutes=10)
    assert all(isinstance(schedule_retry(jitter=0.5, rng=rng, life=life), RetryAt) for _ in range(50))


def test_retry_interval_is_at_least_one_second():
    assert schedule_retry(intervals=[timedelta(0)], jitter=1.0) == RetryAt(NOW + timedelta(seconds=1))


def test_gives_up_after_four_days_of_retries():
    now, attempts = NOW, 0
    while True:
        attempts += 1
        decision = schedule_retry(attempts, now=now, deadline=NOW + timedelta(days=4), jitter=0.1)
        if isinstance(decision, GiveUp):
            break
        assert decision.at > now
        now = decision.at
    assert 80 < attempts < 120
    assert "2026-01-06" in decision.reason
