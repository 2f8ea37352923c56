"""Run the health assessment for the console, and present its problems as alerts."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from urllib.parse import quote

from mtaq.admin.diagnostics.finding import ERROR
from mtaq.admin.diagnostics.health.assessment import assess, sort_by_severity
from mtaq.admin.diagnostics.health.observation import Observation, QueueStatus, observe
from mtaq.admin.diagnostics.health.problem import Problem
from mtaq.admin.diagnostics.health.resources import publish_console_certificates
from mtaq.console.health.trends import check_trends
from mtaq.console.pace import Pace
from mtaq.console.schemas.common import Button, Tone
from mtaq.console.schemas.traffic import Alert
from mtaq.console.settings import read_settings_in_force
from mtaq.console.snapshot import ConsoleState
from mtaq.console.stats.site_names import display_name
from mtaq.telemetry.events import EventLog

OBSERVE_INTERVAL_S = 2.0

_CHECKS_THAT_HOLD_MAIL = ("pauses", "flood", "backoff")
_ALERT_BUTTONS = {
    "inbox": Button(label="Open queues", path="/queues"),
    "outbox": Button(label="Open queues", path="/queues"),
    "unread": Button(label="Open queues", path="/queues"),
    "dead": Button(label="View dead letters", path="/queues#dead"),
    "held": Button(label="View held mail", path="/queues#held"),
    "script-errors": Button(label="Open queues", path="/queues"),
    "pauses": Button(label="Open pauses", path="/pauses"),
    "flood": Button(label="Open limits", path="/limits"),
    "stuck": Button(label="Open sites", path="/sites"),
    "destination": Button(label="Open sites", path="/sites"),
}


class HealthMonitor:
    """Keeps the latest health assessment.

    Attributes:
        problems: The current problems, errors first; ``None`` before the first observation.
    """

    def __init__(self, state: ConsoleState, events: EventLog) -> None:
        self.problems: Sequence[Problem] | None = None
        self._state = state
        self._events = events
        self._observation: Observation | None = None
        self._first_seen_at: dict[str, float] = {}

    async def run(self, pace: Pace) -> None:
        """Check the relay's health periodically, until cancelled."""
        while True:
            try:
                async with pace.poll():
                    await self.refresh()
            except Exception as error:  # keep the task alive, and show the health as unknown meanwhile
                self.problems = self._observation = None
                self._events.bug(error)
            await asyncio.sleep(OBSERVE_INTERVAL_S)

    async def refresh(self) -> None:
        """Collect the relay's current state and assess its health."""
        settings = self._state.settings_in_force = await read_settings_in_force(self._state.settings)
        await asyncio.to_thread(publish_console_certificates, self._state.settings)
        self._observation = await observe(
            settings,
            queues=self.queue_status(),
            rules=self._state.rules,
            previous=self._observation,
            broker=self._state.queues.broker,
        )
        self.reassess(time.time())

    def reassess(self, now: float) -> None:
        """Reassess the relay's health from its last known state and the current rules and queue depths."""
        if self._observation is None:
            return
        state = self._state
        problems = assess(replace(self._observation, now=now, rules=state.rules, queues=self.queue_status()))
        if state.workers(int(now)):  # they report over the broker from another run-directory
            problems = [problem for problem in problems if problem.check != "stopped"]
        self.problems = sort_by_severity([*problems, *check_trends(state, now)])
        self._first_seen_at = {
            open_problem.rule: self._first_seen_at.get(open_problem.rule, now) for open_problem in self.problems
        }

    def queue_status(self) -> QueueStatus:
        """Return the queue depths; they are unknown while the broker is unavailable."""
        queues = self._state.queues
        return QueueStatus(queues.depths) if queues.unavailable_since is None else QueueStatus({}, queues.last_error)

    def alerts(self) -> list[Alert] | None:
        """Return the current health problems as API alerts, or ``None`` before the first health check."""
        return None if self.problems is None else [self._build_alert(problem) for problem in self.problems]

    def _build_alert(self, problem: Problem) -> Alert:
        tone: Tone = (
            "held" if problem.check in _CHECKS_THAT_HOLD_MAIL else "lost" if problem.severity is ERROR else "later"
        )
        messages = problem.messages
        if problem.check == "pauses" and not messages:
            messages = self._state.history.digest.causes.get("pause", 0)
        return Alert(
            rule=problem.rule, severity=problem.level, tone=tone, title=problem.title, text=problem.text,
            fix=problem.fix, since=datetime.fromtimestamp(problem.since or self._first_seen_at[problem.rule], UTC),
            messages=messages, button=_choose_button(problem),
        )  # fmt: skip


def _choose_button(problem: Problem) -> Button | None:
    if problem.pause_id:
        return Button(label="Resume", path=f"/pauses/{problem.pause_id}", method="DELETE")
    if problem.site:
        return Button(label=f"Open {display_name(problem.site)}", path=f"/sites/{quote(problem.site, safe='/,:@')}")
    return _ALERT_BUTTONS.get(problem.check)
