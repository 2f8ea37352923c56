"""Building message traces from events."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from mtaq.model.amqp_headers import IMPORT_HEADER
from mtaq.storage.history.writer import EventDetail, build_entry
from mtaq.telemetry.message_trace import build_traces
from mtaq.telemetry.status_text import format_ordinal

pytestmark = pytest.mark.compiled

ID = "relay1.06eaih8a000020g30g2gc1o814"
TRACE = "00-517201bc570199d268ecb49624099701-7353bf584d225500-00"
SHAPE = {"properties": {"envelope": "billing@shop.example"}, "size_bytes": 900, "fields": ["subject"]}
ACCEPTED = {
    "at": "2026-12-15T13:58:03.100000Z", "event": "message.accepted", "message_id": ID, "helo": "app7.shop.example",
    "peer_ip": "198.51.100.7", "user": "shop", "reverse_path": "billing@shop.example",
    "forward_path": "ann@example.com",
    "spf": "pass", "dkim": "pass", "dmarc": "none", "queue": "inbox", "subject": "Your invoice", "traceparent": TRACE,
    "shape": SHAPE,
}  # fmt: skip
DEFERRED = {
    "at": "2026-12-15T13:58:04.700000Z", "event": "delivery.deferred", "message_id": f"{ID}.1", "attempt": 1,
    "reverse_path": "billing@shop.example", "forward_path": "ann@example.com", "site": "example.com",
    "mx_host": "mx1.example.com", "remote_ip": "203.0.113.25", "egress_source": "192.0.2.10", "outcome": "deferred",
    "state": "rcptto", "reply_code": 450, "enhanced_code": "4.2.0", "reply_text": "Greylisted", "traceparent": TRACE,
    "next_attempt_at": "2026-12-15T14:02:13Z", "duration_ms": 100, "script": "1797343083500-1797343083509",
    "shape": SHAPE | {"properties": {"envelope": "billing@shop.example", "pool": "fast"}, "fields": ["subject", "x-a"]},
    "dialogue": [[0, "<", "450 4.2.0 Greylisted"]],
}  # fmt: skip
DELIVERED = DEFERRED | {
    "at": "2026-12-15T14:02:14.500000Z", "event": "delivery.delivered", "attempt": 2, "outcome": "delivered",
    "state": "message", "reply_code": 250, "enhanced_code": "2.0.0", "reply_text": "Ok: queued as 4dKq2T1yYz",
    "next_attempt_at": None,
}  # fmt: skip
for name in ("shape", "dialogue", "script"):
    del DELIVERED[name]
TRANSCRIPT = {"at": DELIVERED["at"], "message_id": f"{ID}.1", "attempt": 2, "pieces": [[7.5, "<", "250 Ok\r\n"]]}


def test_trace_lists_receipt_script_and_attempts_in_order():
    (trace,) = build_traces([DELIVERED, TRANSCRIPT, ACCEPTED, DEFERRED])
    assert trace.headline == "Delivered on the second attempt, 4 min 11 s after it was received."
    assert [step.title for step in trace.steps] == [
        "Received", "Processed by your script", "Attempt 1: deferred", "Attempt 2: delivered",
    ]  # fmt: skip
    came_in, script, first, second = trace.steps
    assert came_in.text == (
        "From app7.shop.example, 198.51.100.7, authenticated as shop. SPF and DKIM: pass. DMARC: none. Queued in inbox."
    )
    assert script.text == "Took 9 ms. It set pool to fast and added x-a."
    assert "mx1.example.com [203.0.113.25] from 192.0.2.10, after RCPT: 450 4.2.0 Greylisted" in first.text
    assert (first.dialogue, second.dialogue) == (DEFERRED["dialogue"], [(0, "<", "250 Ok")])
    assert "“Your invoice” to ann@example.com was accepted by mx1.example.com on" in trace.answer
    assert "on 15 December at 14:02:14 UTC. The server's reference is 4dKq2T1yYz." in trace.answer


@pytest.mark.parametrize(
    ("events", "outcome", "answer"),
    [
        ([ACCEPTED], "waiting", "is being processed"),
        ([ACCEPTED, DEFERRED], "deferred", "is delayed and will be retried on 15 December at 14:02:13 UTC"),
        (
            [{**DELIVERED, "outcome": "failed", "event": "delivery.failed", "enhanced_code": "5.2.2"}],
            "failed",
            "the mailbox is full",
        ),
        (
            [{**DELIVERED, "outcome": "failed", "event": "delivery.failed", "enhanced_code": "5.7.1", "mx_host": None}],
            "failed",
            "our mail policy blocked it",
        ),
        (
            [ACCEPTED, {**DEFERRED, "event": "delivery.parked", "outcome": None, "reason": "pause"}],
            "waiting",
            "on hold",
        ),
        (
            [ACCEPTED, {"at": DEFERRED["at"], "event": "outbox.dead", "message_id": f"{ID}.1", "queue": "dead",
                        "forward_path": "ann@example.com", "reason": "ips: an array is expected"}],
            "waiting",
            "because of a problem on our side",
        ),
        ([{**ACCEPTED, "event": "message.dropped", "hook": "drop.py"}], "dropped", "discarded by our mail policy"),
        (
            [{"at": ACCEPTED["at"], "event": "message.refused", "forward_path": "ann@example.com", "reply_code": 550,
              "reason": "no such user"}],
            "refused",
            "A message to ann@example.com was rejected by our server",
        ),
    ],
)  # fmt: skip
def test_each_outcome_has_its_own_summary(events, outcome, answer):
    (trace,) = build_traces(events)
    assert trace.outcome == outcome
    assert answer in trace.answer


def test_summary_hides_the_proxy_address():
    failure = {"state": "bind", "reply_code": None, "enhanced_code": "4.3.5", "reply_text": "proxy 10.0.0.7 is down"}
    (trace,) = build_traces([DEFERRED | failure])
    assert "10.0.0.7" in trace.steps[-1].text
    assert "10.0.0.7" not in trace.answer


def test_trace_attributes_changes_in_reimported_mail_to_edited_export_not_script():
    entry, _ = build_entry(DEFERRED | {"forward_path": "bob@example.com"}, EventDetail({IMPORT_HEADER.name: "1f"}))
    (trace,) = build_traces([ACCEPTED, entry])
    assert "script" not in trace.steps[1].title
    assert "an edit of the export set recipient to bob@example.com" in trace.steps[1].text


def test_injected_mail_is_not_traced_as_created_by_script():
    envelope = {"message_id": f"{ID}.1", "forward_path": "ann@example.com"}
    injected = envelope | {"at": ACCEPTED["at"], "event": "message.injected", "queue": "inbox"}
    (trace,) = build_traces([injected, DEFERRED | {"copy_id": "copy"}])
    assert [step.title for step in trace.steps[:2]] == ["Injected", "Processed by your script"]


def test_dead_lettered_message_is_not_traced_as_consumed():
    envelope = {"at": DEFERRED["at"], "message_id": f"{ID}.1", "forward_path": "ann@example.com"}
    (trace,) = build_traces([ACCEPTED, envelope | {"event": "outbox.dead"}, envelope | {"event": "message.consumed"}])
    assert [step.title for step in trace.steps] == ["Received", "Dead"]


@pytest.mark.parametrize(
    "inbox_event", [{"event": "message.consumed"}, {"event": "message.cancelled", "copy_id": f"{ID}.1"}]
)
def test_traces_of_script_copies_keep_their_envelope_when_inbox_event_is_recorded_late(inbox_event):
    envelopes = {"copy.a": ("list@shop.example", "bob@example.com"), "copy.b": ("", "eve@example.com")}
    copies = [
        DELIVERED | {"copy_id": copy_id, "reverse_path": sender, "forward_path": recipient}
        for copy_id, (sender, recipient) in envelopes.items()
    ]
    original = {name: DELIVERED[name] for name in ("message_id", "reverse_path", "forward_path")}
    traces = build_traces([ACCEPTED, *copies, original | inbox_event | {"at": "2026-12-15T14:02:15Z"}])
    assert {trace.copy_id: (trace.sender, trace.recipient) for trace in traces} == envelopes


def test_redirected_copy_names_only_its_own_original_recipient():
    accepted = ACCEPTED | {"forward_path": "ann@example.com bob@example.com"}
    copy = DEFERRED | {"message_id": f"{ID}.2", "forward_path": "archive@example.com"}
    changes = [change for trace in build_traces([accepted, copy]) for step in trace.steps for change in step.changed]
    assert [change.before for change in changes if change.name == "recipient"] == ["bob@example.com"]


def test_long_subject_is_truncated_in_summary():
    (trace,) = build_traces([ACCEPTED | {"subject": "Your invoice " * 70}, DELIVERED])
    assert trace.answer.startswith("“Your invoice Your")
    assert len(trace.answer) < 400
    assert len(trace.subject) > 800


def test_each_recipient_gets_its_own_trace():
    accepted = {**ACCEPTED, "forward_path": "ann@example.com bob@example.com"}
    found = {trace.recipient: (trace.message_id, trace.outcome) for trace in build_traces([accepted, DELIVERED])}
    assert found == {"ann@example.com": (f"{ID}.1", "delivered"), "bob@example.com": (f"{ID}.2", "waiting")}


def test_trace_follows_message_id_changed_by_script():
    (trace,) = build_traces([ACCEPTED, {**DELIVERED, "message_id": "mine"}])
    assert trace.message_id == "mine"
    assert trace.steps[0].title == "Received"


def test_message_without_id_has_a_trace():
    (trace,) = build_traces([{**DELIVERED, "message_id": ""}])
    assert (trace.outcome, trace.recipient) == ("delivered", "ann@example.com")


VALUES = st.none() | st.text(max_size=20) | st.integers(0, 999) | st.sampled_from([ID, "delivered", ACCEPTED["at"]])
NAMES = sorted({*ACCEPTED, *DELIVERED, "reason"} - {"shape", "dialogue", "duration_ms"})


@given(st.lists(st.dictionaries(st.sampled_from(NAMES), VALUES) | st.sampled_from([ACCEPTED, DEFERRED]), max_size=5))
@example([DELIVERED | {"attempt": "some"}])
def test_malformed_events_do_not_raise(events):
    build_traces(events)


def test_ordinal_suffixes_are_correct() -> None:
    ordinals = " ".join(map(format_ordinal, (2, 4, 11, 13, 21, 22, 23, 112)))
    assert ordinals == "second 4th 11th 13th 21st 22nd 23rd 112th"


@pytest.mark.parametrize(
    "recipients", [["ann@example.com"], ["bob@example.com"], ["ann@example.com", "cy@example.com"]]
)
def test_mail_injected_into_inbox_has_one_trace_per_copy_made_by_script(recipients):
    injected = {
        "at": ACCEPTED["at"], "event": "message.injected", "message_id": f"{ID}.1", "forward_path": "ann@example.com",
        "queue": "inbox",
    }  # fmt: skip
    assert [trace.recipient for trace in build_traces([injected])] == ["ann@example.com"]
    copies = [DELIVERED | {"forward_path": address, "copy_id": f"copy for {address}"} for address in recipients]
    assert [(trace.recipient, trace.outcome, trace.steps[0].title) for trace in build_traces([injected, *copies])] == [
        (address, "delivered", "Injected") for address in recipients
    ]
