"""What has been reported, kept in a file so that restarts and other containers do not report it again.

The copy in ``data-directory`` survives a reboot. The one in ``run-directory``, which is normally in memory, can be
written while the disk is full; it also has the verdict of the latest assessment, for ``/status``.
"""

from __future__ import annotations

import contextlib
import json
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Literal

from mtaq.admin.diagnostics.health.resources import write_json
from mtaq.config import Settings
from mtaq.runtime.ipc.run_directory import find_supervisors
from mtaq.storage import catalogue

#: A verdict is stale after three intervals and this long, which allows for slow probes and a restart.
_STALE_GRACE_S = 30.0

Level = Literal["error", "warning", "resolved"]


@dataclass(kw_only=True)
class RaisedAlert:
    """A topic that has been reported. Times are Unix times.

    Attributes:
        rules: The rules of its problems when it was last reported, the main one first.
        title: The title under which it was last reported.
        roles: The worker roles that have been running while it was seen.
        occurrences: How often it has been reported without a day's break.
        resolved_at: ``None`` while it is open.
    """

    rules: list[str]
    title: str
    roles: list[str]
    started_at: float
    reported_at: float
    occurrences: int = 1
    resolved_at: float | None = None


@dataclass(kw_only=True)
class Notification:
    """A message about an alert. *sent_to* has the fingerprints of the targets that have accepted it."""

    topic: str
    level: Level
    title: str
    body: str
    at: float
    sent_to: list[str] = field(default_factory=list)


@dataclass
class AlertState:
    """The open and recently resolved alerts by topic, and the notifications that a target may still need."""

    alerts: dict[str, RaisedAlert] = field(default_factory=dict)
    notifications: list[Notification] = field(default_factory=list)

    def get_open_alert(self, topic: str) -> RaisedAlert | None:
        """Return the alert for *topic*, unless it is resolved."""
        alert = self.alerts.get(topic)
        return alert if alert is not None and alert.resolved_at is None else None


class StateFiles:
    """The two copies of the state. Only the holder of ``catalogue.ALERTS_LOCK`` may write them."""

    def __init__(self, settings: Settings) -> None:
        self._run_path = Path(settings.process.run_directory, catalogue.ALERTS_IN_RUN_DIRECTORY)
        self._data_path = Path(settings.process.data_directory, catalogue.ALERTS)
        self._version = 0
        self._saved_state: object = None

    def load(self) -> AlertState:
        """Return the newest readable copy. Without one, open problems are reported again."""
        newest_state = AlertState()
        for path in (self._data_path, self._run_path):
            with contextlib.suppress(OSError, ValueError, KeyError, TypeError, AttributeError):  # missing or damaged
                content = json.loads(path.read_bytes())
                alerts = {topic: RaisedAlert(**alert) for topic, alert in content["alerts"].items()}
                state = AlertState(alerts, [Notification(**each) for each in content["notifications"]])
                if content["version"] >= self._version:
                    newest_state, self._version = state, content["version"]
        return newest_state

    def save(self, state: AlertState, *, assessed_at: float, has_problems: bool) -> None:
        """Write both copies, as far as their disks allow. The copy on disk is written only if it has changed."""
        self._version += 1
        content = asdict(state)
        with contextlib.suppress(OSError):  # /status turns stale
            verdict = {"assessed_at": assessed_at, "has_problems": has_problems}
            write_json(self._run_path, content | verdict | {"version": self._version})
        if content != self._saved_state:
            with contextlib.suppress(OSError):  # tried again at the next assessment
                write_json(self._data_path, content | {"version": self._version})
                self._saved_state = content


def read_verdict(settings: Settings) -> Literal["ok", "needs attention", "unknown"]:
    """Return the result of the latest assessment, or ``unknown`` if it is stale or mtaq is not running."""
    run_directory = Path(settings.process.run_directory)
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        content = json.loads((run_directory / catalogue.ALERTS_IN_RUN_DIRECTORY).read_bytes())
        is_fresh = abs(time.time() - content["assessed_at"]) < 3 * settings.alerts.alert_interval + _STALE_GRACE_S
        if is_fresh and find_supervisors(run_directory):
            return "needs attention" if content["has_problems"] else "ok"
    return "unknown"
