"""The last day's restarts, outages, reloads and rule changes, for annotating charts."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple

from mtaq.console.answers import Mark
from mtaq.console.site_names import spoken
from mtaq.deliver.requeue import names_site
from mtaq.state.entry import Entry
from mtaq.state.scopes import Scope

DAY_S = 86_400
MOST_KEPT = 300

#: Labels by log event.
_SAID = {
    "broker.lost": "Broker down",
    "broker.restored": "Broker restored",
    "journal.lost": "Journal down",
    "journal.restored": "Journal restored",
}
#: Label prefixes for an added, changed and removed rule, by rule type.
_WORDS = {
    "pauses": ("Paused", "Pause changed:", "Resumed"),
    "throttles": ("Limited", "Limit changed:", "Limit removed:"),
    "warm_ups": ("Warm-up of", "Warm-up changed:", "Warm-up ended:"),
}
KINDS = tuple(_WORDS)

_Entries = Mapping[str, Sequence[Entry]]


class _Happening(NamedTuple):
    """An event on the timeline. ``scope`` is ``None`` if it affects all mail."""

    at: float
    text: str
    scope: Scope | None


class Timeline:
    """A bounded list of recent events."""

    def __init__(self) -> None:
        self._happened: deque[_Happening] = deque(maxlen=MOST_KEPT)
        self._entries: _Entries = {}

    def note(self, at: int, event: str, fields: Mapping[str, Any]) -> None:
        """Add a log event if it is relevant to charts."""
        scope, text = None, _SAID.get(event, "")
        if event == "config.loaded" and fields.get("changed"):
            text = "Configuration changed"
        elif event == "delivery.flood":
            scope = Scope(site=str(fields.get("site", "")))
            text = f"{spoken(scope.site or '')} throttled"
        if text:
            self._happened.append(_Happening(at, text, scope))

    def restarted(self, at: int, node: str) -> None:
        """Record that an instance's supervisor has restarted."""
        self._happened.append(_Happening(at, f"{node} restarted", None))

    def compare(self, entries: _Entries, now: float) -> None:
        """Record how *rules* differ from the last call. Automatic rules are skipped; they have log events."""
        for kind, words in _WORDS.items():
            before = {entry.id: entry for entry in self._entries.get(kind, ()) if not entry.automatic}
            after = {entry.id: entry for entry in entries.get(kind, ()) if not entry.automatic}
            for id, entry in after.items():
                at = entry.created_at.timestamp()
                if (id not in before or before[id].created_at != entry.created_at) and now - at < DAY_S:
                    self._add(at, words[id in before], entry)
            for id in before.keys() - after.keys():
                end = before[id].expires_at
                self._add(now if end is None else min(now, end.timestamp()), words[2], before[id])
        self._entries = entries

    def _add(self, at: float, word: str, entry: Any) -> None:
        scope: Scope = entry.scope
        place = (scope.site and spoken(scope.site)) or scope.domain or scope.source or scope.pool or "all mail"
        self._happened.append(_Happening(at, f"{word} {place}", scope))

    def marks(self, since: float, step_s: int, most: int, site: str | None = None) -> list[Mark]:
        """Return the last *limit* marks, optionally for one *site*. Duplicates within *step_s* are merged."""
        found: dict[tuple[str, int], Mark] = {}
        for at, text, scope in sorted(self._happened, key=lambda each: each.at):
            if at >= since and (site is None or scope is None or _concerns(scope, site)):
                found.setdefault((text, int(at // step_s)), Mark(at=datetime.fromtimestamp(at, UTC), text=text))
        return list(found.values())[-most:]


def _concerns(scope: Scope, site: str) -> bool:
    if scope.site is not None:
        return names_site(scope.site, site)
    return scope.domain is None or site == f"@{scope.domain}"
