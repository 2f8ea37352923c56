"""Set the outbound TLS level for a domain or site."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal, get_args

from mtaq.state.control import LiveControl
from mtaq.state.entry import Entry, Kind, Row, Test, digest, part, typed
from mtaq.state.scopes import Scope, ScopeTable, Way, way_arguments, way_of

DemandedSecurity = Literal["optional", "opportunistic", "required", "verified", "dane-only"]
"""TLS security levels for outbound connections, weakest first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsLevel(Entry):
    """The TLS security level for a destination. The most specific matching rule applies."""

    scope: Scope = part(Scope, without=("source", "pool"))
    level: DemandedSecurity = typed(
        "", "", None, "a delivery-security value, or dane-only to require DANE", choices=get_args(DemandedSecurity)
    )

    def _check(self) -> None:
        if self.scope.source is not None or self.scope.pool is not None:
            raise ValueError("a TLS level cannot be restricted to a source; expected a domain, a site, or neither")

    def _id(self) -> str:
        return digest("tls", self.scope)


def tls_level(control: LiveControl, way: Way) -> TlsLevel | None:
    """Return the most specific TLS rule for *path*, or ``None``."""
    return next(control.holding("tls_levels", way), None) if "tls_levels" in control.tables else None


def _test(control: LiveControl, values: Mapping[str, Any]) -> list[Row]:
    found = tls_level(control, way_of(values))
    return [] if found is None else [{"id": found.id, "level": found.level}]


Kind(
    name="tls_levels",
    entry=TlsLevel,
    table=ScopeTable,
    verb="tls",
    adding="set the TLS level for a destination; replaces any rule for the same destination",
    one="TLS level",
    nothing="no TLS rules",
    row=lambda entry: {"to": entry.scope.row()["to"], "level": entry.level},
    test=Test(
        "show the TLS level for a destination; exit status 1 if no rule matches",
        "no TLS rule matches; delivery-security applies",
        {name: each for name, each in way_arguments(needs_domain=True).items() if name in ("domain", "site")},
        _test,
    ),
)
