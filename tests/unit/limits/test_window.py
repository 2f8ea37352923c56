"""A sliding window: what it counts, and when there is room again."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from mtaq.limits.window import BUCKET_COUNT, EMPTY_WINDOW, MAX_COUNT, SlidingWindow


@given(st.lists(st.integers(0, 15), max_size=150), st.integers(1, 20))
def test_no_window_holds_more_than_the_limit(waits: list[int], limit: int) -> None:
    """Times in quarters of a part, a window of twelve parts: wherever it begins, the limit holds."""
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
def test_the_wait_told_is_exact(counts: list[int], limit: int) -> None:
    """After so many parts there is room, and before there is not."""
    window = SlidingWindow(100, counts)
    passed = window.buckets_until_allowed(limit)
    assert window.advance_to(100 + passed).total < limit
    assert passed == 0 or window.advance_to(100 + passed - 1).total >= limit


def test_the_whole_allowance_may_come_at_once_and_comes_back() -> None:
    """A burst is no offence; a window later the next may follow."""
    window = EMPTY_WINDOW.advance_to(500)
    for _ in range(100):
        assert window.buckets_until_allowed(100) == 0
        window = window.add()
    assert window.buckets_until_allowed(100) == BUCKET_COUNT
    assert window.advance_to(500 + BUCKET_COUNT).total == 0


def test_time_that_goes_back_forgets_nothing() -> None:
    """Nobody gains by a clock that is set back."""
    window = EMPTY_WINDOW.advance_to(500).add()
    assert window.advance_to(400) == window


def test_counts_do_not_overflow() -> None:
    """They stay at the most that is kept."""
    assert SlidingWindow(1, (MAX_COUNT, *[0] * 12)).add().total == MAX_COUNT


@given(st.lists(st.tuples(st.integers(0, 15), st.integers(1, 60)), max_size=150), st.integers(1, 40))
def test_no_window_holds_more_than_the_limit_of_things_of_different_size(
    asked: list[tuple[int, int]], limit: int
) -> None:
    """What is larger than the limit itself goes alone; everything else fits, wherever the window begins."""
    window, now, granted = EMPTY_WINDOW, 1000, []
    for wait, size in asked:
        now += wait
        window = window.advance_to(now // 4)
        if window.buckets_until_allowed(limit, size) == 0:
            window = window.add(size)
            granted.append((now, size))
    for first, size in granted:
        inside = [other for at, other in granted if first <= at < first + (BUCKET_COUNT - 1) * 4]
        assert sum(inside) <= max(limit, size)
        assert size <= limit or len(inside) == 1
