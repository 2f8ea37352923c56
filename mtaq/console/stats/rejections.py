"""A bounded record of recently rejected clients."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass

from mtaq.limits.lru import lru_put

#: The number of (client, reason) pairs tracked, and how long each is kept after its last rejection.
MAX_TRACKED_KEYS = 2000
RETENTION_S = 3600


@dataclass(slots=True)
class ClientRejections:
    """The rejections of one client for one reason.

    Attributes:
        count: The number of rejections; resets after a gap of ``RETENTION_S``.
    """

    client: str
    reason: str
    count: int
    last_at: int


class RejectionTracker:
    """Aggregates the rejected sessions and failed logins that workers report."""

    def __init__(self) -> None:
        self._rejections: OrderedDict[tuple[str, str], ClientRejections] = OrderedDict()

    def add(self, at: int, client: str, reason: str, count: int) -> None:
        """Record *count* rejections. *client* is empty if there were too many clients to track."""
        entry = self._rejections.get((client, reason))
        if entry is None or at - entry.last_at > RETENTION_S:
            entry = ClientRejections(client, reason, 0, at)
        entry.count += count
        entry.last_at = at
        lru_put(self._rejections, (client, reason), entry, max_size=MAX_TRACKED_KEYS)

    def recent(self, now: int) -> list[ClientRejections]:
        """Return recent rejections, most frequent first."""
        recent = [rejection for rejection in self._rejections.values() if now - rejection.last_at <= RETENTION_S]
        return sorted(recent, key=lambda rejections: (-rejections.count, rejections.client, rejections.reason))
