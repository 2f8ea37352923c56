"""The console's view of the health assessment, and the warnings that it adds from its statistics."""

from __future__ import annotations

import time
from collections import deque
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from mtaq.config import load
from mtaq.console.console import Console
from mtaq.console.health.expiry import estimate_seconds_until_full
from mtaq.console.health.trends import check_trends
from mtaq.console.mail.digest import build_digest
from mtaq.console.mail.index import MailIndex
from mtaq.console.stats.traffic import ProcessStatus
from mtaq.limits.slots import SLOTS_FILE
from mtaq.model.queue_message import QueueDepth
from mtaq.rules.scopes import Scope
from mtaq.rules.types.pause import Pause
from tests.support.slot_worker import SlotProcess
from tests.unit.receive.fakes import event_log

SITE = "mx.test"


class Harness:
    """A console that receives frames from one worker."""

    def __init__(self, directory: Path) -> None:
        options = [f"--data-directory={directory}", f"--run-directory={directory}", "--server-id=n"]
        options += ["--smtp-connections=100", f"--rabbitmq-address=embedded://{directory}/queue"]
        self.directory = directory
        self.now = int(time.time())
        self.console = Console(load(path=None, environ={}, overrides=options), event_log()[0])
        self.state = self.console._state
        self.state.queues.depths = {"inbox": QueueDepth(0, 1), "outbox": QueueDepth(0, 1), "dead": QueueDepth(0, 0)}
        self.state.traffic.processes["n", "receive 1"] = ProcessStatus("n", "receive 1", 2, self.now + 3600, "up")

    def report(self, *counts: list[object], at: int) -> None:
        """Receive a frame."""
        frame = {"node": "n", "process": "deliver 1", "pid": 1, "at": at, "broker": "up", "notes": []}
        self.state.traffic.add_frame(frame | {"counts": list(counts)})

    def add_history(self, event: str, number: int, *, days_ago: int = 0, **fields: Any) -> None:
        """Index an event for each of *number* messages."""
        at = datetime.fromtimestamp(self.now, UTC) - timedelta(days=days_ago)
        record = {"event": f"delivery.{event}", "at": at.isoformat(), "site": SITE, "forward_path": "b@example.com"}
        index = MailIndex(self.directory / "console.db")
        index.add([record | {"message_id": f"{event}.{days_ago}.{each}"} | fields for each in range(number)])
        self.state.history.digest = build_digest(index, self.now)
        self.state.history.baseline_failure_rates = index.baseline_failure_rates(self.now)
        index.close()

    def trends(self) -> list[str]:
        """Return the rules of the statistical warnings."""
        return [problem.rule for problem in check_trends(self.state, self.now)]


@pytest.fixture
def harness(tmp_path: Path) -> Harness:
    """A healthy relay."""
    return Harness(tmp_path)


async def test_pause_of_all_mail_becomes_dashboard_headline(harness: Harness) -> None:
    """It has a Resume button and a badge. Before the first assessment, the headline is neutral."""
    assert (await harness.console.dashboard()).headline.tone == "plain"
    await harness.console._health.refresh()
    assert (await harness.console.dashboard()).headline.tone == "gone"
    pause = Pause(scope=Scope(), created_at=datetime.now(UTC))
    harness.state.rules = {"pauses": [pause]}
    harness.console._health.reassess(time.time())
    dashboard = await harness.console.dashboard()
    [alert] = dashboard.concerns
    assert alert.title in dashboard.headline.text
    assert alert.button is not None
    assert (alert.button.method, alert.button.path) == ("DELETE", f"/pauses/{pause.id}")
    assert "pauses" in (await harness.console.frame()).badges


@pytest.mark.parametrize(
    ("inbox", "consumers", "received", "is_flowing", "tone"),
    [("inbox", 1, 5, True, "gone"), ("outbox", 0, 5, True, "gone"), ("inbox", 0, 5, False, "later"),
     ("inbox", 0, 0, False, "gone")],
    ids=["script", "no script needed", "script stopped", "API only"],
)  # fmt: skip
async def test_mail_is_not_flowing_without_a_script(
    harness: Harness, inbox: str, consumers: int, received: int, is_flowing: bool, tone: str
) -> None:
    settings = harness.state.settings
    harness.state.settings = replace(settings, queues=replace(settings.queues, rabbitmq_inbox=inbox))
    harness.state.queues.depths["inbox"] = QueueDepth(0, consumers)
    harness.report(["delivery.delivered", SITE, "", "", 5], ["message.accepted", "", "", "", received], at=harness.now)
    await harness.console._health.refresh()
    headline = (await harness.console.dashboard()).headline
    assert ("Mail is flowing" in headline.text, headline.tone) == (is_flowing, tone)


