"""A message's status does not depend on the order in which hosts' events arrive, or on their clocks."""

import itertools
from datetime import UTC, datetime, timedelta

import pytest

from mtaq.console.mail.index import MailIndex
from mtaq.console.mail.search import find_messages
from mtaq.storage.history.pending import fold_pending
from mtaq.telemetry.event_order import order_events
from mtaq.telemetry.message_trace import build_traces

START = datetime(2026, 5, 1, 12, tzinfo=UTC)
SHAPE = {"shape": {"properties": {}}}
CLOCKS = [(0, 0, 0), (20, 0, -20), (-20, 20, 0), (0, -20, 20)]

ACCEPTED = {"event": "message.accepted", "queue": "inbox", "peer_ip": "192.0.2.1"}
INJECTED = {"event": "message.injected", "queue": "outbox"}
PARKED = {"event": "delivery.parked", "reason": "throttle"}
PURGED = {"event": "message.purged", "queue": "outbox"}
RECOVERED = {"event": "delivery.duplicate", "outcome": "delivered", "attempt": 2}


def attempt(outcome, number):
    retry = {"next_attempt_at": (START + timedelta(minutes=5)).isoformat()} if outcome == "deferred" else {}
    return {"event": f"delivery.{outcome}", "outcome": outcome, "attempt": number, "state": "message", **retry}


def make_events(steps, clocks=(0, 0, 0), id="order.1"):
    """Return an event for each step, a second apart, on three hosts in turn."""
    return [
        {
            "at": (START + timedelta(seconds=position + clocks[position % 3])).isoformat(),
            "node": "abc"[position % 3],
            "message_id": id.removesuffix(".1") if step is ACCEPTED else id,
            "reverse_path": "ada@example.org",
            "forward_path": "ann@example.com",
        }
        | step
        for position, step in enumerate(steps)
    ]


@pytest.fixture(scope="module")
def index(tmp_path_factory):
    opened = MailIndex(tmp_path_factory.mktemp("index") / "console.db")
    yield opened
    opened.close()


def index_anew(index, batches, query=""):
    index.query("DELETE FROM messages")
    for batch in batches:
        index.add(batch)
    return find_messages(index, query, outcome="all", cursor=None, domains=None, now=START + timedelta(hours=3)).rows


HISTORIES = {
    "received": ([ACCEPTED, attempt("deferred", 1), attempt("delivered", 2)], "delivered", "delivered"),
    "held first": ([INJECTED, PARKED, attempt("failed", 1)], "failed", "failed"),
    "still held": ([INJECTED, PARKED], "held", "waiting"),
    "deferred twice": ([INJECTED, attempt("deferred", 1), attempt("deferred", 2)], "deferred", "deferred"),
    "purged": ([INJECTED, attempt("deferred", 1), PURGED], "purged", "purged"),
    "rewritten": ([ACCEPTED, attempt("delivered", 1) | {"forward_path": "bob@example.com"}], "delivered", "delivered"),
}


@pytest.mark.parametrize(("steps", "status", "outcome"), HISTORIES.values(), ids=HISTORIES)
def test_message_list_trace_and_cancel_agree_on_status_despite_clock_skew(index, steps, status, outcome):
    attempts = max(step.get("attempt", 0) for step in steps)
    for clocks in CLOCKS:
        events = make_events(steps, clocks)
        for batches in [[events], *itertools.permutations([event] for event in events)]:
            rows = index_anew(index, batches)
            assert [(row.status, row.attempts) for row in rows] == [(status, attempts)], batches
        by_time = sorted(events, key=lambda event: event["at"])
        [trace] = build_traces(by_time)
        assert trace.outcome == outcome
        assert [step.event for step in trace.steps] == [step["event"] for step in steps]
        pending = fold_pending(order_events(by_time), START, "inbox", "outbox")
        assert len(pending) == (status in ("held", "deferred"))


def test_result_missing_after_host_crash_is_taken_from_redelivery_event(index):
    events = make_events([ACCEPTED, attempt("deferred", 1), RECOVERED])
    for batches in itertools.permutations([event] for event in events):
        assert [row.status for row in index_anew(index, batches)] == ["delivered"]
    assert fold_pending(events, START, "inbox", "outbox") == []
    assert [trace.outcome for trace in build_traces(events)] == ["delivered"]
    still_deferred = make_events([ACCEPTED, attempt("deferred", 1), RECOVERED | {"outcome": "deferred"}])
    assert [trace.outcome for trace in build_traces(still_deferred)] == ["deferred"]
    assert [row.status for row in index_anew(index, [still_deferred])] == ["deferred"]


def test_all_results_are_kept_when_a_message_id_is_reused(index):
    repeated = attempt("failed", 1) | {"reason": "repeated"}
    for batches in itertools.permutations([event] for event in make_events([attempt("delivered", 1), repeated])):
        assert sorted(row.status for row in index_anew(index, batches)) == ["delivered", "duplicate"]


def test_reinjecting_a_delivered_message_id_creates_a_new_message(index):
    events = make_events([INJECTED, attempt("delivered", 1), INJECTED])
    assert [row.status for row in index_anew(index, [events])] == ["queued", "delivered"]
    assert len(fold_pending(order_events(events), START, "inbox", "outbox")) == 1


def test_message_without_id_gets_one_index_row_in_any_event_order(index):
    events = make_events([attempt("deferred", 1) | SHAPE, attempt("delivered", 2)], id="")
    for batches in itertools.permutations([event] for event in events):
        assert [row.status for row in index_anew(index, batches)] == ["delivered"]


def test_history_that_arrives_late_is_listed_and_searched_by_its_time(index):
    def received(id, minutes):
        return make_events([ACCEPTED], (60 * minutes, 0, 0), f"{id}.1")

    delivered = make_events([attempt("delivered", 1)], (60 * 175, 0, 0), "oldest.1")
    batches = [received("new", 170), delivered, received("old", 30), received("older", 20), received("oldest", 10)]
    assert [row.id for row in index_anew(index, batches)] == ["new.1", "old.1", "older.1", "oldest.1"]
    assert [row.id for row in index_anew(index, batches, "since:1h")] == ["new.1"]
    assert [row.id for row in index_anew(index, batches, "until:2h")] == ["old.1", "older.1", "oldest.1"]
