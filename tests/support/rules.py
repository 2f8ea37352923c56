"""Factories for rules and in-memory rule sets."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

from mtaq.rules.rule import Rule, get_rule_type
from mtaq.rules.rule_set import LiveRules, build_live_rules
from mtaq.rules.scopes import DeliveryPath
from mtaq.rules.suppressions import Suppression

START = datetime(2026, 3, 1, 12, tzinfo=UTC)


class Clock:
    """A clock that the test sets."""

    def __init__(self) -> None:
        self.now = START

    def __call__(self) -> datetime:
        return self.now


def about(*, for_s: float | None = None, automatic: bool = False, reason: str = "") -> dict[str, Any]:
    """Return the common fields of a rule created at ``START``."""
    expires_at = None if for_s is None else START + timedelta(seconds=for_s)
    return {"reason": reason, "expires_at": expires_at, "automatic": automatic, "created_at": START}


def rule_set(*rules: Rule, clock: Clock | None = None) -> LiveRules:
    """Return a rule set that contains only *rules*."""
    by_type: dict[str, list[Rule]] = {}
    for rule in rules:
        by_type.setdefault(get_rule_type(rule).name, []).append(rule)
    return build_live_rules(by_type, clock or Clock())


def place(source: str | None = "192.0.2.1", domain: str = "example.com", **fields: Any) -> DeliveryPath:
    """Return a delivery path to match rules against."""
    return DeliveryPath(**{"source": source, "domain": domain, "site": "mx.example.net"} | fields)


def suppression(pattern: str, *, for_s: float | None = None, reason: str = "", **conditions: Any) -> Suppression:
    """Return a suppression created at ``START``."""
    metadata = about(for_s=for_s, reason=reason)
    del metadata["automatic"]
    return Suppression(pattern=pattern, **metadata, **conditions)
