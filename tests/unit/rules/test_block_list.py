"""Looking up blocked clients."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from mtaq.rules.types.block import Block, BlockList

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)


def block(network: str, *, expires_at: datetime | None = None) -> Block:
    return Block(network=network, reason=network, expires_at=expires_at, automatic=False, created_at=NOW)


def found(ip: str, *blocks: Block, now: datetime = NOW) -> str | None:
    answer = BlockList(blocks).find(ip, now)
    return None if answer is None else answer.network


@pytest.mark.parametrize(
    ("ip", "networks", "expected"),
    [
        ("192.0.2.1", ["192.0.2.1/32"], "192.0.2.1/32"),
        ("192.0.2.2", ["192.0.2.1/32"], None),
        ("192.0.2.255", ["192.0.2.0/24"], "192.0.2.0/24"),
        ("192.0.3.0", ["192.0.2.0/24"], None),
        ("192.0.2.1", ["192.0.0.0/16", "192.0.2.0/24", "0.0.0.0/0"], "192.0.2.0/24"),
        ("198.51.100.1", ["192.0.0.0/16", "192.0.2.0/24", "0.0.0.0/0"], "0.0.0.0/0"),
        ("2001:db8::1", ["0.0.0.0/0"], None),
        ("192.0.2.1", ["::/0"], None),
        ("2001:db8:0:1::5", ["2001:db8:0:1::/64"], "2001:db8:0:1::/64"),
        ("2001:db8:0:2::5", ["2001:db8:0:1::/64"], None),
        ("::ffff:192.0.2.1", ["192.0.2.1/32"], "192.0.2.1/32"),
        ("", ["0.0.0.0/0", "::/0"], None),
        ("/run/socket", ["0.0.0.0/0", "::/0"], None),
        ("192.0.2.1", [], None),
    ],
)
def test_smallest_matching_network_blocks_client(ip, networks, expected):
    assert found(ip, *map(block, networks)) == expected


def test_block_expires_even_if_lookup_is_cached():
    blocks = BlockList([block("192.0.2.1/32", expires_at=NOW + timedelta(seconds=10))])
    assert blocks.find("192.0.2.1", NOW + timedelta(seconds=9)) is not None
    assert blocks.find("192.0.2.1", NOW + timedelta(seconds=10)) is None


def test_larger_network_applies_after_smaller_block_expires():
    ended = block("192.0.2.1/32", expires_at=NOW)
    assert found("192.0.2.1", ended, block("192.0.2.0/24")) == "192.0.2.0/24"


def test_added_block_takes_effect_despite_cached_lookup():
    blocks = BlockList([block("192.0.2.0/24")])
    assert blocks.find("198.51.100.1", NOW) is None
    blocks.add(block("198.51.100.1/32"))
    blocks.add(block("192.0.2.0/24", expires_at=NOW))
    assert blocks.find("198.51.100.1", NOW) is not None
    assert blocks.find("192.0.2.1", NOW) is None


def test_block_list_lookup_cache_is_bounded():
    blocks = BlockList([block("192.0.2.0/24")])
    for number in range(10_000):
        blocks.find(f"10.0.{number // 256}.{number % 256}", NOW)
    assert len(blocks._cache) <= 4096
