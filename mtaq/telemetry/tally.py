"""Count events by name, site, source IP and reason, for the console's live statistics.

The counts are drained once a second. No text or timestamps are stored, so counting an event takes only a few hundred
nanoseconds.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mtaq.telemetry.event_types import (
    BROKER_RESTORED,
    CONFIG_LOADED,
    DELIVERY_DEFERRED,
    DELIVERY_DELIVERED,
    DELIVERY_FAILED,
    DELIVERY_PARKED,
    JOURNAL_RESTORED,
    LOGIN_ACCEPTED,
    LOGIN_REFUSED,
    MESSAGE_ACCEPTED,
    MESSAGE_DROPPED,
    MESSAGE_REFUSED,
    REJECTED,
    SERVICE_STARTED,
    SESSION_CLOSED,
    SESSION_REFUSED,
    STATE_RESTORED,
    WARNING,
    Event,
)

ATTEMPT_EVENTS = frozenset({DELIVERY_DELIVERED.name, DELIVERY_DEFERRED.name, DELIVERY_FAILED.name})
INBOUND_EVENTS = frozenset(
    event.name
    for event in (MESSAGE_ACCEPTED, MESSAGE_REFUSED, MESSAGE_DROPPED, SESSION_CLOSED, SESSION_REFUSED,
                  LOGIN_ACCEPTED, LOGIN_REFUSED)
)  # fmt: skip
REJECTION_EVENTS = frozenset({SESSION_REFUSED.name, LOGIN_REFUSED.name})
"""Counted by client IP (in place of the source IP) and reason."""
_INSTANCE_EVENTS = frozenset(
    event.name for event in (CONFIG_LOADED, SERVICE_STARTED, BROKER_RESTORED, JOURNAL_RESTORED, STATE_RESTORED)
)

#: Limits per interval. Further sites are counted without their names.
MAX_COUNTS = 5000
MAX_NOTES = 50

CounterKey = tuple[str, str, str, str]
"""The key of an event counter: event name, site, source IP and a detail.

The detail is ``first`` for a first attempt, the reason for a delay or rejection, or the queues of an accepted message.
"""


class Tally:
    """Counts events of one process."""

    def __init__(self) -> None:
        self._counts: dict[CounterKey, int] = {}
        self._notes: list[dict[str, Any]] = []
        self._event_count = 0

    def add(self, event: Event, fields: Mapping[str, Any]) -> None:
        """Count an event that concerns mail. Events about mtaq itself are stored in ``notes`` instead."""
        self._event_count += 1
        name = event.name
        if name in ATTEMPT_EVENTS:
            if fields.get("reason") == REJECTED:
                return
            detail = "first" if fields.get("attempt") == 1 else ""
            key = (name, fields.get("site") or "", fields.get("egress_source") or "", detail)
            count = 1
        elif name in REJECTION_EVENTS:
            key, count = (name, "", fields.get("peer_ip") or "", fields.get("reason") or ""), 1
        elif name == MESSAGE_ACCEPTED.name:
            key, count = (name, "", "", fields.get("queue") or ""), fields.get("recipients") or 1
        elif name in INBOUND_EVENTS:
            key, count = (name, "", "", ""), 1
        elif name == DELIVERY_PARKED.name:
            key = (name, fields.get("site") or "", fields.get("egress_source") or "", fields.get("reason") or "")
            count = 1
        else:
            if (event.level >= WARNING or name in _INSTANCE_EVENTS) and len(self._notes) < MAX_NOTES:
                present_fields = {
                    key: value for key, value in fields.items() if value is not None and key != "traceback"
                }
                self._notes.append({"event": name, **present_fields})
            return
        counts = self._counts
        if len(counts) >= MAX_COUNTS and key not in counts:
            key = (name, "", "", key[3])
        counts[key] = counts.get(key, 0) + count

    def drain(self) -> dict[str, Any]:
        """Return and reset ``counts``, ``notes`` and ``seen`` (the total number of events)."""
        counts, self._counts = self._counts, {}
        notes, self._notes = self._notes, []
        event_count, self._event_count = self._event_count, 0
        return {"counts": [[*key, count] for key, count in counts.items()], "notes": notes, "seen": event_count}
