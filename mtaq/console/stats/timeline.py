"""The last day's restarts, outages, reloads and rule changes, for annotating charts."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple

from mtaq.admin.diagnostics.health.backlog import describe_pause
from mtaq.broker.requeue import matches_site
from mtaq.console.schemas.common import Mark
from mtaq.console.stats.site_names import display_name
from mtaq.rules.rule import Rule
from mtaq.rules.scopes import Scope
from mtaq.rules.types.pause import Pause

DAY_S = 86_400
MAX_EVENTS = 300

#: Labels by log event.
_EVENT_LABELS = {
    "broker.lost": "Broker down",
    "broker.restored": "Broker restored",
    "journal.lost": "Journal down",
    "journal.restored": "Journal restored",
}
#: Label prefixes for an added, changed and removed rule, by rule type.
_RULE_LABELS = {
    "pauses": ("Paused", "Pause changed:", "Resumed"),
    "throttles": ("Limited", "Limit changed:", "Limit removed:"),
    "warm_ups": ("Warm-up of", "Warm-up changed:", "Warm-up ended:"),
}
TIMELINE_RULE_TYPES = tuple(_RULE_LABELS)

_RulesByType = Mapping[str, Sequence[Rule]]


class _TimelineEvent(NamedTuple):
    """An event on the timeline. ``scope`` is ``None`` if it affects all mail."""

    at: float
    text: str
    scope: Scope | None


class Timeline:
    """A bounded list of recent events."""

    def __init__(self) -> None:
        self._events: deque[_TimelineEvent] = deque(maxlen=MAX_EVENTS)
        self._rules: _RulesByType = {}

    def add_event(self, at: int, event: str, fields: Mapping[str, Any]) -> None:
        """Add a log event if it is relevant to charts."""
        scope, text = None, _EVENT_LABELS.get(event, "")
        if event == "config.loaded" and fields.get("changed"):
            text = "Configuration changed"
        elif event == "delivery.flood":
            scope = Scope(site=str(fields.get("site", "")))
            text = f"{display_name(scope.site or '')} throttled"
        if text:
            self._events.append(_TimelineEvent(at, text, scope))

    def add_restart(self, at: int, node: str) -> None:
        """Record that an instance's supervisor has restarted."""
        self._events.append(_TimelineEvent(at, f"{node} restarted", None))

    def add_rule_changes(self, rules: _RulesByType, now: float) -> None:
        """Record the rule changes since the last call.

        Automatic rules are skipped, because their log events already put them on the timeline.
        """
        for type_name, labels in _RULE_LABELS.items():
            previous_rules = {rule.id: rule for rule in self._rules.get(type_name, ()) if not rule.automatic}
            current_rules = {rule.id: rule for rule in rules.get(type_name, ()) if not rule.automatic}
            for id, rule in current_rules.items():
                at = rule.created_at.timestamp()
                if (id not in previous_rules or previous_rules[id].created_at != rule.created_at) and now - at < DAY_S:
                    self._add_rule_event(at, labels[id in previous_rules], rule)
            for id in previous_rules.keys() - current_rules.keys():
                expires_at = previous_rules[id].expires_at
                self._add_rule_event(
                    now if expires_at is None else min(now, expires_at.timestamp()), labels[2], previous_rules[id]
                )
        self._rules = rules

    def _add_rule_event(self, at: float, prefix: str, rule: Any) -> None:
        scope: Scope = rule.scope
        target = (scope.site and display_name(scope.site)) or scope.domain or scope.source or scope.pool or "all mail"
        if isinstance(rule, Pause) and (rule.tag is not None or rule.sender_domain is not None):
            target = describe_pause(rule)
        self._events.append(_TimelineEvent(at, f"{prefix} {target}", scope))

    def marks(self, since: float, step_s: int, limit: int, site: str | None = None) -> list[Mark]:
        """Return the most recent chart annotations (at most *limit*), optionally for a single site.

        Identical annotations within the same interval of *step_s* seconds are merged.
        """
        marks: dict[tuple[str, int], Mark] = {}
        for at, text, scope in sorted(self._events, key=lambda event: event.at):
            if at >= since and (site is None or scope is None or _applies_to_site(scope, site)):
                marks.setdefault((text, int(at // step_s)), Mark(at=datetime.fromtimestamp(at, UTC), text=text))
        return list(marks.values())[-limit:]


def _applies_to_site(scope: Scope, site: str) -> bool:
    if scope.site is not None:
        return matches_site(scope.site, site)
    return scope.domain is None or site == f"@{scope.domain}"
