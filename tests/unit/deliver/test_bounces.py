"""Generating bounces (DSNs)."""

from __future__ import annotations

import random
from datetime import timedelta
from typing import Any

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.deliver.attempt_result import AttemptResult, PeerInfo, result_from_reply
from mtaq.deliver.bounces import DsnMessage, build_dsn, plan_dsn, select_dsn_type
from mtaq.deliver.classify import build_outcome
from mtaq.deliver.delays.schedule import Schedule
from mtaq.model.copies import identify_body
from mtaq.model.errors import BadMessage
from mtaq.model.message import OutboxMessage
from mtaq.model.outbox import decode_outbox
from mtaq.model.outcome import AttemptOutcome
from mtaq.model.reply import Reply
from mtaq.protocols.reports import parse_report
from mtaq.storage.journal.claimed import ClaimedMessage
from mtaq.storage.journal.codec import decode_outcome, encode_entry
from tests.support.delivery import NAMES, START, options, outbox_json

pytestmark = pytest.mark.compiled

SCHEDULE = Schedule("attempt", START, START + timedelta(minutes=1))


def outcome_of(message: dict[str, Any], attempt_result: AttemptResult, **changes: Any) -> AttemptOutcome:
    """Return the outcome of the last attempt, as read back from the journal."""
    decoded, selected = decode_outbox(orjson.dumps(message)), options(**changes)
    outcome = build_outcome(
        attempt_result, decoded, SCHEDULE, duration_ms=5, now=START, options=selected, rng=random.Random(1)
    )
    identity = identify_body("order-1", b"{}")
    claimed = ClaimedMessage(None, identity, identity.key, decoded, 0)
    dsn_type = select_dsn_type(outcome, attempt_result, decoded, selected, START)
    outcome.dsn = plan_dsn(
        dsn_type, outcome, attempt_result, claimed, SCHEDULE, options=selected, names=NAMES, now=START
    )
    assert outcome.dsn is not None
    return decode_outcome(orjson.loads(orjson.dumps(encode_entry(claimed, outcome))))


def dsn_of(message: OutboxMessage, outcome: AttemptOutcome) -> DsnMessage:
    return build_dsn(message, outcome.dsn, outcome.result)


def refusal(text: str = "no such user", code: int = 550, status: str | None = "5.1.1") -> AttemptResult:
    """Return the result of a remote server's rejection."""
    return result_from_reply("rcptto", Reply(code, status, (text,)), PeerInfo(host="mx.example.com"))


def message_with_dsn_queue(**properties: Any) -> dict[str, Any]:
    """Return a message whose bounce goes to a queue."""
    return outbox_json(queues={"dsn": "dsn"}, **properties)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**53), 2**53) | st.text(st.characters(exclude_categories=["Cs"])),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text("ab"), inner, max_size=3),
    max_leaves=5,
)


@pytest.mark.slow
@given(
    mime=st.text(st.characters(exclude_categories=["Cs"]), max_size=300),
    received=JSON,
    helo=JSON,
    results=JSON,
    text=st.text(st.characters(exclude_categories=["Cs"]), max_size=200),
    ret=st.sampled_from(["FULL", "HDRS", None]),
)
def test_bounce_can_be_built_for_arbitrary_message(
    mime: str, received: Any, helo: Any, results: Any, text: str, ret: str | None
) -> None:
    """Otherwise the message would be retried forever."""
    message = message_with_dsn_queue(
        mime=mime, received=received, connection={"helo": helo}, results=results, dsn={"ret": ret}
    )
    try:
        decoded = decode_outbox(orjson.dumps(message))
    except BadMessage:
        return
    expired = AttemptResult(state="process", result="timeout", code=554, status="5.4.7", description=text, final=True)
    for attempt_result in (refusal(text), expired):
        dsn_message = dsn_of(decoded, outcome_of(message, attempt_result))
        content = orjson.loads(dsn_message.body)
        report = parse_report(content.get("mime", "").encode(), envelope="")
        assert "mime-base64" in content or (report is not None and report.to_json()["type"] == "dsn")


def test_same_journal_entry_yields_identical_bounce() -> None:
    message = message_with_dsn_queue(dsn={"envid": "q-1"})
    entry = outcome_of(message, refusal(), dsn_from="a@example.com")
    decoded = decode_outbox(orjson.dumps(message))
    assert dsn_of(decoded, entry) == dsn_of(decoded, entry)
    assert entry.dsn["message-id"] == orjson.loads(dsn_of(decoded, entry).body)["message-id"]


def test_large_message_is_returned_as_headers_only() -> None:
    message = message_with_dsn_queue(mime="Subject: big\r\n\r\n" + "x\r\n" * 2**20, dsn={"ret": "FULL"})
    dsn_message = dsn_of(decode_outbox(orjson.dumps(message)), outcome_of(message, refusal()))
    assert len(dsn_message.body) < 10_000


@pytest.mark.parametrize(
    ("attempt_result", "status"),
    [
        (refusal(), "5.1.1"),
        (refusal("busy", 450, "4.2.1"), "5.4.7"),
        (refusal("no", 550, None), "5.0.0"),
        (AttemptResult(state="connect", result="timeout", status="4.4.1", description=""), "5.4.7"),
        (AttemptResult(state="bind", result="error", status="5.3.5", description="", final=True), "5.3.5"),
    ],
)
def test_bounce_status_is_always_permanent(attempt_result: AttemptResult, status: str) -> None:
    """A transient failure that is given up becomes "delivery time expired" (RFC 3463 §3.5)."""
    assert outcome_of(message_with_dsn_queue(), attempt_result).dsn["status"] == status


def test_bounce_omits_the_reason_for_a_suppression() -> None:
    result = AttemptResult(state="suppression", result="error", code=550, description="owes us money", final=True)
    message = message_with_dsn_queue()
    assert b"money" not in dsn_of(decode_outbox(orjson.dumps(message)), outcome_of(message, result)).body


def test_long_diagnostic_is_truncated_in_journal_entry() -> None:
    before = [{"description": "x" * 10_000_0}]
    expired = AttemptResult(state="process", result="timeout", code=554, status="5.4.7", description="late", final=True)
    for message, attempt_result in [
        (message_with_dsn_queue(), refusal("y" * 100_000)),
        (message_with_dsn_queue(results=before), expired),
    ]:
        assert len(orjson.dumps(outcome_of(message, attempt_result).dsn)) < 4000


def test_requiretls_bounce_returns_headers_only_and_requires_tls():
    """See RFC 8689 §5."""
    message = message_with_dsn_queue(requiretls=True, dsn={"ret": "FULL"}, mime="Subject: hi\r\n\r\nsecret\r\n")
    dsn_message = orjson.loads(dsn_of(decode_outbox(orjson.dumps(message)), outcome_of(message, refusal())).body)
    assert dsn_message["requiretls"] is True
    assert "Subject: hi" in dsn_message["mime"]
    assert "secret" not in dsn_message["mime"]
