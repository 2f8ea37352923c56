"""Rule scopes, and lookup of the rules for a delivery path in order of specificity.

The destination takes precedence over the source, because most limits come from the receiving side. The order is: exact
domain, narrowest domain wildcard, site name, one of the site's MX hosts, narrowest MX wildcard, any destination. Within
one destination it is: source IP, pool, any source. Each step is a dictionary lookup, so the cost does not grow with the
number of rules.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

from mtaq.rules.patterns import covering_domains
from mtaq.rules.rule import Argument, Row, argument, cli_field
from mtaq.rules.values import parse_domain_only, parse_identifier, parse_ip, parse_scope_domain, parse_site

_CACHE_SIZE = 4096


class Scoped(Protocol):
    """A rule, or a group of reply patterns, that has a scope."""

    @property
    def id(self) -> str: ...  # noqa: D102

    @property
    def scope(self) -> Scope: ...  # noqa: D102


E = TypeVar("E", bound=Scoped)

_Key = tuple[str, str | None, str | None]
"""The source, tag and sender domain of a rule. A tag or sender domain of ``None`` matches all."""


class DeliveryPath(NamedTuple):
    """The source and destination of a delivery. If a field is ``None``, rules that filter on it do not match.

    Attributes:
        domain: The recipient domain.
        site: The site name, or ``None`` if not resolved yet.
        source: The source IP, or ``None`` if not selected yet or left to the kernel.
        pools: The pools that contain the source IP; ``LiveRules`` adds those that it knows.
        route: The name of the route, or ``None`` if it is not selected yet or has no name.
        is_smarthost: Whether the site is a smarthost rather than the MX of the recipient's domain.
    """

    domain: str
    site: str | None = None
    source: str | None = None
    pools: tuple[str, ...] = ()
    route: str | None = None
    is_smarthost: bool = False


def path_arguments(*, needs_domain: bool) -> dict[str, Argument]:
    """Return the command-line arguments that ``path_from_arguments`` reads."""
    return {
        "source": argument("--source", "IP", parse_ip, "the source IP"),
        "pools": argument(
            "--pool", "NAME", parse_identifier, "a pool that the source IP belongs to; may be repeated", action="append"
        ),
        "domain": argument("--domain", "DOMAIN", parse_domain_only, "the recipient domain", required=needs_domain),
        "site": argument("--site", "SITE", parse_site, "the domain's MX hosts, separated by commas"),
    }


def path_from_arguments(values: Mapping[str, Any]) -> DeliveryPath:
    """Build a delivery path from parsed arguments."""
    pools = tuple(values.get("pools", ()))
    return DeliveryPath(values.get("domain", ""), values.get("site"), values.get("source"), pools)


@dataclass(frozen=True, slots=True)
class Scope:
    """The sources and destinations that a rule applies to; ``None`` matches all.

    *source* and *pool* are mutually exclusive, as are *domain* and *site*.
    """

    source: str | None = cli_field("--source", "IP", parse_ip, "only mail sent from this source IP", default=None)
    pool: str | None = cli_field("--pool", "NAME", parse_identifier, "only mail sent from this IP pool", default=None)
    domain: str | None = cli_field(
        "--domain", "DOMAIN", parse_scope_domain,
        "only mail to this recipient domain; *.example.com matches all subdomains", default=None,
    )  # fmt: skip
    site: str | None = cli_field(
        "--site", "SITE", parse_site,
        "only mail to domains that use this MX host; *.example.com matches any MX host in that domain", default=None,
    )  # fmt: skip

    def __post_init__(self) -> None:
        if self.source is not None and self.pool is not None:
            raise ValueError("specify a source IP or a pool, not both")
        if self.domain is not None and self.site is not None:
            raise ValueError("specify a domain or a site, not both")

    def sort_key(self) -> tuple[str, ...]:
        """Return the sort key for listings."""
        return self.domain or "", self.site or "", self.source or "", self.pool or ""

    def row(self) -> Row:
        """Return the scope's table columns."""
        source = self.source or (f"pool {self.pool}" if self.pool is not None else "*")
        return {"from": source, "to": self.domain or (f"site {self.site}" if self.site is not None else "*")}


class ScopeTable(Generic[E]):
    """An index of rules by scope, tag and sender domain. Not thread-safe."""

    def __init__(self, rules: Iterable[E] = ()) -> None:
        self._by_destination: dict[str, dict[_Key, list[E]]] = {}
        self._used_values: list[set[str | None]] = [set(), set(), set()]
        self._cache: dict[tuple[str, str | None], list[dict[_Key, list[E]]]] = {}
        for rule in rules:
            self.add(rule)

    def add(self, rule: E) -> None:
        """Add a rule, replacing any with the same ID."""
        scope = rule.scope
        source = f"@{scope.pool}" if scope.pool is not None else scope.source or ""
        key = (source, getattr(rule, "tag", None), getattr(rule, "sender_domain", None))
        table = self._by_destination.setdefault(_make_destination_key(scope), {})
        table[key] = [*(other_rule for other_rule in table.get(key, ()) if other_rule.id != rule.id), rule]
        for used_values, part in zip(self._used_values, key, strict=True):
            used_values.add(part)
        self._cache.clear()

    def find(self, path: DeliveryPath, tags: Sequence[str] = (), sender_domain: str | None = None) -> list[E]:
        """Return all matching rules, including expired ones, most specific first."""
        tables = self._find_tables(path.domain, path.site)
        if not tables:
            return []
        used_sources, used_tags, used_senders = self._used_values
        sources = [key for key in (path.source, *(f"@{pool}" for pool in path.pools), "") if key in used_sources]
        tag_keys = [*(tag for tag in tags if tag in used_tags), None] if tags else [None]
        sender_keys = [sender_domain, None] if sender_domain is not None and sender_domain in used_senders else [None]
        return [
            rule
            for table in tables
            for key in sources
            for tag in tag_keys
            for sender in sender_keys
            for rule in table.get((key or "", tag, sender), ())
        ]

    def _find_tables(self, domain: str, site: str | None) -> list[dict[_Key, list[E]]]:
        cache_key = (domain, site)
        tables = self._cache.get(cache_key)
        if tables is None:
            if len(self._cache) >= _CACHE_SIZE:
                self._cache.clear()
            by_destination = self._by_destination
            tables = [by_destination[key] for key in _list_candidate_keys(domain, site) if key in by_destination]
            self._cache[cache_key] = tables
        return tables


def _make_destination_key(scope: Scope) -> str:
    return f"@{scope.domain}" if scope.domain is not None else scope.site or ""


def _list_candidate_keys(domain: str, site: str | None) -> Iterable[str]:
    keys = [f"@{name}" for name in covering_domains(domain)]
    return dict.fromkeys((*keys, *(() if site is None else covering_sites(site)), ""))


def covering_sites(site: str) -> list[str]:
    """Return the ``--site`` values that match a site, most specific first."""
    site = site.lower()
    patterns_per_host = [covering_domains(host) for host in site.split(",")]
    wildcards = {wildcard for names in patterns_per_host for wildcard in names[1:]}
    return [site, *(names[0] for names in patterns_per_host), *sorted(wildcards, key=lambda name: (-len(name), name))]
