"""The DNS cache: expiry, stale entries and size limits."""

from __future__ import annotations

import pytest

from mtaq.protocols.dns.cache import TtlCache, estimate_size


class Clock:
    """A manually advanced clock."""

    now = 1000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


def cache(clock: Clock, *, size: int = 100, size_bytes: int = 10_000) -> TtlCache[str, str]:
    return TtlCache(size, size_bytes, clock)


def test_expired_dns_cache_entry_is_available_as_stale_for_a_while(clock: Clock) -> None:
    kept = cache(clock)
    kept.put("a", "answer", 10, size_bytes=1, stale_s=300)
    clock.now += 10
    assert (kept.get("a"), kept.get_stale("a")) == (None, "answer")
    clock.now += 300
    assert kept.get_stale("a") is None
    assert len(kept) == 0


def test_extending_ttl_of_dns_cache_entry_does_not_extend_its_stale_deadline(clock: Clock) -> None:
    kept = cache(clock)
    kept.put("a", "answer", 10, size_bytes=1, stale_s=20)
    clock.now += 15
    kept.extend_freshness("a", 5)
    assert kept.get("a") == "answer"
    clock.now += 5
    assert kept.get("a") is None
    kept.extend_freshness("a", 3600)
    clock.now += 10
    assert kept.get("a") is None


def test_extending_ttl_of_missing_dns_cache_entry_does_nothing(clock: Clock) -> None:
    kept = cache(clock)
    kept.extend_freshness("a", 5)
    assert kept.get("a") is None


def test_zero_ttl_removes_existing_dns_cache_entry(clock: Clock) -> None:
    kept = cache(clock)
    kept.put("a", "old", 10, size_bytes=1, stale_s=300)
    kept.put("a", "new", 0, size_bytes=1, stale_s=300)
    assert (kept.get("a"), kept.get_stale("a")) == (None, None)


def test_dns_cache_entry_limit_evicts_least_recently_used(clock: Clock) -> None:
    kept = cache(clock, size=2)
    for key in "ab":
        kept.put(key, key, 10, size_bytes=1)
    kept.get("a")
    kept.put("c", "c", 10, size_bytes=1)
    assert [kept.get(key) for key in "abc"] == ["a", None, "c"]


def test_dns_cache_byte_limit_evicts_entries_and_excludes_oversized_ones(clock: Clock) -> None:
    kept = cache(clock, size_bytes=100)
    for key in "abcd":
        kept.put(key, key, 10, size_bytes=25)
    kept.put("e", "e", 10, size_bytes=50)
    assert [kept.get(key) for key in "abcde"] == [None, None, "c", "d", "e"]
    kept.put("f", "f", 10, size_bytes=101)
    assert len(kept) == 0
    kept.put("g", "g", 10, size_bytes=100)
    assert kept.get("g") == "g"


def test_replaced_and_expired_dns_cache_entries_free_their_space(clock: Clock) -> None:
    kept = cache(clock, size_bytes=100)
    for _ in range(10):
        kept.put("a", "a", 10, size_bytes=60)
    clock.now += 10
    assert kept.get_stale("a") is None
    kept.put("b", "b", 10, size_bytes=100)
    assert kept.get("b") == "b"


def test_dns_cache_size_estimate_includes_nested_strings() -> None:
    assert estimate_size(((b"x" * 60_000,), (b"y" * 5_000,))) > 65_000
