"""Block client IPs and networks.

The list is checked on every connection. There is one dictionary per prefix length in use, so lookup cost does not
depend on the number of networks. Results are cached.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime

from mtaq.config.ranges import normalize_network
from mtaq.model.ip import parse_unmapped_ip
from mtaq.rules.rule import Row, Rule, RuleType, cli_field
from mtaq.rules.values import parse_network

_CACHE_SIZE = 4096

Tables = dict[int, dict[int, "Block"]]
"""Blocks by number of host bits, then by network prefix as an integer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Block(Rule):
    """A network whose clients may not connect."""

    network: str = cli_field(
        "",
        "NETWORK",
        lambda text: str(parse_network(text)),
        "an IP address, or a CIDR network such as 192.0.2.0/24",
        nargs="+",
    )

    def _compute_id(self) -> str:
        return self.network


class BlockList:
    """A set of blocked networks. Not thread-safe."""

    def __init__(self, blocks: Iterable[Block]) -> None:
        self._tables: dict[int, Tables] = {4: {}, 6: {}}
        self._cache: dict[str, tuple[Block, ...]] = {}
        for block in blocks:
            self._insert(block)

    def add(self, block: Block) -> None:
        """Add or replace a block."""
        self._insert(block)
        self._cache.clear()

    def find(self, ip: str, now: datetime) -> Block | None:
        """Return the most specific unexpired block that contains *ip*, or ``None``.

        Peers without an IP address (Unix sockets) are never blocked.
        """
        covering_blocks = self._cache.get(ip)
        if covering_blocks is None:
            if len(self._cache) >= _CACHE_SIZE:
                self._cache.clear()
            covering_blocks = self._cache[ip] = self._find_covering(ip)
        for block in covering_blocks:
            if not block.is_expired(now):
                return block
        return None

    def _insert(self, block: Block) -> None:
        version, host_bits, prefix = _make_network_key(block.network)
        self._tables[version].setdefault(host_bits, {})[prefix] = block

    def _find_covering(self, ip: str) -> tuple[Block, ...]:
        try:
            address = parse_unmapped_ip(ip)
        except ValueError:
            return ()
        address_int, tables = int(address), self._tables[address.version]
        candidates = (tables[host_bits].get(address_int >> host_bits) for host_bits in sorted(tables))
        return tuple(block for block in candidates if block is not None)


@functools.lru_cache(maxsize=50_000)  # most networks are unchanged when the list is rebuilt
def _make_network_key(text: str) -> tuple[int, int, int]:
    """Return a network's IP version, number of host bits, and prefix as an integer."""
    network = normalize_network(text)
    host_bits = network.max_prefixlen - network.prefixlen
    return network.version, host_bits, int(network.network_address) >> host_bits


def _sort_key(block: Block) -> tuple[int, int, int]:
    network = normalize_network(block.network)
    return network.version, int(network.network_address), network.prefixlen


def _format_row(block: Block) -> Row:
    return {
        "network": block.network,
        "expires": block.expires_at,
        "automatic": block.automatic,
        "reason": block.reason,
        "added": block.created_at,
    }


RuleType(
    name="blocks",
    rule_class=Block,
    table=BlockList,
    command="block",
    add_help="reject connections from these networks; replaces existing blocks for them",
    repeated_field="network",
    key_fields=("network",),
    format_added=lambda block, is_new: f"blocked {block.network}",
    empty_text="no blocked networks",
    row=_format_row,
    sort_key=_sort_key,
    used_inbound=True,
    is_bounded=False,
)
