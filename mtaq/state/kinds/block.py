"""Block client IPs and networks.

The list is checked on every connection. There is one dictionary per prefix length in use, so lookup cost does not
depend on the number of networks. Results are cached.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime

from mtaq.config.ranges import plain_network
from mtaq.model.ip import plain_address
from mtaq.state.entry import Entry, Kind, Row, typed
from mtaq.state.values import parse_network

_REMEMBERED = 4096

Tables = dict[int, dict[int, "Block"]]
"""Blocks by number of host bits, then by network prefix as an integer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Block(Entry):
    """A network whose clients may not connect."""

    network: str = typed(
        "",
        "NETWORK",
        lambda text: str(parse_network(text)),
        "an IP address, or a CIDR network such as 192.0.2.0/24",
        nargs="+",
    )

    def _id(self) -> str:
        return self.network


class BlockList:
    """A set of blocked networks. Not thread-safe."""

    def __init__(self, blocks: Iterable[Block]) -> None:
        self._tables: dict[int, Tables] = {4: {}, 6: {}}
        self._answers: dict[str, tuple[Block, ...]] = {}
        for block in blocks:
            self._insert(block)

    def add(self, block: Block) -> None:
        """Add or replace a block."""
        self._insert(block)
        self._answers.clear()

    def find(self, ip: str, now: datetime) -> Block | None:
        """Return the most specific unexpired block that contains *ip*, or ``None``.

        Peers without an IP address (Unix sockets) are never blocked.
        """
        covering = self._answers.get(ip)
        if covering is None:
            if len(self._answers) >= _REMEMBERED:
                self._answers.clear()
            covering = self._answers[ip] = self._covering(ip)
        for block in covering:
            if not block.is_over(now):
                return block
        return None

    def _insert(self, block: Block) -> None:
        version, bits, prefix = _numbers(block.network)
        self._tables[version].setdefault(bits, {})[prefix] = block

    def _covering(self, ip: str) -> tuple[Block, ...]:
        try:
            address = plain_address(ip)
        except ValueError:
            return ()
        number, tables = int(address), self._tables[address.version]
        found = (tables[bits].get(number >> bits) for bits in sorted(tables))
        return tuple(block for block in found if block is not None)


@functools.lru_cache(maxsize=50_000)  # most networks are unchanged when the list is rebuilt
def _numbers(text: str) -> tuple[int, int, int]:
    """Return a network's IP version, number of host bits, and prefix as an integer."""
    network = plain_network(text)
    bits = network.max_prefixlen - network.prefixlen
    return network.version, bits, int(network.network_address) >> bits


def _order(block: Block) -> tuple[int, int, int]:
    network = plain_network(block.network)
    return network.version, int(network.network_address), network.prefixlen


def _row(block: Block) -> Row:
    return {
        "network": block.network,
        "expires": block.expires_at,
        "automatic": block.automatic,
        "reason": block.reason,
        "added": block.created_at,
    }


Kind(
    name="blocks",
    entry=Block,
    table=BlockList,
    verb="block",
    adding="reject connections from these networks; replaces existing blocks for them",
    each="network",
    named_by=("network",),
    said=lambda block, is_new: f"blocked {block.network}",
    nothing="no blocked networks",
    row=_row,
    order=_order,
    for_reception=True,
    is_bounded=False,
)
