"""Override the MX hosts of a domain."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from mtaq.rules.patterns import covering_domains
from mtaq.rules.rule import Rule, RuleType, cli_field
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.values import MAX_ITEMS, parse_host, parse_scope_domain


@dataclass(frozen=True, slots=True)
class OverrideHost:
    """A hostname or IP address to deliver to, with an optional port."""

    host: str
    port: int | None = None

    def __str__(self) -> str:
        name = f"[{self.host}]" if ":" in self.host and self.port is not None else self.host
        return name if self.port is None else f"{name}:{self.port}"


@dataclass(frozen=True, slots=True, kw_only=True)
class DnsOverride(Rule):
    """The hosts to use for a domain instead of its MX records."""

    domain: str = cli_field("", "DOMAIN", parse_scope_domain, "a domain, or *.example.com for all subdomains")
    hosts: tuple[OverrideHost, ...] = cli_field(
        "", "HOST[:PORT]", lambda text: OverrideHost(*parse_host(text)),
        "hostnames or IP addresses, in order of preference; write IPv6 with a port as [address]:port", nargs="+",
    )  # fmt: skip

    def _validate(self) -> None:
        if not 1 <= len(self.hosts) <= MAX_ITEMS:
            raise ValueError(f"{len(self.hosts)} hosts given; expected 1 to {MAX_ITEMS}")

    def _compute_id(self) -> str:
        return self.domain


def dns_override(rules: LiveRules, domain: str) -> DnsOverride | None:
    """Return the most specific DNS override for *domain*, or ``None``."""
    if "dns_overrides" not in rules.tables:
        return None
    table: dict[str, DnsOverride] = rules.tables["dns_overrides"]
    return next(rules.filter_active(table[name] for name in covering_domains(domain) if name in table), None)


def _index_by_domain(overrides: Iterable[DnsOverride]) -> dict[str, DnsOverride]:
    return {override.domain: override for override in overrides}


RuleType(
    name="dns_overrides",
    rule_class=DnsOverride,
    table=_index_by_domain,
    command="dns-override",
    add_help="deliver mail for a domain to these hosts; replaces any override for the same domain",
    singular_name="DNS override",
    empty_text="no DNS overrides",
    id_metavar="DOMAIN",
    row=lambda override: {"hosts": ", ".join(map(str, override.hosts))},
)
