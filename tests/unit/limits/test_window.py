"""The sliding window rate limiter."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from mtaq.limits.window import BUCKET_COUNT, MAX_COUNT, SlidingWindow

EMPTY_WINDOW = SlidingWindow(0, (0,) * BUCKET_COUNT)


@given(st.lists(st.integers(0, 15), max_size=150), st.integers(1, 20))
def test_sliding_window_rate_limiter_never_exceeds_limit(waits: list[int], limit: int) -> None:
    window, now, granted = EMPTY_WINDOW, 1000, []
    for wait in waits:
        now += wait
        window = window.advance_to(now // 4)
        if window.buckets_until_allowed(limit) == 0:
            window = window.add()
            granted.append(now)
    for first in granted:
        assert sum(first <= at < first + (BUCKET_COUNT - 1) * 4 for at in granted) <= limit


@given(st.lists(st.integers(0, 5), min_size=BUCKET_COUNT, max_size=BUCKET_COUNT), st.integers(1, 70))
def test_sliding_window_rate_limiter_reports_exact_wait(counts: list[int], limit: int) -> None:
    window = SlidingWindow(100, counts)
    passed = window.buckets_until_allowed(limit)
    assert window.advance_to(100 + passed).total < limit
    assert passed == 0 or window.advance_to(100 + passed - 1).total >= limit


def test_sliding_window_allows_full_limit_in_one_burst_per_window() -> None:
    window = EMPTY_WINDOW.advance_to(500)
    for _ in range(100):
        assert window.buckets_until_allowed(100) == 0
        window = window.add()
    assert window.buckets_until_allowed(100) == BUCKET_COUNT
    assert window.advance_to(500 + BUCKET_COUNT).total == 0


def test_clock_moving_backwards_does_not_reset_sliding_window_counts() -> None:
    window = EMPTY_WINDOW.advance_to(500).add()
    assert window.advance_to(400) == window


def test_sliding_window_counts_saturate_instead_of_overflowing() -> None:
    assert SlidingWindow(1, (MAX_COUNT, *[0] * 12)).add().total == MAX_COUNT


@given(st.lists(st.tuples(st.integers(0, 15), st.integers(1, 60)), max_size=150), st.integers(1, 40))
def test_no_window_exceeds_limit_with_weighted_items(requests: list[tuple[int, int]], limit: int) -> None:
    """An item larger than the limit is allowed only in an otherwise empty window."""
    window, now, granted = EMPTY_WINDOW, 1000, []
    for wait, size in requests:
        now += wait
        window = window.advance_to(now // 4)
        if window.buckets_until_allowed(limit, size) == 0:
            window = window.add(size)
            granted.append((now, size))
    for first, size in granted:
        inside = [other for at, other in granted if first <= at < first + (BUCKET_COUNT - 1) * 4]
        assert sum(inside) <= max(limit, size)
        assert size <= limit or len(inside) == 1
