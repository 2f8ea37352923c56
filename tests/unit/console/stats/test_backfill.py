"""Statistics that a stopped or killed console missed are restored from the history, exactly once."""

from __future__ import annotations

import time
from datetime import UTC, datetime
from pathlib import Path

from mtaq.console.stats.backfill import Backfill
from mtaq.console.stats.replies import ReplyStats
from mtaq.console.stats.ring_storage import restore, save
from mtaq.console.stats.traffic import HOUR_S, TrafficStats
from mtaq.storage.history.local import HistoryExchange
from mtaq.telemetry.events import format_json_line

SITE, SOURCE = "mx.test", "192.0.2.1"


async def test_statistics_are_restored_from_history_after_console_crash(tmp_path: Path) -> None:
    """One attempt was saved, two were missed, one is reported live, and one is too old."""
    now = int(time.time())
    records = [
        {"at": datetime.fromtimestamp(now - ago_s, UTC), "event": "delivery.deferred", "site": SITE,
         "egress_source": SOURCE, "reply_code": 451, "reply_text": "try later"}
        for ago_s in (2 * HOUR_S, 600.5, 599.9, 10.1, 9.5)
    ]  # fmt: skip
    started_at = datetime.fromtimestamp(now - 2 * HOUR_S, UTC)
    path = tmp_path / f"mail.{started_at:%Y%m%dT%H%M%S}.deliver-1.jsonl"
    path.write_bytes(b"".join(map(format_json_line, records)))

    def receive_frame(traffic: TrafficStats, backfill: Backfill, at: int) -> None:
        frame = {"node": "n", "process": "deliver 1", "pid": 1, "at": at, "from": at - 1, "until": at, "notes": []}
        frame["counts"] = [["delivery.deferred", SITE, SOURCE, "", 1]]
        traffic.add_frame(frame)
        backfill.add_frame(frame)

    before = TrafficStats()
    receive_frame(before, Backfill(before, ReplyStats(), tmp_path, HistoryExchange()), now - 600)
    save(before, tmp_path / "rings", now - 599)

    traffic, replies = TrafficStats(), ReplyStats()
    restore(traffic, tmp_path / "rings", now - 11)
    backfill = Backfill(traffic, replies, tmp_path, HistoryExchange())
    receive_frame(traffic, backfill, now - 9)
    assert traffic.is_unknown(now - 400, now - 300)
    await backfill.fill_gaps(now)
    backfill.replay_replies()
    replies.add(records[-1], now)  # the history reader also sees the latest records

    for counts in (traffic.all, traffic.by_site()[SITE], traffic.counts_by_source(SITE)[SOURCE]):
        assert counts.total_until_now("deferred", now, HOUR_S) == 4
    assert list(replies.for_site(SITE, now).values()) == [4]
    assert not traffic.is_unknown(now - 400, now - 300)
    assert replies.for_site(SITE, now + 2 * HOUR_S) == {}