def test_tag_pause_is_not_described_as_pausing_all_mail(harness: Harness) -> None:
    harness.report(["delivery.delivered", SITE, "", "", 10], at=harness.now)
    harness.add_history("deferred", 41)
    pause = Pause(scope=Scope(), tag="spring", created_at=datetime.now(UTC))
    [preview] = harness.console.describe_affected_mail("pauses", pause)
    assert "spring" in preview.text
    assert "41" not in preview.text
    harness.state.traffic.timeline.add_rule_changes({"pauses": [pause]}, harness.now)
    assert ["spring" in mark.text for mark in harness.state.traffic.timeline.marks(0, 60, 5)] == [True]


async def test_mail_paused_before_routing_is_listed_under_its_site(harness: Harness) -> None:
    """A site is all domains that share a set of MX hosts. The domain does not become a second site."""
    harness.add_history("deferred", 2, mx_host=SITE)
    harness.add_history("parked", 3, site="example.com", reason="pause")
    harness.report(["delivery.parked", "example.com", "", "pause", 3], at=harness.now)
    assert [(row.site, row.waiting) for row in (await harness.console.sites()).sites] == [(SITE, 5)]


async def test_queues_page_reports_unconsumed_results_and_hides_stale_queue_depths(harness: Harness) -> None:
    """Depths from before an outage are not presented as current."""
    harness.state.queues.depths = {"outbox": QueueDepth(0, 1, {3: 7}), "results": QueueDepth(1882, 0)}
    assert "1,882" in (await harness.console.queues()).headline.text
    assert (await harness.console.dashboard()).waiting == 7
    harness.state.queues.unavailable_since = harness.now
    assert (await harness.console.queues()).queues == []
    assert (await harness.console.dashboard()).waiting is None


def test_deferral_rate_above_ten_percent_is_reported(harness: Harness) -> None:
    harness.report(
        ["delivery.deferred", SITE, "", "", 31], ["delivery.delivered", SITE, "", "", 69], at=harness.now - 60
    )
    assert harness.trends() == []  # nothing is waiting any more
    harness.add_history("deferred", 31)
    assert harness.trends() == [f"deferred {SITE}"]
    harness.report(["delivery.delivered", SITE, "", "", 400], at=harness.now - 60)
    assert harness.trends() == []


def test_site_rejection_rate_is_reported_only_if_higher_than_last_week(harness: Harness) -> None:
    """A site that always rejects this much is not reported."""
    harness.report(["delivery.failed", SITE, "", "", 8], ["delivery.delivered", SITE, "", "", 92], at=harness.now - 60)
    harness.add_history("delivered", 970, days_ago=2)
    harness.add_history("failed", 30, days_ago=2)
    assert harness.trends() == [f"failed {SITE}"]
    harness.add_history("failed", 30, days_ago=3)
    assert harness.trends() == []


def test_connection_usage_warns_at_95_percent(harness: Harness) -> None:
    relay = SlotProcess(harness.directory / SLOTS_FILE, 100)
    try:
        assert relay.do("take", 94) == 94
        assert harness.trends() == []
        assert relay.do("take", 1) == 1
        assert harness.trends() == ["smtp-connections"]
    finally:
        relay.kill()
    assert harness.trends() == []


def test_disk_growth_is_extrapolated_only_from_a_long_trend(harness: Harness) -> None:
    assert estimate_seconds_until_full(deque([(0, 100), (3600, 100)])) is None
    assert estimate_seconds_until_full(deque([(0, 100), (60, 50)])) is None
    harness.state.resources.disk_full_s = estimate_seconds_until_full(deque([(0, 100), (3600, 50)]))
    assert harness.state.resources.disk_full_s == 3600
    assert harness.trends() == ["disk"]
