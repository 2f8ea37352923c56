"""Manage pools of source IPs."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from mtaq.config.values import integer
from mtaq.rules.rule import Rule, RuleType, cli_field
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.values import MAX_ITEMS, parse_identifier, parse_ip

_parse_weight = integer(1, 1_000_000)


@dataclass(frozen=True, slots=True)
class PoolMember:
    """A source IP in a pool, with its relative share of the traffic (at least 1)."""

    ip: str
    weight: int = 1


def parse_member(text: str) -> PoolMember:
    """Parse a pool member with an optional weight: ``192.0.2.1`` or ``192.0.2.1=3``."""
    ip, equals, weight = text.partition("=")
    return PoolMember(parse_ip(ip), _parse_weight(weight) if equals else 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class Pool(Rule):
    """A weighted set of source IPs."""

    name: str = cli_field("", "NAME", parse_identifier, "the name by which messages select the pool")
    members: tuple[PoolMember, ...] = cli_field(
        "", "IP[=WEIGHT]", parse_member,
        "a source IP and its weight (default: 1); mail is distributed in proportion to the weights", nargs="+",
    )  # fmt: skip

    def _validate(self) -> None:
        if not 1 <= len(self.members) <= MAX_ITEMS:
            raise ValueError(f"{len(self.members)} members given; expected 1 to {MAX_ITEMS} source IPs")
        if len({member.ip for member in self.members}) < len(self.members):
            raise ValueError("an IP address is listed twice; list it once, with a weight")

    def _compute_id(self) -> str:
        return self.name


def find_pool(rules: LiveRules, name: str) -> Pool | None:
    """Return the source IP pool with this name, or ``None`` if it does not exist or has expired."""
    pools: Pools | None = rules.tables.get("pools")
    pool = None if pools is None else pools.by_name.get(name)
    return None if pool is None or pool.is_expired(rules.now()) else pool


class Pools:
    """An index of pools by name and of pool names by source IP."""

    def __init__(self, pools: Iterable[Pool]) -> None:
        self.by_name = {pool.name: pool for pool in pools}
        self.by_source: dict[str, tuple[str, ...]] = {}
        for name in sorted(self.by_name):
            for member in self.by_name[name].members:
                self.by_source[member.ip] = (*self.by_source.get(member.ip, ()), name)


RuleType(
    name="pools",
    rule_class=Pool,
    table=Pools,
    command="pool",
    add_help="create an IP pool; replaces any pool with the same name",
    singular_name="pool",
    empty_text="no IP pools",
    id_metavar="NAME",
    row=lambda pool: {"members": ", ".join(f"{member.ip}={member.weight}" for member in pool.members)},
)
