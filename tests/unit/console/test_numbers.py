"""Event counts, from a worker's log to the console's ring buffers."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

from mtaq.console.health.dashboard import reconcile
from mtaq.console.queues.monitor import estimate_oldest_age_s
from mtaq.console.stats.ring_storage import restore, save
from mtaq.console.stats.rings import TimeSeriesCounters
from mtaq.console.stats.site_names import abbreviate_hosts, provider_name
from mtaq.console.stats.traffic import MAX_SITES, TrafficStats
from mtaq.telemetry.event_types import DELIVERY_DELIVERED, DELIVERY_PARKED, JOURNAL_LOST, MESSAGE_ACCEPTED
from mtaq.telemetry.events import EventLog, Record
from mtaq.telemetry.tally import MAX_COUNTS, Tally

NOW = 1_800_000_000


class _Nowhere:
    def write(self, level: int, record: Record) -> None:
        """Discard the record."""


def log() -> EventLog:
    events = EventLog(_Nowhere(), node="n", clock=lambda: datetime.now(UTC), level="error")
    events.tally = Tally()
    return events


def test_events_are_counted_regardless_of_log_level() -> None:
    events = log()
    events.write(MESSAGE_ACCEPTED, message_id="a", recipients=3)
    for attempt in (1, 1, 2):
        events.write(DELIVERY_DELIVERED, site="mx.test", egress_source="192.0.2.1", attempt=attempt)
    events.write(DELIVERY_PARKED, site="mx.test", reason="pause")
    events.write(JOURNAL_LOST, reason="disk full")
    assert events.tally is not None
    taken = events.tally.drain()
    assert sorted(taken["counts"]) == [
        ["delivery.delivered", "mx.test", "192.0.2.1", "", 1],
        ["delivery.delivered", "mx.test", "192.0.2.1", "first", 2],
        ["delivery.parked", "mx.test", "", "pause", 1],
        ["message.accepted", "", "", "", 3],
    ]
    assert taken["notes"] == [{"event": "journal.lost", "reason": "disk full"}]
    assert taken["seen"] == 6
    assert events.tally.drain() == {"counts": [], "notes": [], "seen": 0}


def test_statistics_count_sites_beyond_the_limit_in_one_overflow_entry() -> None:
    events = log()
    for number in range(MAX_COUNTS + 100):
        events.write(DELIVERY_DELIVERED, site=f"{number}.test", attempt=1)
    assert events.tally is not None
    counts = events.tally.drain()["counts"]
    assert len(counts) == MAX_COUNTS + 1
    assert sum(each[-1] for each in counts) == MAX_COUNTS + 100


def test_per_second_and_per_minute_counters_agree() -> None:
    counts = TimeSeriesCounters(("a", "b"), ((120, 1), (60, 60)))
    for second in range(600):
        counts.add(NOW + second, "a")
        counts.add(NOW + second, "b", 2)
    now = NOW + 600
    assert counts.total("a", now, 60) == 60
    assert counts.series("b", now, 10, 1) == [2] * 10
    assert counts.series("a", now, 600, 60) == [60] * 10
    assert counts.total("a", now + 7200, 3600) == 0
    counts.add(NOW, "a")  # a suspended process reports it hours later
    assert counts.total("a", now + 7200, 3600) == 0


def frame(at: int, *counts: list[object], process: str = "deliver 1", node: str = "n") -> dict[str, object]:
    return {
        "node": node, "process": process, "pid": 1, "at": at, "broker": "up", "counts": counts, "notes": [], "seen": 1
    }  # fmt: skip


def test_only_busiest_sites_are_tracked() -> None:
    traffic = TrafficStats()
    traffic.add_frame(frame(NOW, ["delivery.delivered", "busy.test", "", "first", 1000]))
    for number in range(MAX_SITES * 2):
        traffic.add_frame(frame(NOW + 1, ["delivery.delivered", f"{number}.test", "", "first", 1]))
    assert len(list(traffic.sites())) <= MAX_SITES
    busy = traffic.site("busy.test")
    assert busy is not None
    assert busy.total("first_delivered", NOW + 60, 3600) == 1000
    assert traffic.all.total("delivered", NOW + 2, 60) == 1000 + MAX_SITES * 2
    for minute in range(1, 4):  # one of the others is busier from now on
        traffic.add_frame(frame(NOW + 60 * minute, ["delivery.delivered", f"{MAX_SITES * 2 - 1}.test", "", "first", 5]))
    risen = traffic.site(f"{MAX_SITES * 2 - 1}.test")
    assert risen is not None
    assert risen.total("delivered", NOW + 240, 3600) > 0
    assert traffic.site("busy.test") is busy


def test_oldest_message_age_is_estimated_from_depth_and_arrival_rate() -> None:
    assert estimate_oldest_age_s(0, [5, 5, 5], 1) == 0
    assert estimate_oldest_age_s(10, [5, 5, 5], 1) == 2
    assert estimate_oldest_age_s(100, [5, 5, 5], 1) is None


def test_site_names_are_shortened_to_provider_or_wildcard() -> None:
    google = "alt1.gmail-smtp-in.l.google.com,gmail-smtp-in.l.google.com"
    assert (provider_name(google), abbreviate_hosts(google)) == ("Google", "*.gmail-smtp-in.l.google.com")
    assert (provider_name("mx.example.com:2525"), abbreviate_hosts("mx.example.com:2525")) == ("", "mx.example.com")
    assert abbreviate_hosts("a.example.com,b.example.net") == "a.example.com and 1 more"


def test_mismatch_between_history_and_broker_counts_is_shown_as_unknown() -> None:
    assert reconcile({"retry": 42}, 41) == {"retry": 42}
    assert reconcile({"retry": 700, "pause": 300}, 1001) == {"retry": 700, "pause": 300, "unknown": 1}
    assert reconcile({"retry": 42, "pause": 60}, 42) == {"unknown": 42}
    assert reconcile({"retry": 3, "pause": 1}, 0) == {}
    assert reconcile({}, 7) == {"unknown": 7}
    assert reconcile({"retry": 5}, None) == {"retry": 5}


def test_chart_data_survives_restart(tmp_path: Path) -> None:
    """The downtime is shown as unknown, and a file in another format is ignored."""
    path, before, after = tmp_path / "rings", TrafficStats(), TrafficStats()
    counts = ["delivery.delivered", "mx.test", "", "first", 7]
    before.add_frame(frame(NOW, counts))
    before.add_frame(frame(NOW + 3600, counts))
    save(before, path, NOW + 3660)
    restore(after, path, NOW + 7200)
    after.add_frame(frame(NOW + 7200, counts))
    now = NOW + 7800
    site = after.site("mx.test")
    assert site is not None
    for found in (after.all, site):
        assert found.series("delivered", now, 10_800, 600).count(7) == 3
    assert [after.is_unknown(NOW + at, NOW + at + 600) for at in (-1200, 0, 3000, 4200, 6000, 7200)] == [
        True, False, False, True, True, False
    ]  # fmt: skip
    for broken in (b"", b"{}\n", path.read_bytes().replace(b"rings", b"other", 1), path.read_bytes()[:500]):
        path.write_bytes(broken)
        restore(again := TrafficStats(), path, NOW + 7200)
        again.add_frame(frame(NOW + 7200, counts))
        assert again.all.total("delivered", NOW + 7260, 60) == 7
