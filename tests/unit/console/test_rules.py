"""Every rule of “What needs a look” fires on what the relay's own log, history, database and tables say."""

from __future__ import annotations

import asyncio
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import trustme

from mtaq.config import load
from mtaq.console.console import Console
from mtaq.console.health.alerts import DEBOUNCE_S, AlertTracker
from mtaq.console.mail.digest import build_digest
from mtaq.console.mail.index import MailIndex
from mtaq.console.snapshot import ConsoleState
from mtaq.model.queue_message import QueueDepth
from mtaq.net.slots import SLOTS_FILE
from mtaq.state.rule import Rule
from mtaq.state.rules.pause import Pause
from mtaq.state.rules.throttle import Limits, Throttle
from mtaq.state.scopes import Scope
from mtaq.telemetry import event_types
from mtaq.telemetry.event_types import Event
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.tally import Tally
from tests.support.slot_worker import SlotProcess
from tests.unit.console.health.test_alerts import titles
from tests.unit.receive.fakes import event_log

NOW = int(time.time())
AT = datetime.fromtimestamp(NOW, UTC)
SITE = "mx.test"


class Scene:
    """A console, and a process of the relay that says something."""

    def __init__(self, folder: Path, *options: str) -> None:
        given = [f"--data-directory={folder}", f"--run-directory={folder}", "--server-id=n", "--smtp-connections=100"]
        given += [f"--rabbitmq-address=embedded://{folder}/queue", *options]
        self.folder = folder
        self.console = Console(load(path=None, environ={}, overrides=given), event_log()[0])
        self.known: ConsoleState = self.console._state
        self.log: EventLog = event_log()[0]
        self.log.tally = Tally()
        self.known.queues.depths = {"inbox": QueueDepth(0, 1), "outbox": QueueDepth(0, 1), "dead": QueueDepth(0, 0)}
        self.tell()

    def tell(self, at: int = NOW) -> None:
        """Hand on what was logged, as a process does once a second."""
        assert self.log.tally is not None
        frame = {"node": "n", "process": "deliver 1", "pid": 1, "at": at, "broker": "up"}
        self.known.traffic.add_frame(frame | self.log.tally.drain())

    def say(self, event: Event, **fields: Any) -> None:
        """Log something."""
        self.log.write(event, **fields)
        self.tell()

    def add(self, *entries: Rule) -> None:
        """Put entries into the database, and have the console read them."""
        kind = "pauses" if isinstance(entries[0], Pause) else "throttles"

        async def change() -> None:
            await self.console.change_rules(kind, entries)
            await self.console._reload_rules()

        asyncio.run(change())

    def history(self, word: str, number: int, at: datetime = AT, **more: Any) -> None:
        """Add what happened to *number* messages to the index, and look at it."""
        index = MailIndex(self.folder / "console.db")
        about = {
            "event": f"delivery.{word}",
            "at": at.isoformat(),
            "reverse_path": "a@example.org",
            "site": SITE,
            **more,
        }
        ids = (f"{word}.{at:%d%H}.{each}" for each in range(number))
        index.add([about | {"message_id": id, "forward_path": "b@example.com"} for id in ids])
        self.known.history.digest = build_digest(index, NOW)
        self.known.history.baseline_failure_rates = index.baseline_failure_rates(NOW)
        index.close()


@pytest.fixture
def scene(tmp_path: Path) -> Scene:
    """A relay where all is well."""
    found = Scene(tmp_path)
    assert titles(found.known, NOW) == []
    return found


@pytest.mark.parametrize(
    ("event", "fields", "title"),
    [
        (event_types.LOGIN_BACK_END_LOST, {"reason": "no answer"}, "An authentication backend is unavailable"),
        (event_types.SPAM_FILTER_LOST, {"reason": "no answer"}, "The spam filter is not responding"),
        (event_types.WORKER_DIED, {"role": "deliver", "pid": 7}, "A worker crashed and was restarted"),
        (event_types.CERTIFICATE_REFUSED, {"file": "a.pem", "error": "x"}, "A new certificate cannot be used"),
        (event_types.SPOOL_HELD, {"file": "a", "reason": "x"}, "The spool directory cannot be processed"),
    ],
)
def test_what_the_log_says_is_told_for_a_while(scene: Scene, event: Event, fields: dict[str, Any], title: str) -> None:
    """Ten minutes later it is old."""
    scene.say(event, **fields)
    assert titles(scene.known, NOW) == [title]
    assert titles(scene.known, NOW + 900) == []


