"""Manage pools of source IPs."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from mtaq.config.values import integer
from mtaq.state.control import LiveControl
from mtaq.state.entry import Entry, Kind, typed
from mtaq.state.values import MOST_ITEMS, parse_ip, parse_word

_weight = integer(1, 1_000_000)


@dataclass(frozen=True, slots=True)
class PoolMember:
    """A source IP in a pool, with its relative share of the traffic (at least 1)."""

    ip: str
    weight: int = 1


def parse_member(text: str) -> PoolMember:
    """Parse a pool member with an optional weight: ``192.0.2.1`` or ``192.0.2.1=3``."""
    ip, equals, weight = text.partition("=")
    return PoolMember(parse_ip(ip), _weight(weight) if equals else 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class Pool(Entry):
    """A weighted set of source IPs."""

    name: str = typed("", "NAME", parse_word, "the pool name that messages refer to")
    members: tuple[PoolMember, ...] = typed(
        "", "IP[=WEIGHT]", parse_member,
        "a source IP; weight 3 sends three times as much mail as the default weight of 1", nargs="+",
    )  # fmt: skip

    def _check(self) -> None:
        if not 1 <= len(self.members) <= MOST_ITEMS:
            raise ValueError(f"{len(self.members)} members given; expected 1 to {MOST_ITEMS} source IPs")
        if len({member.ip for member in self.members}) < len(self.members):
            raise ValueError("an IP address is listed twice; list it once, with a weight")

    def _id(self) -> str:
        return self.name


def pool_named(control: LiveControl, name: str) -> Pool | None:
    """Return a pool, or ``None`` when there is no such pool."""
    pools: Pools | None = control.tables.get("pools")
    found = None if pools is None else pools.by_name.get(name)
    return None if found is None or found.is_over(control.now()) else found


class Pools:
    """An index of pools by name and of pool names by source IP."""

    def __init__(self, pools: Iterable[Pool]) -> None:
        self.by_name = {pool.name: pool for pool in pools}
        self.of_source: dict[str, tuple[str, ...]] = {}
        for name in sorted(self.by_name):
            for member in self.by_name[name].members:
                self.of_source[member.ip] = (*self.of_source.get(member.ip, ()), name)


Kind(
    name="pools",
    entry=Pool,
    table=Pools,
    verb="pool",
    adding="create an IP pool; replaces any pool with the same name",
    one="pool",
    nothing="no IP pools",
    id="NAME",
    row=lambda pool: {"members": ", ".join(f"{member.ip}={member.weight}" for member in pool.members)},
)
