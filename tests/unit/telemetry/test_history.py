"""The history of messages: what is written, found again and removed."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from mtaq.telemetry.event_types import BROKER_LOST, DELIVERY_DELIVERED, DELIVERY_FAILED, MESSAGE_REFUSED
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.history import EventDetail, HistoryLimits, HistoryWriter
from mtaq.telemetry.history_files import HistoryFollower, HistorySearch, list_history_files
from mtaq.telemetry.transcript import RECEIVED

NOW = datetime(2026, 12, 15, 14, 0, tzinfo=UTC)
MB = 1024 * 1024
LIMITS = HistoryLimits(100 * MB, timedelta(days=30), timedelta(hours=12))
SAID = EventDetail({"traceparent": "00-aa-bb-00"}, transcript=[(0.0, RECEIVED, b"250 ok\r\n")])


class Quiet:
    """A log that nobody reads."""

    def write(self, level, record):
        """Forget it."""


class Scene:
    """A process that writes events at a time of our choice."""

    def __init__(self, folder, limits=LIMITS):
        self.folder = folder / "history"
        self.now = NOW
        self.history = HistoryWriter(self.folder, "deliver-1", limits, lambda: self.now)
        self.events = EventLog(Quiet(), node="relay1", clock=lambda: self.now, level="error")
        self.events.history = self.history.pending

    def write(self, event, detail=None, **fields):
        """Write one event, to the disk."""
        self.events.write(event, detail, **fields)
        self.history.write()

    def find(self, *texts):
        """Return what is found of *texts*."""
        return HistorySearch(self.folder).find(texts)


@pytest.fixture
def scene(tmp_path):
    return Scene(tmp_path)


def test_what_happens_to_a_message_is_found_again(scene):
    """By its id and by an address in any case, whatever the level of the log; the rest of the log is no part of it."""
    scene.write(DELIVERY_FAILED, SAID, message_id="r.1", forward_path="Ann@example.com", outcome="failed")
    scene.write(MESSAGE_REFUSED, forward_path="ann@example.com")
    scene.write(BROKER_LOST, reason="r.1")
    (found,) = scene.find("r.1")
    assert found["dialogue"] == [[0, "<", "250 ok"]]
    assert found["traceparent"] == "00-aa-bb-00"
    assert len(scene.find("ANN@example.com")) == 2


def test_dialogues_of_delivered_messages_go_first(scene):
    """They are kept for their hours, and the message's line for its days."""
    scene.write(DELIVERY_DELIVERED, SAID, message_id="r.1", outcome="delivered")
    assert len(scene.find("r.1")) == 2
    scene.now += timedelta(hours=13)
    scene.history.write()
    (left,) = scene.find("r.1")
    assert left["event"] == "delivery.delivered"
    scene.now += timedelta(days=32)
    scene.history.write()
    assert list_history_files(scene.folder) == []


def test_refusals_do_not_push_out_mail(tmp_path):
    """Strangers can fill the share of refusals, whose oldest files go, and nothing else."""
    scene = Scene(tmp_path, LIMITS._replace(size_bytes=MB))
    scene.write(DELIVERY_FAILED, message_id="r.1", outcome="failed")
    for number in range(60):
        scene.now += timedelta(seconds=1)
        scene.write(MESSAGE_REFUSED, forward_path=f"x{number}@example.com", reason="x" * 7000)
    assert sum(path.stat().st_size for path in list_history_files(scene.folder)) < MB / 4
    assert scene.find("r.1")
    assert not scene.find("x0@example.com")
    assert scene.find("x59@example.com")


def test_a_disk_that_cannot_be_written_costs_nothing_but_history(tmp_path):
    """Nothing is raised, and what comes later is written when it can be."""
    scene = Scene(tmp_path)
    scene.folder.write_text("in the way")
    scene.write(DELIVERY_FAILED, message_id="r.1", outcome="failed")
    scene.folder.unlink()
    scene.write(DELIVERY_FAILED, message_id="r.2", outcome="failed")
    assert not scene.find("r.1")
    assert scene.find("r.2")


def test_follows_what_is_added(scene):
    """A reader gets each event once, those of files too that begin later, and no half line."""
    scene.write(DELIVERY_FAILED, message_id="r.1", outcome="failed")
    follower = HistoryFollower(scene.folder)
    scene.write(DELIVERY_FAILED, message_id="r.2", outcome="failed")
    scene.write(MESSAGE_REFUSED, reason="new file")
    with list_history_files(scene.folder, ["mail"])[0].open("ab") as file:
        file.write(b'{"at":"2026')
    assert [found["event"] for found in follower.read()] == ["delivery.failed", "message.refused"]
    assert follower.read() == []


def test_only_the_time_of_a_message_is_read(scene):
    """In a long file, what is about it is found wherever it is, and the same text of another time is not."""
    for number in range(4000):
        scene.now += timedelta(seconds=1)
        id = "r.same" if number in (10, 2000, 3990) else f"r.{number:04}"
        scene.events.write(DELIVERY_FAILED, message_id=id, outcome="failed", reply_text="x" * 300)
        scene.history.write()
    for number, id in ((0, "r.0000"), (10, "r.same"), (1234, "r.1234"), (2000, "r.same"), (3999, "r.3999")):
        at = NOW + timedelta(seconds=number + 1)
        found = HistorySearch(scene.folder, time_range=(at, at)).find([id])
        assert at.isoformat()[:19] in [event["at"][:19] for event in found]
    assert len(scene.find("r.same")) == 3
    at = NOW + timedelta(seconds=3991)
    assert len(HistorySearch(scene.folder, time_range=(at, at)).find(["r.same"])) == 1
