"""Hourly counts per site, and the reports built from them."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from mtaq.console.mail.index import MailIndex
from mtaq.console.mail.search import find_messages
from mtaq.console.stats.reports import REPORTS

NOW = datetime(2026, 5, 20, 15, 30, tzinfo=UTC)


@pytest.fixture
def index(tmp_path: Path) -> Iterator[MailIndex]:
    found = MailIndex(tmp_path / "console.db")
    yield found
    found.close()


def attempts(word: str, hours_ago: float, number: int, site: str = "mx.test", **more: Any) -> list[dict[str, Any]]:
    """Return *number* attempts of different messages."""
    at = NOW - timedelta(hours=hours_ago)
    return [
        {
            "event": f"delivery.{word}", "at": (at + timedelta(milliseconds=each)).isoformat(),
            "message_id": f"{site}.{word}.{hours_ago}.{each}", "forward_path": f"u{each}@example.com",
            "reverse_path": "a@example.org", "site": site, "attempt": 1,
        } | more
        for each in range(number)
    ]  # fmt: skip


def test_delivery_reports_are_unchanged_after_old_hourly_counts_are_merged(index: MailIndex) -> None:
    refused = {"reply_code": 550, "enhanced_code": "5.1.1", "reply_text": "no such user"}
    for hours_ago in (30, 50, 75, 100, 168 + 15):  # some hours of different days
        index.add(attempts("delivered", hours_ago, 14) + attempts("failed", hours_ago, 7, **refused))
    index.add(attempts("delivered", 2, 9) + attempts("deferred", 2, 5) + attempts("failed", 23, 3, **refused))
    index.add(attempts("delivered", 211, 100))
    before = {kind: report(index, NOW) for kind, report in REPORTS.items()}
    index.compact_counts(NOW.timestamp(), 1e9)
    index.compact_counts(NOW.timestamp(), 1e9)
    assert {kind: report(index, NOW) for kind, report in REPORTS.items()} == before
    ((site, delivered, failed, delivered_before, failed_before),) = before["sites"].rows
    assert (site, delivered, failed) == ("mx.test", 9, 3)
    assert delivered_before == pytest.approx(5 * 14 / 7, abs=1.5)
    assert failed_before == pytest.approx(5 * 7 / 7, abs=1)
    assert before["failures"].rows[0][:4] == ["mx.test", "550 5.1.1", "no such user", 3]
    assert before["failures"].headline.text == "Three messages failed in the last 24 hours."


def test_failures_with_same_code_are_grouped_by_reply_text(index: MailIndex) -> None:
    """Replies that differ only in addresses and numbers share a row."""
    for hours_ago, number, text in ((1, 2, "blocked"), (2, 4, "no user a@b.test"), (3, 5, "no user c@d.test")):
        index.add(attempts("failed", hours_ago, number, reply_code=550, reply_text=text))
    assert [row[2:4] for row in REPORTS["failures"](index, NOW).rows] == [["no user …", 9], ["blocked", 2]]


def test_baseline_failure_rate_excludes_current_hour_and_small_sites(index: MailIndex) -> None:
    index.add(attempts("delivered", 40, 196) + attempts("failed", 50, 4))
    index.add(attempts("failed", 0, 50) + attempts("failed", 30, 9, site="small.test"))
    assert index.baseline_failure_rates(NOW.timestamp()) == {"mx.test": 0.02}


def query_cost(index: MailIndex, query: str) -> int:
    """Return the cost of a query in hundreds of SQLite instructions."""
    done = 0

    def step() -> None:
        nonlocal done
        done += 1

    index._db.set_progress_handler(step, 100)
    find_messages(index, query, outcome="all", cursor=None, domains=None, now=NOW)
    REPORTS["sites"](index, NOW)
    index._db.set_progress_handler(None, 0)
    return done


@pytest.mark.slow
@pytest.mark.parametrize("query", ["site:rare.test", "event:failed", "to:u1@example.net", "since:1h site:rare.test"])
def test_query_cost_does_not_grow_with_message_count(index: MailIndex, query: str) -> None:
    index.add(attempts("failed", 30, 20, site="rare.test") + attempts("delivered", 29, 400))
    before = query_cost(index, query)
    index.add(attempts("delivered", 28, 4000))
    assert query_cost(index, query) < 2 * before + 20
