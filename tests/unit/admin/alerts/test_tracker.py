"""When alerts are raised, repeated and resolved."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

from mtaq.admin.alerts.state import StateFiles, read_verdict
from mtaq.admin.alerts.tracker import CONFIRM_INTERVALS, DAY_S, MAX_NOTIFICATIONS, AlertTracker
from mtaq.admin.diagnostics.finding import ERROR, WARNING
from mtaq.admin.diagnostics.health.observation import Observation, QueueStatus
from mtaq.admin.diagnostics.health.problem import Problem
from mtaq.admin.diagnostics.health.processes import ProcessHealth, WorkerHealth
from mtaq.config import load
from mtaq.runtime.ipc.run_directory import register_supervisor
from mtaq.storage import catalogue

LONG = 3 * CONFIRM_INTERVALS


def error(rule: str, site: str = "") -> Problem:
    return Problem(rule=rule, severity=ERROR, title=rule, fix="Fix it.", site=site)


def warning(rule: str, site: str = "") -> Problem:
    return Problem(rule=rule, severity=WARNING, title=rule, fix="Fix it.", site=site)


class Harness:
    """Feeds assessments to a tracker, one interval apart."""

    def __init__(self, directory: Path) -> None:
        self.data, self.run = directory / "data", directory / "run"
        self.data.mkdir()
        self.run.mkdir()
        options = [f"--data-directory={self.data}", f"--run-directory={self.run}", "--server-id=h"]
        self.settings = load(path=None, environ={}, overrides=options)
        self.now = 1_000_000.0
        self.restart()

    def restart(self) -> None:
        self.files = StateFiles(self.settings)
        self.tracker = AlertTracker(self.files.load())

    def see(self, *problems: Problem, times: int = LONG, roles: str = "receive deliver", **facts: Any) -> list[str]:
        """Repeat an assessment, and return the titles of the new notifications."""
        processes = ProcessHealth([], workers=[WorkerHealth(role, 1, "running", "up") for role in roles.split()])
        count = len(self.tracker.state.notifications)
        for _ in range(times):
            self.now += self.settings.alerts.alert_interval
            observation = Observation(settings=self.settings, now=self.now, processes=processes, **facts)
            self.tracker.update(observation, problems)
        self.files.save(self.tracker.state, assessed_at=self.now, has_problems=bool(problems))
        return [each.title.removeprefix("[h] ") for each in self.tracker.state.notifications[count:]]


@pytest.fixture
def harness(tmp_path: Path) -> Harness:
    return Harness(tmp_path)


def test_brief_problem_or_brief_recovery_is_not_reported(harness: Harness) -> None:
    broker = error("away broker")
    assert harness.see(broker, times=CONFIRM_INTERVALS) + harness.see() == []
    assert harness.see(broker) == ["away broker"]
    assert harness.see(times=CONFIRM_INTERVALS) + harness.see(broker) == []
    assert harness.see() == ["Resolved: away broker"]


def test_open_problem_gets_one_reminder_a_day_across_restarts(harness: Harness) -> None:
    assert harness.see(warning("dead"), times=1) == ["dead"]
    for _ in range(3):
        harness.now += DAY_S / 2
        harness.restart()
        assert harness.see(warning("dead")) == []
        harness.now += DAY_S / 2
        assert harness.see(warning("dead")) == ["Reminder: dead"]


@pytest.mark.parametrize(
    "stages",
    [
        [[warning("stuck dns")], [error("stuck dns")], [warning("destination dns")]],
        [[error("stuck connect")], [warning(f"destination connect mx{number}.test") for number in range(1000)]],
        [[warning("destination connect a.test", "a.test")], [error("stuck connect", "a.test")]],
        [[warning("destination connect a.test", "a.test")], [warning("stuck connect")]],
        [[error("route default")], [error("stuck auth")], [error("token default"), warning("backoff a.test")]],
        [[error("stuck bind"), warning("delivery.proxy_failed")], [warning("delivery.proxy_failed")]],
        [[warning("end /cert.pem")], [error("end /cert.pem")]],
        [[error("away broker"), error("inbox"), error("worker deliver 1")], [warning("queues")]],
        [[error("disk data-directory"), error("away broker"), error("away journal.lost"), error("away store.lost")]],
        [[warning("away state.lost")], [warning("away cluster.lost")]],
        [[warning(f"new-check {number}") for number in range(1000)]],
    ],
    ids=lambda stages: stages[0][0].rule,
)
def test_one_cause_gets_one_alert_as_its_problems_change(harness: Harness, stages: list[list[Problem]]) -> None:
    titles = [title for stage in stages for title in harness.see(*stage)] + harness.see()
    assert titles == [stages[0][0].rule, f"Resolved: {stages[0][0].rule}"]
    assert all(len(notification.body) < 500 for notification in harness.tracker.state.notifications)


@pytest.mark.parametrize(
    ("standing", "outage"),
    [
        (warning("destination connect a.test", "a.test"), error("stuck connect")),
        (warning("destination reply a.test", "a.test"), error("stuck connect", "a.test")),
        (warning("disk data-directory"), error("away broker")),
        (warning("away state.lost"), error("worker deliver 1")),
        (warning("end /a.pem"), error("end /b.pem")),
    ],
    ids=lambda problem: problem.rule,
)
def test_standing_warning_does_not_hide_an_outage(harness: Harness, standing: Problem, outage: Problem) -> None:
    assert harness.see(standing) == [standing.rule]
    harness.restart()
    assert harness.see(outage, standing) == [outage.rule]
    assert harness.see(standing) == [f"Resolved: {outage.rule}"]


def test_outage_long_after_a_disk_alert_is_reported(harness: Harness) -> None:
    harness.see(warning("disk data-directory"))
    harness.now += DAY_S / 2
    assert harness.see(error("disk data-directory"), error("away broker")) == ["away broker"]


def test_consequence_that_outlasts_its_cause_is_reported(harness: Harness) -> None:
    assert harness.see(error("away broker"), error("inbox")) == ["away broker"]
    assert sorted(harness.see(error("inbox"))) == ["Resolved: away broker", "inbox"]


@pytest.mark.parametrize(
    ("rule", "facts"),
    [
        ("dead", {"queues": QueueStatus({}, "connection refused")}),
        ("pauses", {"database_error": "connection refused"}),
        ("end /cert.pem", {"roles": "deliver"}),
        ("disk data-directory", {"is_incomplete": True}),
    ],
)
def test_problem_that_cannot_be_observed_is_not_resolved(harness: Harness, rule: str, facts: dict[str, Any]) -> None:
    assert harness.see(warning(rule)) == [rule]
    assert harness.see(**facts) == []
    assert harness.see() == [f"Resolved: {rule}"]


def test_alert_of_a_removed_service_ends(harness: Harness) -> None:
    harness.see(warning("end /cert.pem"))
    harness.now += 2 * DAY_S
    assert harness.see(roles="deliver") == ["Resolved: end /cert.pem"]


def test_flapping_problem_falls_silent_and_is_resolved_in_the_end(harness: Harness) -> None:
    titles = [title for _ in range(50) for title in harness.see(warning("hook.failed")) + harness.see()]
    assert titles == ["hook.failed", "Resolved: hook.failed"] * 2 + ["hook.failed"]
    assert harness.see() == ["Resolved: hook.failed"]


def test_notifications_are_kept_for_failing_and_new_targets_within_bounds(harness: Harness) -> None:
    def prune(*targets: str) -> list[str]:
        harness.tracker.prune_notifications(targets, harness.now)
        return [notification.title for notification in harness.tracker.state.notifications]

    harness.see(warning("dead"), warning("pauses"))
    harness.see(warning("dead"))
    for notification in harness.tracker.state.notifications:
        notification.sent_to.append("a")
    assert prune("a", "b") == ["[h] dead", "[h] pauses", "[h] Resolved: pauses"]
    harness.now += DAY_S
    assert prune("a", "b") == ["[h] dead"]
    harness.see(*(warning(f"end /{number}.pem") for number in range(2 * MAX_NOTIFICATIONS)), times=1)
    assert len(prune("a")) == MAX_NOTIFICATIONS


@pytest.mark.parametrize("fault", ["reboot", "unwritable disk", "damaged copy"])
def test_one_copy_of_the_state_prevents_a_second_alert(harness: Harness, fault: str) -> None:
    harness.see()
    if fault == "unwritable disk":
        (harness.data / f"{catalogue.ALERTS.name}.tmp").mkdir()
    assert harness.see(warning("dead")) == ["dead"]
    if fault == "reboot":
        (harness.run / catalogue.ALERTS).unlink()
    elif fault == "damaged copy":
        (harness.run / catalogue.ALERTS).write_text('{"alerts": [')
    harness.restart()
    assert harness.see(warning("dead")) == []


def test_verdict_is_unknown_unless_a_running_relay_was_assessed_recently(harness: Harness) -> None:
    with register_supervisor(harness.run, "run"):
        assert read_verdict(harness.settings) == "unknown"
        harness.see()
        assert read_verdict(harness.settings) == "unknown"
        harness.now = time.time()
        harness.see(warning("dead"), times=1)
        assert read_verdict(harness.settings) == "needs attention"
        harness.see(times=1)
        assert read_verdict(harness.settings) == "ok"
    assert read_verdict(harness.settings) == "unknown"
