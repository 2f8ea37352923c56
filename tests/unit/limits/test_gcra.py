"""The GCRA rate limiter."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from mtaq.limits.gcra import check_rate, reserve_slot

MINUTE_NS = 60_000_000_000


def times(requests: list[int], per_minute: float, burst: int) -> list[int]:
    """Make a request after each wait, and return the times of the allowed ones."""
    granted, due, now = [], 0, 1_000_000_000
    for wait in requests:
        now += wait
        turn = check_rate(due, per_minute=per_minute, burst=burst, now_ns=now)
        due = turn.due_ns
        if not turn.wait_ns:
            granted.append(now)
    return granted


@given(
    st.lists(st.integers(0, 5_000_000_000), max_size=200),
    st.one_of(st.integers(1, 500), st.floats(0.01, 500)),
    st.integers(1, 20),
)
def test_no_60_second_window_exceeds_rate_plus_burst(requests: list[int], per_minute: float, burst: int) -> None:
    granted = times(requests, per_minute, burst)
    for first in granted:
        in_window = [at for at in granted if first <= at < first + MINUTE_NS]
        assert len(in_window) <= max(1, -(-per_minute // 1)) + burst - 1


@given(st.integers(1, 600), st.integers(1, 50))
def test_rate_limiter_allows_request_exactly_after_reported_wait(per_minute: int, burst: int) -> None:
    due, now = 0, 10**15
    for _ in range(burst):
        turn = check_rate(due, per_minute=per_minute, burst=burst, now_ns=now)
        assert turn.wait_ns == 0
        due = turn.due_ns
    wait = check_rate(due, per_minute=per_minute, burst=burst, now_ns=now).wait_ns
    assert wait == -(-MINUTE_NS // per_minute)
    assert check_rate(due, per_minute=per_minute, burst=burst, now_ns=now + wait - 1).wait_ns == 1
    assert check_rate(due, per_minute=per_minute, burst=burst, now_ns=now + wait).wait_ns == 0


def test_request_denied_by_rate_limiter_does_not_delay_next_one() -> None:
    turn = check_rate(0, per_minute=1, burst=1, now_ns=5)
    assert check_rate(turn.due_ns, per_minute=1, burst=1, now_ns=6) == (turn.due_ns, MINUTE_NS - 1)


def test_rate_limiter_allows_the_full_configured_rate() -> None:
    due = now = 0
    for _ in range(600):
        turn = check_rate(due, per_minute=600, burst=1, now_ns=now)
        assert turn.wait_ns == 0
        due, now = turn.due_ns, turn.due_ns
    assert now == MINUTE_NS


@given(st.lists(st.tuples(st.integers(0, 5_000), st.integers(1, 3_000)), max_size=100))
def test_time_slots_reserved_in_rate_limiter_do_not_overlap(requests: list[tuple[int, int]]) -> None:
    line, now, end = 0, 10**9, 0
    for wait, takes in requests:
        now += wait
        place = reserve_slot(line, cost_ns=takes, from_ns=now, until_ns=10**12)
        assert place is not None
        begin = now + place.wait_ns
        assert begin == max(end, now)
        end, line = begin + takes, place.due_ns
        assert line == end


def test_rate_limiter_reserves_no_time_slot_past_deadline() -> None:
    line = reserve_slot(0, cost_ns=100, from_ns=50, until_ns=50)
    assert line == (150, 0)
    assert reserve_slot(150, cost_ns=100, from_ns=60, until_ns=149) is None
