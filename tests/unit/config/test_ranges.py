"""Sets of IP addresses."""

from __future__ import annotations

import pytest

from mtaq.config.addresses import parse_mappable_ranges, parse_ranges
from mtaq.config.ranges import IpRanges


@pytest.mark.parametrize(
    ("ranges_text", "inside", "outside"),
    [
        ("192.0.2.0/24", "192.0.2.255", "192.0.3.0"),
        ("192.0.2.1", "192.0.2.1", "192.0.2.2"),
        ("2001:db8::/32", "2001:db8:ffff::1", "2001:db9::"),
        ("10.0.0.0/8;2001:db8::1", "2001:db8::1", "::1"),
        ("192.0.2.0/24", "::ffff:192.0.2.9", "::ffff:192.0.3.9"),
        ("::ffff:192.0.2.0/120", "192.0.2.9", "192.0.3.9"),
        ("0.0.0.0/0", "203.0.113.1", "2001:db8::1"),
        ("fe80::/10", "fe80::1%eth0", "fec0::1"),
    ],
)
def test_ip_range_contains_addresses_of_its_networks_including_ipv4_mapped(ranges_text, inside, outside):
    found = parse_ranges(ranges_text)
    assert found.contains(inside)
    assert not found.contains(outside)


def test_ip_range_lookups_stay_correct_when_cache_overflows():
    found = parse_ranges("10.0.0.0/17")
    addresses = [f"10.0.{high}.{low}" for high in range(100, 150) for low in range(0, 256, 2)]
    for _ in range(2):
        assert [found.contains(text) for text in addresses] == [int(text.split(".")[2]) < 128 for text in addresses]


@pytest.mark.parametrize("text", ["", "unix", "192.0.2", "192.0.2.1:25"])
def test_ip_range_never_contains_an_invalid_address(text):
    assert not parse_ranges("0.0.0.0/0;::/0").contains(text)


def test_empty_ip_range_contains_nothing():
    assert not parse_ranges("")
    assert not parse_ranges("").contains("127.0.0.1")


def test_non_loopback_excludes_only_loopback_addresses():
    found = parse_mappable_ranges("non-loopback")
    assert found.contains("192.0.2.1")
    assert found.contains("2001:db8::1")
    assert not found.contains("127.0.0.2")
    assert not found.contains("::1")
    assert not found.contains("::ffff:127.0.0.1")


@pytest.mark.parametrize(
    "ranges_text",
    ["0.0.0.0/0", "::/0", "0.0.0.0/1", "0.0.0.0/2;64.0.0.0/2", "2000::/3", "2000::/4", "10.0.0.0/8;0.0.0.0/0"],
)
def test_range_covering_half_of_all_addresses_counts_as_open_to_the_internet(ranges_text):
    assert parse_ranges(ranges_text).covers_internet


@pytest.mark.parametrize("ranges_text", ["", "10.0.0.0/8;192.168.0.0/16", "0.0.0.0/2", "2001:db8::/32", "fc00::/7"])
def test_private_or_small_range_does_not_count_as_open_to_the_internet(ranges_text):
    assert not parse_ranges(ranges_text).covers_internet


def test_ip_range_equality_ignores_lookup_cache():
    first, second = parse_ranges("10.0.0.0/8"), parse_ranges("10.0.0.0/8")
    first.contains("10.0.0.1")
    assert first == second
    assert hash(first) == hash(second)
    assert first != parse_ranges("10.0.0.0/9")
    assert first != IpRanges()
