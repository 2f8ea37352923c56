"""Decide when an alert is raised, repeated and resolved. This module does no I/O.

Short durations are counted in assessments, so that time in which nothing was observed is not taken as evidence.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import NamedTuple

from mtaq.admin.alerts import topics
from mtaq.admin.alerts.state import AlertState, Level, Notification, RaisedAlert
from mtaq.admin.diagnostics.health.observation import Observation
from mtaq.admin.diagnostics.health.problem import Problem
from mtaq.model.times import humanize_duration

DAY_S = 86_400.0
#: A change is reported once it has lasted for this many intervals, which is longer than a restart takes.
CONFIRM_INTERVALS = 4
#: An outage that starts within this many intervals of a disk problem is covered by the alert about the disk.
DISK_OUTAGE_INTERVALS = 40
MAX_LISTED_PROBLEMS = 5
MAX_NOTIFICATIONS = 100
_MAX_RULES = 50


class Change(NamedTuple):
    """An alert that was raised, repeated or resolved; *problems* is empty if it was resolved."""

    alert: RaisedAlert
    problems: Sequence[Problem]


@dataclass
class _Sighting:
    """An unbroken series of assessments that found a topic: when it began, and how many count as evidence."""

    since: float
    count: int = 0


class AlertTracker:
    """Turns a series of assessments into alerts, and adds their notifications to *state*."""

    def __init__(self, state: AlertState) -> None:
        self.state = state
        self._sightings: dict[str, _Sighting] = {}
        self._clear_counts: dict[str, int] = {}

    def update(self, observation: Observation, problems: Sequence[Problem]) -> list[Change]:
        """Take in one assessment, and return what is to be reported now."""
        groups = self._group(problems)
        self._sightings = {topic: self._sightings.get(topic) or _Sighting(observation.now) for topic in groups}
        for topic, sighting in self._sightings.items():
            sighting.count += not self._is_consequence(topic, groups, observation)
        changes = [self._on_seen(topic, group, observation) for topic, group in groups.items()]
        changes += [self._on_absent(topic, groups, observation) for topic in self.state.alerts if topic not in groups]
        self.state.alerts = {
            topic: alert
            for topic, alert in self.state.alerts.items()
            if alert.resolved_at is None or abs(observation.now - alert.resolved_at) < DAY_S
        }
        return list(filter(None, changes))

    def prune_notifications(self, targets: Collection[str], now: float) -> None:
        """Forget the notifications that all *targets* have, and those that could not be sent for a day.

        The latest one of an open alert stays, so that a target that is added later learns of the problem.
        """
        latest = {notification.topic: notification for notification in self.state.notifications}
        self.state.notifications = [
            notification
            for notification in self.state.notifications
            if (latest[notification.topic] is notification and self.state.get_open_alert(notification.topic))
            or (not set(targets) <= set(notification.sent_to) and abs(now - notification.at) < DAY_S)
        ][-MAX_NOTIFICATIONS:]

    def _group(self, problems: Sequence[Problem]) -> dict[str, list[Problem]]:
        sites_alert = self.state.get_open_alert(topics.SITES)
        groups = topics.group_by_topic(problems, None if sites_alert is None else sites_alert.rules)
        has_narrowed = topics.SITES in groups and topics.DELIVERY not in groups and sites_alert is None
        if has_narrowed and self.state.get_open_alert(topics.DELIVERY):  # other mail gets through, but this is stuck
            alert = self.state.alerts[topics.SITES] = self.state.alerts.pop(topics.DELIVERY)
            alert.rules = [*alert.rules[:1], *(problem.rule for problem in groups[topics.SITES][:_MAX_RULES])]
            for notification in self.state.notifications:
                if notification.topic == topics.DELIVERY:
                    notification.topic = topics.SITES
        return groups

    def _on_seen(self, topic: str, problems: Sequence[Problem], observation: Observation) -> Change | None:
        now, alert = observation.now, self.state.get_open_alert(topic)
        self._clear_counts.pop(topic, None)
        rules, roles = [problem.rule for problem in problems[:_MAX_RULES]], sorted(_list_running_roles(observation))
        if alert is not None:
            alert.roles = sorted({*alert.roles, *roles})
            if abs(now - alert.reported_at) < DAY_S:
                return None
            alert.title, alert.rules, alert.roles, alert.reported_at = problems[0].title, rules, roles, now
            self._notify(topic, problems[0].level, f"Reminder: {alert.title}", _describe(problems), alert, observation)
            return Change(alert, problems)
        sighting = self._sightings[topic]
        if sighting.count <= CONFIRM_INTERVALS and not topics.is_immediate(topic):
            return None
        previous_alert = self.state.alerts.get(topic)
        alert = self.state.alerts[topic] = RaisedAlert(
            rules=rules, title=problems[0].title, roles=roles, started_at=sighting.since, reported_at=now,
            occurrences=1 if previous_alert is None else previous_alert.occurrences + 1,
        )  # fmt: skip
        self._notify(topic, problems[0].level, alert.title, _describe(problems), alert, observation)
        return Change(alert, problems)

    def _is_consequence(self, topic: str, groups: Mapping[str, Sequence[Problem]], observation: Observation) -> bool:
        window_s = DISK_OUTAGE_INTERVALS * observation.settings.alerts.alert_interval
        for cause, problems in groups.items():
            alert = self.state.get_open_alert(cause)
            cause_since = self._sightings[cause].since if alert is None else alert.started_at
            # A full disk is news again when mail stops long after the first alert. Other causes explain it throughout.
            is_related = cause != "disk" or self._sightings[topic].since - cause_since <= window_s
            if is_related and topics.can_cause(cause, problems[0], topic):
                return True
        return False

    def _on_absent(
        self, topic: str, groups: Mapping[str, Sequence[Problem]], observation: Observation
    ) -> Change | None:
        alert = self.state.get_open_alert(topic)
        if alert is None:
            return None
        if _may_be_hidden(topic, alert, groups, observation):
            self._clear_counts.pop(topic, None)
            return None
        self._clear_counts[topic] = self._clear_counts.get(topic, 0) + 1
        # A problem that keeps coming back has to stay away for longer and longer.
        required_count = CONFIRM_INTERVALS * 4 ** max(0, alert.occurrences - 2)
        if self._clear_counts[topic] <= min(required_count, DAY_S / observation.settings.alerts.alert_interval):
            return None
        del self._clear_counts[topic]
        alert.resolved_at = observation.now
        body = f"The problem is gone, after {humanize_duration(max(0.0, observation.now - alert.started_at))}."
        self._notify(topic, "resolved", f"Resolved: {alert.title}", body, alert, observation)
        return Change(alert, ())

    def _notify(
        self, topic: str, level: Level, title: str, body: str, alert: RaisedAlert, observation: Observation
    ) -> None:
        host, started_at = observation.settings.process.server_id, datetime.fromtimestamp(alert.started_at, UTC)
        body += f"\n\nFirst seen on {host} at {started_at:%Y-%m-%d %H:%M} UTC."
        self.state.notifications.append(
            Notification(topic=topic, level=level, title=f"[{host}] {title}", body=body, at=observation.now)
        )


def _list_running_roles(observation: Observation) -> set[str]:
    return {worker.role for worker in observation.processes.workers if worker.state == "running"}


def _may_be_hidden(
    topic: str, alert: RaisedAlert, groups: Mapping[str, Sequence[Problem]], observation: Observation
) -> bool:
    """Return whether a problem may be missing from the assessment only because something could not be observed."""
    # A service that stays away for more than a day has been removed; the last reminder was up to a day before that.
    is_service_missing = not _list_running_roles(observation).issuperset(alert.roles)
    return (
        observation.is_incomplete
        or (is_service_missing and abs(observation.now - alert.reported_at) < 2 * DAY_S)
        or (topics.needs_broker(topic) and bool(observation.queues.error))
        or (topics.needs_database(topic) and bool(observation.database_error))
        or (topic == topics.SITES and topics.DELIVERY in groups)
    )


def _describe(problems: Sequence[Problem]) -> str:
    paragraphs = [
        "\n".join(filter(None, [f"{problem.title}.", problem.text, f"What to do: {problem.fix}"]))
        for problem in problems[:MAX_LISTED_PROBLEMS]
    ]
    if len(problems) > MAX_LISTED_PROBLEMS:
        paragraphs.append(f"`mtaq status` lists {len(problems) - MAX_LISTED_PROBLEMS} more.")
    return "\n\n".join(paragraphs)
