"""The in-memory copy of the rules in one process, indexed for fast lookups.

Each rule type defines its own lookup functions, such as ``pause_for`` in ``rules/pause.py``. Indexes are built at load
time, so lookup cost does not depend on the number of rules. Expiry is checked at lookup time.

Automatic rules take effect in this process immediately and stay in ``unsaved`` until they reach the database. A flood
of replies may add the same rule many times, so its expiry is extended only occasionally rather than on every addition.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, NamedTuple, TypeVar

from mtaq.rules.rule import RULE_TYPES, Rule, get_rule_type
from mtaq.rules.scopes import DeliveryPath

#: Maximum number of automatic rules waiting to be saved.
MAX_UNSAVED = 10_000
#: An automatic rule is extended only after this fraction of its lifetime, so a flood causes few writes.
_EXTEND_AFTER_FRACTION = 0.1

E = TypeVar("E", bound=Rule)


class RuleIndex(NamedTuple):
    """All rules of one type by ID, and their lookup table (``None`` if there are no rules)."""

    rules: dict[str, Rule]
    table: Any


def build_index(rule_type: str, rules: Sequence[Rule]) -> RuleIndex:
    """Build the lookup index for all rules of one type. This can be slow."""
    return RuleIndex({rule.id: rule for rule in rules}, RULE_TYPES[rule_type].table(rules) if rules else None)


class LiveRules:
    """The rules currently loaded in this process. Not thread-safe.

    Attributes:
        tables: The lookup table of each rule type that has at least one rule.
        now: Returns the current wall-clock time.
        unsaved: Rules added by this process that are not in the database yet, by type and ID.
        unsaved_removals: The types and IDs of rules that this process removed, but that are still in the database.
    """

    def __init__(self, clock: Callable[[], datetime], on_add: Callable[[], None]) -> None:
        """Create an empty rule set. *on_add* is called whenever a change needs saving."""
        self.tables: dict[str, Any] = {}
        self.now = clock
        self.unsaved: dict[tuple[str, str], Rule] = {}
        self.unsaved_removals: set[tuple[str, str]] = set()
        self._rules: dict[str, dict[str, Rule]] = {}
        self._on_add = on_add
        self._callbacks: list[Callable[[frozenset[str]], None]] = []

    def find_matching(
        self, rule_type: str, path: DeliveryPath, tags: Sequence[str] = (), sender_domain: str | None = None
    ) -> Iterator[Any]:
        """Return the active rules that match, most specific first. *rule_type* must be in ``tables``."""
        return self.filter_active(self.tables[rule_type].find(self.with_pools(path), tags, sender_domain))

    def with_pools(self, path: DeliveryPath) -> DeliveryPath:
        """Return the delivery path with the pools that contain its source IP added to its ``pools`` field."""
        pools = self.tables.get("pools")
        pool_names = pools.by_source.get(path.source) if pools is not None else None
        return path._replace(pools=(*path.pools, *pool_names)) if pool_names else path

    def filter_active(self, rules: Iterable[E]) -> Iterator[E]:
        """Skip expired rules. The clock is read only for rules that have an expiry."""
        return (rule for rule in rules if rule.expires_at is None or not rule.is_expired(self.now()))

    def list_rules(self, rule_type: str) -> Iterable[Rule]:
        """Return all rules of a type, including expired ones."""
        return self._rules.get(rule_type, {}).values()

    def replace(self, rule_type: str, index: RuleIndex) -> None:
        """Replace all rules of a type with the result of ``build_index``."""
        self._rules[rule_type] = index.rules
        self.tables.pop(rule_type, None)
        if index.table is not None:
            self.tables[rule_type] = index.table
        for (name, _), rule in self.unsaved.items():
            if name == rule_type:
                self._insert(rule_type, rule)

    def add(self, rule: Rule) -> bool:
        """Add an automatic rule. It takes effect in this process immediately and is saved in the background.

        Return ``False`` if the rule already exists with about the same expiry, or too many rules are unsaved.
        """
        rule_type = get_rule_type(rule).name
        existing_rule = self._rules.get(rule_type, {}).get(rule.id)
        if existing_rule is not None and rule.expires_at is not None:
            duration = rule.expires_at - rule.created_at
            min_extension = max(timedelta(seconds=1), duration * _EXTEND_AFTER_FRACTION)
            if existing_rule.expires_at is None or existing_rule.expires_at + min_extension > rule.expires_at:
                return False
        if len(self.unsaved) >= MAX_UNSAVED:
            return False
        self.unsaved[rule_type, rule.id] = rule
        self._insert(rule_type, rule)
        self._on_add()
        return True

    def remove(self, rule: Rule) -> None:
        """Remove an automatic rule. It stops applying in this process immediately; the database is updated later."""
        rule_type = get_rule_type(rule).name
        self.unsaved.pop((rule_type, rule.id), None)
        self.unsaved_removals.add((rule_type, rule.id))
        remaining_rules = [other_rule for other_rule in self.list_rules(rule_type) if other_rule.id != rule.id]
        self.replace(rule_type, build_index(rule_type, remaining_rules))
        self._on_add()

    def _insert(self, rule_type: str, rule: Rule) -> None:
        self._rules.setdefault(rule_type, {})[rule.id] = rule
        if rule_type in self.tables:
            self.tables[rule_type].add(rule)
        else:
            self.tables[rule_type] = RULE_TYPES[rule_type].table([rule])

    def mark_saved(self, saved_rules: Iterable[Rule]) -> None:
        """Remove rules from ``unsaved`` once they have been written to the database or have expired."""
        saved_object_ids = {id(rule) for rule in saved_rules}
        self.unsaved = {
            key: rule
            for key, rule in self.unsaved.items()
            if id(rule) not in saved_object_ids and not rule.is_expired(self.now())
        }

    def on_change(self, callback: Callable[[frozenset[str]], None]) -> None:
        """Register *callback* to receive the names of changed rule types. Expiry does not count as a change."""
        self._callbacks.append(callback)

    def notify_changed(self, rule_types: Iterable[str]) -> None:
        """Run the change callbacks, unless *rule_types* is empty."""
        changed_types = frozenset(rule_types)
        for callback in self._callbacks if changed_types else ():
            callback(changed_types)


def build_live_rules(rules_by_type: Mapping[str, Sequence[Rule]], clock: Callable[[], datetime]) -> LiveRules:
    """Build a standalone ``LiveRules`` from rules grouped by type."""
    live_rules = LiveRules(clock, lambda: None)
    for rule_type, rules in rules_by_type.items():
        live_rules.replace(rule_type, build_index(rule_type, rules))
    return live_rules
