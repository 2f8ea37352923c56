"""Notices: whatever a message holds, one can be made of it, and it says the same every time."""

from __future__ import annotations

import random
from datetime import timedelta
from typing import Any

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.deliver.attempt_result import AttemptResult, PeerInfo, result_from_reply
from mtaq.deliver.bounces import DsnPlanner, build_dsn
from mtaq.deliver.classify import build_outcome
from mtaq.deliver.delays.schedule import Schedule
from mtaq.model.errors import BadMessage
from mtaq.model.outbox import decode_outbox
from mtaq.model.outcome import Outcome
from mtaq.model.reply import Reply
from mtaq.reports import parse_report
from tests.support.delivery import NAMES, START, options, outbox_json

SCHEDULE = Schedule("attempt", START, START + timedelta(minutes=1))
KEY = b"k" * 32


def outcome_of(message: dict[str, Any], ending: AttemptResult, **changes: Any) -> Outcome:
    """Return what *ending*, that of the last attempt, means, as it comes out of the journal."""
    understood, chosen = decode_outbox(orjson.dumps(message)), options(**changes)
    outcome = build_outcome(
        ending, understood, SCHEDULE, duration_ms=5, now=START, options=chosen, rng=random.Random(1)
    )
    notice = DsnPlanner(chosen, NAMES).plan(outcome, ending, understood, SCHEDULE, KEY, START)
    assert notice is not None
    read: Outcome = orjson.loads(orjson.dumps({**outcome, "notice": notice}))
    return read


def refusal(text: str = "no such user", code: int = 550, status: str | None = "5.1.1") -> AttemptResult:
    """Return what a peer made."""
    return result_from_reply("rcptto", Reply(code, status, (text,)), PeerInfo(host="mx.example.com"))


def asked(**properties: Any) -> dict[str, Any]:
    """Return a message whose notice goes to a queue."""
    return outbox_json(queues={"dsn": "dsn"}, **properties)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**53), 2**53) | st.text(st.characters(exclude_categories=["Cs"])),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text("ab"), inner, max_size=3),
    max_leaves=5,
)


@given(
    mime=st.text(st.characters(exclude_categories=["Cs"]), max_size=300),
    received=JSON,
    helo=JSON,
    results=JSON,
    text=st.text(st.characters(exclude_categories=["Cs"]), max_size=200),
    ret=st.sampled_from(["FULL", "HDRS", None]),
)
def test_whatever_a_message_holds(
    mime: str, received: Any, helo: Any, results: Any, text: str, ret: str | None
) -> None:
    """Nobody's words break a notice, for then it would be tried again for ever."""
    message = asked(mime=mime, received=received, connection={"helo": helo}, results=results, dsn={"ret": ret})
    try:
        understood = decode_outbox(orjson.dumps(message))
    except BadMessage:
        return
    expired = AttemptResult(state="process", result="timeout", code=554, status="5.4.7", description=text, final=True)
    for ending in (refusal(text), expired):
        made = build_dsn(understood, outcome_of(message, ending))
        content = orjson.loads(made.body)
        report = parse_report(content.get("mime", "").encode(), envelope="")
        assert "mime-base64" in content or (report is not None and report.to_json()["type"] == "dsn")


def test_the_same_entry_makes_the_same_notice() -> None:
    """Whatever the configuration says by then."""
    message = asked(dsn={"envid": "q-1"})
    entry = outcome_of(message, refusal(), dsn_from="a@example.com")
    understood = decode_outbox(orjson.dumps(message))
    assert build_dsn(understood, entry) == build_dsn(understood, entry)
    assert entry["notice"]["message-id"] == orjson.loads(build_dsn(understood, entry).body)["message-id"]


def test_a_large_message_comes_back_as_its_header_section() -> None:
    """However much RET asks for; a notice stays small."""
    message = asked(mime="Subject: big\r\n\r\n" + "x\r\n" * 2**20, dsn={"ret": "FULL"})
    made = build_dsn(decode_outbox(orjson.dumps(message)), outcome_of(message, refusal()))
    assert len(made.body) < 10_000


@pytest.mark.parametrize(
    ("ending", "status"),
    [
        (refusal(), "5.1.1"),
        (refusal("busy", 450, "4.2.1"), "5.4.7"),
        (refusal("no", 550, None), "5.0.0"),
        (AttemptResult(state="connect", result="timeout", status="4.4.1", description=""), "5.4.7"),
        (AttemptResult(state="bind", result="error", status="5.3.5", description="", final=True), "5.3.5"),
    ],
)
def test_the_status_is_of_the_class_that_is_told(ending: AttemptResult, status: str) -> None:
    """What was transient until it was given up is "delivery time expired" (RFC 3463 §3.5)."""
    assert outcome_of(asked(), ending)["notice"]["status"] == status


def test_a_bounce_omits_the_reason_for_a_suppression() -> None:
    result = AttemptResult(state="suppression", result="error", code=550, description="owes us money", final=True)
    message = asked()
    assert b"money" not in build_dsn(decode_outbox(orjson.dumps(message)), outcome_of(message, result)).body


def test_a_long_text_is_told_shorter() -> None:
    """The journal's entry is no place for it."""
    before = [{"description": "x" * 10_000_0}]
    expired = AttemptResult(state="process", result="timeout", code=554, status="5.4.7", description="late", final=True)
    for message, ending in [(asked(), refusal("y" * 100_000)), (asked(results=before), expired)]:
        assert len(orjson.dumps(outcome_of(message, ending)["notice"])) < 4000


def test_mail_with_requiretls_is_returned_without_its_content():
    """RFC 8689 §5: headers only, whatever was asked, and by the same way."""
    message = asked(requiretls=True, dsn={"ret": "FULL"}, mime="Subject: hi\r\n\r\nsecret\r\n")
    made = orjson.loads(build_dsn(decode_outbox(orjson.dumps(message)), outcome_of(message, refusal())).body)
    assert made["requiretls"] is True
    assert "Subject: hi" in made["mime"]
    assert "secret" not in made["mime"]
