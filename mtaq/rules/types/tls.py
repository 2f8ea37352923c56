"""Set the outbound TLS level for a domain or site."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal, get_args

from mtaq.rules.rule import Row, Rule, RuleTestCommand, RuleType, cli_field, hash_rule_id, nested_field
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.scopes import DeliveryPath, Scope, ScopeTable, path_arguments, path_from_arguments

TlsRuleSecurity = Literal["optional", "opportunistic", "required", "verified", "dane-only"]
"""TLS security levels for outbound connections, weakest first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsLevel(Rule):
    """The TLS security level for a destination. The most specific matching rule applies."""

    scope: Scope = nested_field(Scope, exclude=("source", "pool"))
    level: TlsRuleSecurity = cli_field(
        "", "", None, "a delivery-security value, or dane-only to require DANE", choices=get_args(TlsRuleSecurity)
    )

    def _validate(self) -> None:
        if self.scope.source is not None or self.scope.pool is not None:
            raise ValueError(
                "a TLS rule cannot be restricted to a source IP or pool; it can only be restricted to a domain or a "
                "site"
            )

    def _compute_id(self) -> str:
        return hash_rule_id("tls", self.scope)


def tls_level(rules: LiveRules, path: DeliveryPath) -> TlsLevel | None:
    """Return the most specific TLS rule for *path*, or ``None``."""
    return next(rules.find_matching("tls_levels", path), None) if "tls_levels" in rules.tables else None


def _run_test(rules: LiveRules, values: Mapping[str, Any]) -> list[Row]:
    rule = tls_level(rules, path_from_arguments(values))
    return [] if rule is None else [{"id": rule.id, "level": rule.level}]


RuleType(
    name="tls_levels",
    rule_class=TlsLevel,
    table=ScopeTable,
    command="tls",
    add_help="set the TLS level for a destination; replaces any rule for the same destination",
    singular_name="TLS level",
    empty_text="no TLS rules",
    row=lambda entry: {"to": entry.scope.row()["to"], "level": entry.level},
    test=RuleTestCommand(
        "show the TLS level for a destination; exits with 1 if no rule matches",
        "no TLS rule matches; delivery-security applies",
        {name: argument for name, argument in path_arguments(needs_domain=True).items() if name in ("domain", "site")},
        _run_test,
    ),
)
