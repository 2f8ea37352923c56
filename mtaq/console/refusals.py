"""A bounded record of recently rejected clients."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass

#: The number of (client, reason) pairs tracked, and how long each is kept after its last rejection.
MOST_KEPT = 2000
KEPT_S = 3600


@dataclass(slots=True)
class TurnedAway:
    """The rejections of one client for one reason.

    Attributes:
        count: The number of rejections; resets after a gap of ``RETENTION_S``.
    """

    client: str
    reason: str
    number: int
    last_at: int


class Refusals:
    """Aggregates the rejected sessions and failed logins that workers report."""

    def __init__(self) -> None:
        self._there: OrderedDict[tuple[str, str], TurnedAway] = OrderedDict()

    def add(self, at: int, client: str, reason: str, number: int) -> None:
        """Record *count* rejections. *client* is empty if there were too many clients to track."""
        found = self._there.pop((client, reason), None)
        if found is None or at - found.last_at > KEPT_S:
            found = TurnedAway(client, reason, 0, at)
        found.number += number
        found.last_at = at
        self._there[client, reason] = found
        while len(self._there) > MOST_KEPT:
            self._there.popitem(last=False)

    def since(self, now: int) -> list[TurnedAway]:
        """Return recent rejections, most frequent first."""
        lately = [each for each in self._there.values() if now - each.last_at <= KEPT_S]
        return sorted(lately, key=lambda each: (-each.number, each.client, each.reason))
