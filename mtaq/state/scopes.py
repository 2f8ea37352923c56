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

from mtaq.state.entry import Argument, Row, argument, typed
from mtaq.state.patterns import covering
from mtaq.state.values import parse_domain_only, parse_ip, parse_scope_domain, parse_site, parse_word

_REMEMBERED = 4096


class Scoped(Protocol):
    """A rule, or a group of reply patterns, that has a scope."""

    @property
    def id(self) -> str: ...  # noqa: D102

    @property
    def scope(self) -> Scope: ...  # noqa: D102


E = TypeVar("E", bound=Scoped)

_Key = tuple[str, str | None, str | None]
"""The source, tag and sender domain of a rule. A tag or sender domain of ``None`` matches all."""


class Way(NamedTuple):
    """The source and destination of a delivery. Rules restricted to a field do not match while it is ``None``.

    Attributes:
        domain: The recipient domain.
        site: The site name, or ``None`` if not resolved yet.
        source: The source IP, or ``None`` if not selected yet or left to the kernel.
        pools: The pools that contain the source IP; ``LiveRules`` adds those that it knows.
    """

    domain: str
    site: str | None = None
    source: str | None = None
    pools: tuple[str, ...] = ()


def way_arguments(*, needs_domain: bool) -> dict[str, Argument]:
    """Return the command-line arguments that ``path_from_arguments`` reads."""
    return {
        "source": argument("--source", "IP", parse_ip, "the source IP"),
        "pools": argument(
            "--pool", "NAME", parse_word, "a pool containing the source IP; may be repeated", action="append"
        ),
        "domain": argument("--domain", "DOMAIN", parse_domain_only, "the recipient domain", required=needs_domain),
        "site": argument("--site", "SITE", parse_site, "the domain's MX hosts, separated by commas"),
    }


def way_of(values: Mapping[str, Any]) -> Way:
    """Build a delivery path from parsed arguments."""
    pools = tuple(values.get("pools", ()))
    return Way(values.get("domain", ""), values.get("site"), values.get("source"), pools)


@dataclass(frozen=True, slots=True)
class Scope:
    """The sources and destinations that a rule applies to; ``None`` matches all.

    *source* and *pool* are mutually exclusive, as are *domain* and *site*.
    """

    source: str | None = typed("--source", "IP", parse_ip, "only mail sent from this source IP", default=None)
    pool: str | None = typed("--pool", "NAME", parse_word, "only mail sent from this IP pool", default=None)
    domain: str | None = typed(
        "--domain", "DOMAIN", parse_scope_domain,
        "only mail to this recipient domain; *.example.com matches all subdomains", default=None,
    )  # fmt: skip
    site: str | None = typed(
        "--site", "SITE", parse_site,
        "only mail to the site with this MX host; *.example.com matches all MX hosts under example.com", default=None,
    )  # fmt: skip

    def __post_init__(self) -> None:
        if self.source is not None and self.pool is not None:
            raise ValueError("specify a source IP or a pool, not both")
        if self.domain is not None and self.site is not None:
            raise ValueError("specify a domain or a site, not both")

    def place(self) -> tuple[str, ...]:
        """Return the sort key for listings."""
        return self.domain or "", self.site or "", self.source or "", self.pool or ""

    def row(self) -> Row:
        """Return the scope's table columns."""
        source = self.source or (f"pool {self.pool}" if self.pool is not None else "*")
        return {"from": source, "to": self.domain or (f"site {self.site}" if self.site is not None else "*")}


class ScopeTable(Generic[E]):
    """An index of rules by scope, tag and sender domain. Not thread-safe."""

    def __init__(self, entries: Iterable[E] = ()) -> None:
        self._by_destination: dict[str, dict[_Key, list[E]]] = {}
        self._used: list[set[str | None]] = [set(), set(), set()]
        self._remembered: dict[tuple[str, str | None], list[dict[_Key, list[E]]]] = {}
        for entry in entries:
            self.add(entry)

    def add(self, entry: E) -> None:
        """Add a rule, replacing any with the same ID."""
        scope = entry.scope
        source = f"@{scope.pool}" if scope.pool is not None else scope.source or ""
        key = (source, getattr(entry, "tag", None), getattr(entry, "sender_domain", None))
        table = self._by_destination.setdefault(_destination(scope), {})
        table[key] = [*(other for other in table.get(key, ()) if other.id != entry.id), entry]
        for used, part in zip(self._used, key, strict=True):
            used.add(part)
        self._remembered.clear()

    def find(self, way: Way, tags: Sequence[str] = (), sender_domain: str | None = None) -> list[E]:
        """Return all matching rules, including expired ones, most specific first."""
        tables = self._tables(way.domain, way.site)
        if not tables:
            return []
        used_sources, used_tags, used_senders = self._used
        sources = [key for key in (way.source, *(f"@{pool}" for pool in way.pools), "") if key in used_sources]
        tag_keys = [*(tag for tag in tags if tag in used_tags), None] if tags else [None]
        senders = [sender_domain, None] if sender_domain is not None and sender_domain in used_senders else [None]
        return [
            entry
            for table in tables
            for key in sources
            for tag in tag_keys
            for sender in senders
            for entry in table.get((key or "", tag, sender), ())
        ]

    def _tables(self, domain: str, site: str | None) -> list[dict[_Key, list[E]]]:
        asked = (domain, site)
        found = self._remembered.get(asked)
        if found is None:
            if len(self._remembered) >= _REMEMBERED:
                self._remembered.clear()
            known = self._by_destination
            found = [known[key] for key in _destinations(domain, site) if key in known]
            self._remembered[asked] = found
        return found


def _destination(scope: Scope) -> str:
    return f"@{scope.domain}" if scope.domain is not None else scope.site or ""


def _destinations(domain: str, site: str | None) -> Iterable[str]:
    keys = [f"@{name}" for name in covering(domain)]
    if site is not None:
        site = site.lower()
        hosts = [covering(host) for host in site.split(",")]
        above = {wildcard for names in hosts for wildcard in names[1:]}
        keys += [site, *(names[0] for names in hosts), *sorted(above, key=lambda name: (-len(name), name))]
    return dict.fromkeys((*keys, ""))
