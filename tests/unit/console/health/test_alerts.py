"""What needs a look: the rules, and when each is shown."""

from __future__ import annotations

import time
from collections import deque
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from mtaq.config import load
from mtaq.console.console import Console
from mtaq.console.health.alerts import DEBOUNCE_S, AlertTracker
from mtaq.console.health.expiry import seconds_until_full
from mtaq.console.snapshot import ConsoleState
from mtaq.diagnostics.certificates import CertificateInfo
from mtaq.model.queue_message import QueueDepth
from tests.unit.receive.fakes import event_log

NOW = int(time.time()) // 60 * 60


@pytest.fixture
def known(tmp_path: Path) -> ConsoleState:
    """What a console knows that has heard of a relay where all is well."""
    folders = [f"--data-directory={tmp_path}", f"--run-directory={tmp_path}", "--server-id=n"]
    settings = load(path=None, environ={}, overrides=[*folders, f"--rabbitmq-address=embedded://{tmp_path}/queue"])
    found = Console(settings, event_log()[0])._state
    found.traffic.add_frame(frame())
    found.queues.depths = {"inbox": QueueDepth(0, 1), "outbox": QueueDepth(0, 1), "dead": QueueDepth(0, 0)}
    return found


def frame(*counts: list[object], at: int = NOW, **more: Any) -> dict[str, Any]:
    """Return what a process says."""
    said = {"node": "n", "process": "deliver 1", "pid": 1, "at": at, "broker": "up", "notes": [], "seen": 1}
    return said | {"counts": list(counts)} | more


def titles(known: ConsoleState, now: float = NOW) -> list[str]:
    """Return what has held for a minute."""
    concerns = AlertTracker()
    concerns.evaluate(known, now)
    concerns.evaluate(known, now + DEBOUNCE_S)
    return [concern.title for concern in concerns.visible(now + DEBOUNCE_S)]


def test_nothing_needs_a_look_where_all_is_well(known: ConsoleState) -> None:
    """No rule fires for a relay at rest."""
    assert titles(known) == []


def test_the_first_shows_at_once_and_the_others_when_they_hold(known: ConsoleState) -> None:
    """And each goes when it has not held for a minute."""
    concerns = AlertTracker()
    known.queues.depths = {"inbox": QueueDepth(7, 0), "dead": QueueDepth(0, 0)}
    concerns.evaluate(known, NOW)
    assert [concern.title for concern in concerns.visible(NOW)] == ["The inbox has no consumer"]
    known.queues.depths = {"inbox": QueueDepth(7, 0), "dead": QueueDepth(14, 0)}
    concerns.evaluate(known, NOW + DEBOUNCE_S)
    assert len(concerns.visible(NOW + DEBOUNCE_S)) == 1
    concerns.evaluate(known, NOW + 2 * DEBOUNCE_S)
    assert len(concerns.visible(NOW + 2 * DEBOUNCE_S)) == 2
    known.queues.depths = {"inbox": QueueDepth(0, 1), "dead": QueueDepth(14, 0)}
    concerns.evaluate(known, NOW + 3 * DEBOUNCE_S + 1)
    assert [concern.title for concern in concerns.visible(NOW + 3 * DEBOUNCE_S + 1)] == [
        "14 messages could not be processed"
    ]


def test_a_broker_that_is_away_is_the_first_thing_said(known: ConsoleState) -> None:
    """Whatever else is wrong."""
    known.traffic.add_frame(frame(broker="down"))
    known.queues.unavailable_since = NOW - 100
    known.queues.depths = {"inbox": QueueDepth(7, 0)}
    assert titles(known)[0] == "The queue is unavailable"


def test_a_site_that_defers_much_is_named(known: ConsoleState) -> None:
    """With a tenth of a hundred attempts or more."""
    site = "a.protection.outlook.com"
    known.traffic.add_frame(frame(["delivery.deferred", site, "", "", 31], ["delivery.delivered", site, "", "", 69]))
    assert titles(known, NOW + 60) == ["Outlook defers 31 % of attempts"]
    known.traffic.add_frame(frame(["delivery.delivered", site, "", "", 400]))
    assert titles(known, NOW + 60) == []


def test_what_ends_soon_is_told(known: ConsoleState) -> None:
    """Two weeks before a certificate, a day before the disk."""
    end = datetime.fromtimestamp(NOW, UTC)
    known.resources.certificates = [
        CertificateInfo("/a.pem", end + timedelta(days=10)),
        CertificateInfo("/b.pem", end + timedelta(days=20)),
    ]
    known.resources.disk_full_s = 7200
    found = titles(known)
    assert len(found) == 2
    assert any(title.startswith("/a.pem expires in") for title in found)
    assert "The disk will be full in 2 h" in found


def test_a_disk_is_full_when_its_trend_says_so() -> None:
    """A disk that gets emptier, or that was looked at just now, is no concern."""
    assert seconds_until_full(deque([(0, 100), (3600, 50)])) == 3600
    assert seconds_until_full(deque([(0, 100), (3600, 100)])) is None
    assert seconds_until_full(deque([(0, 100), (60, 50)])) is None