@pytest.mark.parametrize(
    ("lost", "restored"),
    [(event_types.JOURNAL_LOST, event_types.JOURNAL_RESTORED), (event_types.STATE_LOST, event_types.STATE_RESTORED)],
)
def test_an_outage_is_told_until_its_end(scene: Scene, lost: Event, restored: Event) -> None:
    """The log says both, whatever its level is."""
    scene.say(lost, reason="disk full")
    [title] = titles(scene.known, NOW + 3600)
    assert title in ("The journal cannot be written", "The database is unavailable")
    scene.say(restored)
    assert titles(scene.known, NOW + 3600) == []


def test_a_script_that_takes_less_than_comes_in_falls_behind(scene: Scene) -> None:
    """By its oldest message, and only while more and more wait."""
    for second in range(120):
        scene.log.write(event_types.MESSAGE_ACCEPTED, recipients=10)
        scene.tell(NOW - 120 + second)
    scene.known.traffic.since = NOW - 600
    scene.known.queues.depths = {"inbox": QueueDepth(900, 1)}
    scene.known.queues._samples.extend([(time.time() - 60, {"inbox": 500}), (time.time(), {"inbox": 900})])
    [title] = titles(scene.known, NOW)
    assert title.startswith("Your script is falling behind: ")
    scene.known.queues._samples.append((time.time(), {"inbox": 400}))
    assert titles(scene.known, NOW) == []


def test_a_site_that_refuses_more_than_in_its_last_week_is_named(scene: Scene) -> None:
    """Twice as much, and over two in a hundred."""
    for _ in range(92):
        scene.log.write(event_types.DELIVERY_DELIVERED, site=SITE)
    for _ in range(8):
        scene.log.write(event_types.DELIVERY_FAILED, site=SITE)
    scene.tell(NOW // 60 * 60 - 60)
    scene.history("delivered", 970, AT - timedelta(days=2))
    scene.history("failed", 30, AT - timedelta(days=2))
    assert titles(scene.known, NOW) == [f"{SITE} rejects 8 % of attempts"]
    scene.history("failed", 30, AT - timedelta(days=3))  # it always was like that
    assert titles(scene.known, NOW) == []


def test_a_pause_that_holds_much_mail_is_told(scene: Scene) -> None:
    """Who paused it, until when, and how much waits."""
    scene.add(Pause(scope=Scope(site=SITE), reason="complaints", created_at=AT, expires_at=AT + timedelta(days=1)))
    scene.history("parked", 1000, reason="pause")
    assert titles(scene.known, NOW) == []
    scene.history("parked", 1001, reason="pause")
    assert titles(scene.known, NOW) == [f"Mail to {SITE} is paused"]


def test_a_flood_pattern_that_holds_much_mail_is_told(scene: Scene) -> None:
    """What an operator limited is no concern."""
    limits = Limits(messages_per_minute=1)
    scene.add(Throttle(scope=Scope(site=SITE), limits=limits, created_at=AT))
    scene.history("parked", 1001, reason="throttle")
    assert titles(scene.known, NOW) == []
    scene.add(Throttle(scope=Scope(site=SITE), limits=limits, created_at=AT, automatic=True, reason="too fast"))
    assert titles(scene.known, NOW) == [f"{SITE} is throttled"]


def test_connections_are_told_before_they_run_out(scene: Scene) -> None:
    """From 95 of 100 on, as the processes count them."""
    relay = SlotProcess(scene.folder / SLOTS_FILE, 100)
    try:
        assert relay.do("take", 94) == 94
        assert titles(scene.known, NOW) == []
        assert relay.do("take", 1) == 1
        assert titles(scene.known, NOW) == ["95 of 100 connections are in use"]
    finally:
        relay.kill()
    assert titles(scene.known, NOW) == []


def test_a_certificate_is_told_two_weeks_before_its_end(tmp_path: Path) -> None:
    """That of the console, too."""
    authority, path = trustme.CA(), tmp_path / "console.pem"
    for days, number in ((10, 1), (20, 0)):
        certificate = authority.issue_cert("relay.example.com", not_after=AT + timedelta(days=days))
        path.write_bytes(certificate.cert_chain_pems[0].bytes())
        scene = Scene(tmp_path, f"--www-certificate={path}", f"--www-private-key={path}")
        scene.known.resources.sample(NOW)
        assert len([title for title in titles(scene.known, NOW) if title.startswith(str(path))]) == number


def test_dead_letters_are_told_with_their_reason(scene: Scene) -> None:
    """And how many there are."""
    scene.say(event_types.OUTBOX_DEAD, reason="no recipient")
    scene.known.queues.depths = {"dead": QueueDepth(2, 0)}
    concerns = AlertTracker()
    concerns.evaluate(scene.known, NOW)
    [concern] = concerns.visible(NOW + DEBOUNCE_S)
    assert concern.title == "Two messages could not be processed"
    assert "“no recipient”" in concern.text
