"""Remember the outages and failures that a process has logged, for the health assessment.

Workers report them to their supervisor, so they are available without a console and at any ``log-level``.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any, NamedTuple

#: Further incidents replace the oldest ones.
MAX_INCIDENTS = 50
_MAX_FIELD_CHARS = 300


class _IncidentSpec(NamedTuple):
    """How an incident is tracked: its recovery event and the log field that identifies it. Both are optional."""

    end_event: str = ""
    subject_field: str = ""


_TRACKED_EVENTS = {
    "broker.lost": _IncidentSpec("broker.restored"),
    "journal.lost": _IncidentSpec("journal.restored"),
    "state.lost": _IncidentSpec("state.restored"),
    "cluster.lost": _IncidentSpec("cluster.restored"),
    "cluster.statement_failed": _IncidentSpec(),
    "certificate.refused": _IncidentSpec("certificate.renewed", "file"),
    "delivery.token_failed": _IncidentSpec("delivery.token_restored", "route"),
    "delivery.backoff": _IncidentSpec(subject_field="site"),
    "worker.died": _IncidentSpec(subject_field="role"),
    "store.lost": _IncidentSpec(),
    "delivery.held": _IncidentSpec(),
    "delivery.proxy_failed": _IncidentSpec(subject_field="egress_source"),
    "hook.failed": _IncidentSpec(),
    "login.back_end_lost": _IncidentSpec(),
    "spam.filter_lost": _IncidentSpec(),
    "spool.held": _IncidentSpec(),
}
_INCIDENT_BY_END_EVENT = {spec.end_event: name for name, spec in _TRACKED_EVENTS.items() if spec.end_event}
_REASON_FIELDS = ("reason", "error", "reply_code", "reply_text")

INCIDENT_EVENTS = frozenset({*_TRACKED_EVENTS, *_INCIDENT_BY_END_EVENT})
"""The names of the events that start or end an incident."""


class Incident(NamedTuple):
    """An outage or failure that a process has logged, with no recovery event since.

    Attributes:
        event: The name of the log event that reported the failure.
        subject: The affected file, route, site, source IP or worker role; empty if the event has no subject.
        since: The Unix time of the first occurrence.
        at: The Unix time of the latest occurrence.
        fields: The reason, error and SMTP reply that were logged with the latest occurrence.
    """

    event: str
    subject: str
    since: float
    at: float
    fields: Mapping[str, str]

    @property
    def reason(self) -> str:
        """The logged cause; may be empty."""
        return self.fields.get("reason") or self.fields.get("error") or ""


class IncidentLog:
    """The open incidents of one process."""

    def __init__(self) -> None:
        self._open_incidents: dict[tuple[str, str], Incident] = {}

    def add(self, event: str, fields: Mapping[str, Any]) -> None:
        """Open, update or close an incident in response to a log event listed in ``INCIDENT_EVENTS``."""
        name = _INCIDENT_BY_END_EVENT.get(event, event)
        subject = str(fields.get(_TRACKED_EVENTS[name].subject_field) or "")
        previous_incident = self._open_incidents.pop((name, subject), None)
        if event in _INCIDENT_BY_END_EVENT:
            return
        now = time.time()
        reason_fields = {
            field: str(fields[field])[:_MAX_FIELD_CHARS] for field in _REASON_FIELDS if fields.get(field) is not None
        }
        self._open_incidents[name, subject] = Incident(
            name, subject, now if previous_incident is None else previous_incident.since, now, reason_fields
        )
        if len(self._open_incidents) > MAX_INCIDENTS:
            # Outages have no subject, and are kept.
            del self._open_incidents[next(key for key in self._open_incidents if key[1])]

    def snapshot(self) -> list[Incident]:
        """Return the open incidents, oldest first."""
        return list(self._open_incidents.values())
