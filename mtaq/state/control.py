"""The in-memory copy of the rules in one process, indexed for fast lookups.

Each rule type defines its own lookup functions, such as ``pause_for`` in ``kinds/pause.py``. Indexes are built at load
time, so lookup cost does not depend on the number of rules. Expiry is checked at lookup time.

Automatic rules apply locally at once and stay in ``unsaved`` until they reach the database. Adding the same rule
repeatedly, as a flood of replies does, only extends its expiry occasionally.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, NamedTuple, TypeVar

from mtaq.state.entry import KINDS, Entry, kind_of
from mtaq.state.scopes import Way

#: Maximum number of automatic rules waiting to be saved.
MOST_UNWRITTEN = 10_000
#: An automatic rule is extended only after this fraction of its lifetime, so a flood causes few writes.
_PROLONGED_AFTER = 0.1

E = TypeVar("E", bound=Entry)


class Prepared(NamedTuple):
    """All rules of one type by ID, and their lookup table (``None`` if there are no rules)."""

    entries: dict[str, Entry]
    table: Any


def prepare(kind: str, entries: Sequence[Entry]) -> Prepared:
    """Index the complete set of *rules* of one type. This can be slow."""
    return Prepared({entry.id: entry for entry in entries}, KINDS[kind].table(entries) if entries else None)


class LiveControl:
    """The rules currently loaded in this process. Not thread-safe.

    Attributes:
        tables: The lookup table of each rule type that has at least one rule.
        now: Returns the current wall-clock time.
        unsaved: Rules added by this process that are not in the database yet, by type and ID.
    """

    def __init__(self, clock: Callable[[], datetime], added: Callable[[], None]) -> None:
        """Create an empty rule set. *on_add* is called whenever a new rule needs saving."""
        self.tables: dict[str, Any] = {}
        self.now = clock
        self.unwritten: dict[tuple[str, str], Entry] = {}
        self._entries: dict[str, dict[str, Entry]] = {}
        self._added = added
        self._callbacks: list[Callable[[frozenset[str]], None]] = []

    def holding(self, kind: str, way: Way, tags: Sequence[str] = (), sender_domain: str | None = None) -> Iterator[Any]:
        """Return the active rules that match, most specific first. *rule_type* must be in ``tables``."""
        return self.in_force(self.tables[kind].find(self.placed(way), tags, sender_domain))

    def placed(self, way: Way) -> Way:
        """Return *path* extended with the pools that contain its source IP."""
        pools = self.tables.get("pools")
        found = pools.of_source.get(way.source) if pools is not None else None
        return way._replace(pools=(*way.pools, *found)) if found else way

    def in_force(self, entries: Iterable[E]) -> Iterator[E]:
        """Skip expired rules. The clock is read only for rules that have an expiry."""
        return (entry for entry in entries if entry.expires_at is None or not entry.is_over(self.now()))

    def entries(self, kind: str) -> Iterable[Entry]:
        """Return all rules of a type, including expired ones."""
        return self._entries.get(kind, {}).values()

    def replace(self, kind: str, prepared: Prepared) -> None:
        """Replace all rules of a type with the result of ``build_index``."""
        self._entries[kind] = prepared.entries
        self.tables.pop(kind, None)
        if prepared.table is not None:
            self.tables[kind] = prepared.table
        for (name, _), entry in self.unwritten.items():
            if name == kind:
                self._hold(kind, entry)

    def add(self, entry: Entry) -> bool:
        """Add an automatic rule. It applies locally at once and is saved in the background.

        Return ``False`` if the rule already exists with about the same expiry, or too many rules are unsaved.
        """
        kind = kind_of(entry).name
        there = self._entries.get(kind, {}).get(entry.id)
        if there is not None and entry.expires_at is not None:
            duration = entry.expires_at - entry.created_at
            slack = max(timedelta(seconds=1), duration * _PROLONGED_AFTER)
            if there.expires_at is None or there.expires_at + slack > entry.expires_at:
                return False
        if len(self.unwritten) >= MOST_UNWRITTEN:
            return False
        self.unwritten[kind, entry.id] = entry
        self._hold(kind, entry)
        self._added()
        return True

    def _hold(self, kind: str, entry: Entry) -> None:
        self._entries.setdefault(kind, {})[entry.id] = entry
        if kind in self.tables:
            self.tables[kind].add(entry)
        else:
            self.tables[kind] = KINDS[kind].table([entry])

    def forget_written(self, written: Iterable[Entry]) -> None:
        """Remove the *saved* rules, and any expired ones, from ``unsaved``."""
        ids = {id(entry) for entry in written}
        self.unwritten = {
            key: entry
            for key, entry in self.unwritten.items()
            if id(entry) not in ids and not entry.is_over(self.now())
        }

    def on_change(self, callback: Callable[[frozenset[str]], None]) -> None:
        """Register *callback* to receive the names of changed rule types. Expiry does not count as a change."""
        self._callbacks.append(callback)

    def tell(self, kinds: Iterable[str]) -> None:
        """Run the change callbacks, unless *rule_types* is empty."""
        changed = frozenset(kinds)
        for callback in self._callbacks if changed else ():
            callback(changed)


def live_of(contents: Mapping[str, Sequence[Entry]], clock: Callable[[], datetime]) -> LiveControl:
    """Build a standalone ``LiveRules`` from rules grouped by type."""
    live = LiveControl(clock, lambda: None)
    for kind, entries in contents.items():
        live.replace(kind, prepare(kind, entries))
    return live
