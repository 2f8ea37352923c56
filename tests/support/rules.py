"""Entries, and a process's view of them, for tests."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

from mtaq.state.rule import Rule, get_rule_type
from mtaq.state.rule_set import LiveRules, build_live_rules
from mtaq.state.scopes import DeliveryPath
from mtaq.state.suppressions import Suppression

START = datetime(2026, 3, 1, 12, tzinfo=UTC)


class Clock:
    """A time of day that the test moves."""

    def __init__(self) -> None:
        self.now = START

    def __call__(self) -> datetime:
        return self.now


def about(*, for_s: float | None = None, automatic: bool = False, reason: str = "") -> dict[str, Any]:
    """What an entry says of itself that was made at ``START``."""
    expires_at = None if for_s is None else START + timedelta(seconds=for_s)
    return {"reason": reason, "expires_at": expires_at, "automatic": automatic, "created_at": START}


def control(*entries: Rule, clock: Clock | None = None) -> LiveRules:
    """A process that knows *entries* and nothing else."""
    kinds: dict[str, list[Rule]] = {}
    for entry in entries:
        kinds.setdefault(get_rule_type(entry).name, []).append(entry)
    return build_live_rules(kinds, clock or Clock())


def place(source: str | None = "192.0.2.1", domain: str = "example.com", **more: Any) -> DeliveryPath:
    """Where a message goes from and to, as questions ask it."""
    return DeliveryPath(**{"source": source, "domain": domain, "site": "mx.example.net"} | more)


def suppression(pattern: str, *, for_s: float | None = None, reason: str = "", **conditions: Any) -> Suppression:
    """A suppression that was made at ``START``."""
    said = about(for_s=for_s, reason=reason)
    del said["automatic"]
    return Suppression(pattern=pattern, **said, **conditions)
