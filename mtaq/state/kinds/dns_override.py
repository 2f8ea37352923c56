"""Override the MX hosts of a domain."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from mtaq.state.control import LiveControl
from mtaq.state.entry import Entry, Kind, typed
from mtaq.state.patterns import covering
from mtaq.state.values import MOST_ITEMS, parse_host, parse_scope_domain


@dataclass(frozen=True, slots=True)
class OverrideHost:
    """A hostname or IP address to deliver to, with an optional port."""

    host: str
    port: int | None = None

    def __str__(self) -> str:
        name = f"[{self.host}]" if ":" in self.host and self.port is not None else self.host
        return name if self.port is None else f"{name}:{self.port}"


@dataclass(frozen=True, slots=True, kw_only=True)
class DnsOverride(Entry):
    """The hosts to use for a domain instead of its MX records."""

    domain: str = typed("", "DOMAIN", parse_scope_domain, "a domain, or *.example.com for all subdomains")
    hosts: tuple[OverrideHost, ...] = typed(
        "", "HOST[:PORT]", lambda text: OverrideHost(*parse_host(text)),
        "hostnames or IP addresses, in order of preference; write IPv6 with a port as [address]:port", nargs="+",
    )  # fmt: skip

    def _check(self) -> None:
        if not 1 <= len(self.hosts) <= MOST_ITEMS:
            raise ValueError(f"{len(self.hosts)} hosts given; expected 1 to {MOST_ITEMS}")

    def _id(self) -> str:
        return self.domain


def dns_override(control: LiveControl, domain: str) -> DnsOverride | None:
    """Return the most specific DNS override for *domain*, or ``None``."""
    if "dns_overrides" not in control.tables:
        return None
    table: dict[str, DnsOverride] = control.tables["dns_overrides"]
    return next(control.in_force(table[name] for name in covering(domain) if name in table), None)


def _by_domain(overrides: Iterable[DnsOverride]) -> dict[str, DnsOverride]:
    return {override.domain: override for override in overrides}


Kind(
    name="dns_overrides",
    entry=DnsOverride,
    table=_by_domain,
    verb="dns-override",
    adding="deliver mail for a domain to these hosts; replaces any override for the same domain",
    one="DNS override",
    nothing="no DNS overrides",
    id="DOMAIN",
    row=lambda override: {"hosts": ", ".join(map(str, override.hosts))},
)
