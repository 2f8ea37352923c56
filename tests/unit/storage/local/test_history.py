"""The message history: writing, searching and retention."""

from __future__ import annotations

import os
from datetime import UTC, datetime, timedelta

import pytest

from mtaq.storage.history.files import HistoryFollower, HistorySearch, list_history_files
from mtaq.storage.history.writer import EventDetail, HistoryLimits, HistoryWriter, prune_history
from mtaq.telemetry.event_types import BROKER_LOST, DELIVERY_DELIVERED, DELIVERY_FAILED, MESSAGE_REFUSED
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.transcript import RECEIVED

pytestmark = pytest.mark.compiled

NOW = datetime(2026, 12, 15, 14, 0, tzinfo=UTC)
MB = 1024 * 1024
LIMITS = HistoryLimits(100 * MB, timedelta(days=30), timedelta(hours=12))
TRANSCRIPT = EventDetail({"traceparent": "00-aa-bb-00"}, transcript=[(0.0, RECEIVED, b"250 ok\r\n")])


class NullSink:
    """A log sink that discards records."""

    def write(self, level, record):
        """Discard the record."""


class Harness:
    """A process that writes history with a controllable clock."""

    def __init__(self, directory, limits=LIMITS):
        self.directory = directory / "history"
        self.now = NOW
        self.history = HistoryWriter(self.directory, "deliver-1", limits, lambda: self.now)
        self.events = EventLog(NullSink(), node="relay1", clock=lambda: self.now, level="error")
        self.events.history = self.history.pending

    def write(self, event, detail=None, **fields):
        """Write one event and flush it to disk."""
        self.events.write(event, detail, **fields)
        self.history.write()

    def find(self, *texts):
        """Return the records that match *texts*."""
        return HistorySearch(self.directory).find(texts)


@pytest.fixture
def harness(tmp_path):
    return Harness(tmp_path)


def test_message_events_are_found_by_id_or_address(harness):
    harness.write(DELIVERY_FAILED, TRANSCRIPT, message_id="r.1", forward_path="Ann@example.com", outcome="failed")
    harness.write(MESSAGE_REFUSED, forward_path="ann@example.com")
    harness.write(BROKER_LOST, reason="r.1")
    (found,) = harness.find("r.1")
    assert found["dialogue"] == [[0, "<", "250 ok"]]
    assert found["traceparent"] == "00-aa-bb-00"
    assert len(harness.find("ANN@example.com")) == 2


def test_transcripts_expire_before_delivery_records(harness):
    harness.write(DELIVERY_DELIVERED, TRANSCRIPT, message_id="r.1", outcome="delivered")
    assert len(harness.find("r.1")) == 2
    harness.now += timedelta(hours=13)
    harness.history.write()
    (left,) = harness.find("r.1")
    assert left["event"] == "delivery.delivered"
    harness.now += timedelta(days=32)
    harness.history.write()
    assert list_history_files(harness.directory) == []


def test_rejections_do_not_evict_mail_history(tmp_path):
    harness = Harness(tmp_path, LIMITS._replace(size_bytes=MB))
    harness.write(DELIVERY_FAILED, message_id="r.1", outcome="failed")
    for number in range(60):
        harness.now += timedelta(seconds=1)
        harness.write(MESSAGE_REFUSED, forward_path=f"x{number}@example.com", reason="x" * 7000)
    assert sum(path.stat().st_size for path in list_history_files(harness.directory)) < MB / 4
    assert harness.find("r.1")
    assert not harness.find("x0@example.com")
    assert harness.find("x59@example.com")


def test_write_error_is_ignored_and_history_recovers(tmp_path):
    harness = Harness(tmp_path)
    harness.directory.write_text("in the way")
    harness.write(DELIVERY_FAILED, message_id="r.1", outcome="failed")
    harness.directory.unlink()
    harness.write(DELIVERY_FAILED, message_id="r.2", outcome="failed")
    assert not harness.find("r.1")
    assert harness.find("r.2")


def test_tailing_message_history_reads_each_complete_new_event_once(harness):
    harness.write(DELIVERY_FAILED, message_id="r.1", outcome="failed")
    follower = HistoryFollower(harness.directory)
    harness.write(DELIVERY_FAILED, message_id="r.2", outcome="failed")
    harness.write(MESSAGE_REFUSED, reason="new file")
    with list_history_files(harness.directory, ["mail"])[0].open("ab") as file:
        file.write(b'{"at":"2026')
    assert [found["event"] for found in follower.read()] == ["delivery.failed", "message.refused"]
    assert follower.read() == []


def test_search_is_limited_to_time_range(harness):
    for number in range(4000):
        harness.now += timedelta(seconds=1)
        id = "r.same" if number in (10, 2000, 3990) else f"r.{number:04}"
        harness.events.write(DELIVERY_FAILED, message_id=id, outcome="failed", reply_text="x" * 300)
        harness.history.write()
    for number, id in ((0, "r.0000"), (10, "r.same"), (1234, "r.1234"), (2000, "r.same"), (3999, "r.3999")):
        at = NOW + timedelta(seconds=number + 1)
        found = HistorySearch(harness.directory, time_range=(at, at)).find([id])
        assert at.isoformat()[:19] in [event["at"][:19] for event in found]
    assert len(harness.find("r.same")) == 3
    at = NOW + timedelta(seconds=3991)
    assert len(HistorySearch(harness.directory, time_range=(at, at)).find(["r.same"])) == 1


@pytest.mark.parametrize(("disk_bytes", "kept_count"), [(1000 * MB, 4), (25_000, 2)])
def test_full_disk_keeps_mail_history_up_to_a_tenth_of_the_disk(tmp_path, monkeypatch, disk_bytes, kept_count):
    names = [f"mail.20261215T0{hour}0000.deliver-1.jsonl" for hour in range(4)]
    for name in (*names, "dialogues.20261215T130000.deliver-1.jsonl"):
        (tmp_path / name).write_bytes(bytes(1000))
    full_disk = os.statvfs_result((1, 1, disk_bytes, 0, 0, 0, 0, 0, 0, 255))  # one-byte blocks, none of them free
    monkeypatch.setattr(os, "statvfs", lambda _: full_disk)
    for _ in range(3):
        prune_history(tmp_path, LIMITS, NOW.replace(tzinfo=None))
    assert sorted(path.name for path in tmp_path.glob("*.jsonl")) == names[-kept_count:]
