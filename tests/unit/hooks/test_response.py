"""Parsing a hook's response into a decision."""

from __future__ import annotations

from typing import Any

import pytest

from mtaq.hooks import Message
from mtaq.hooks.code import HookFailure, HookResponse
from mtaq.hooks.response import MAX_TEXT_LENGTH, parse_response, sanitize_reply_text
from mtaq.model.decision import Decision, accept, defer, drop, reject

SESSION: dict[str, Any] = {
    "client": {"ip": "192.0.2.1", "port": 4711, "helo": "client.example", "secure": False},
    "envelope": "a@example.org",
}
MESSAGE: dict[str, Any] = {
    "message-id": "relay1.06eaih8a000020g30g2gc1o814",
    "envelope": "a@example.org",
    "recipients": ["b@example.net", "c@example.net"],
    "received": "2026-03-01 12:00:00",
    "hostname": "relay.example.org",
    "connection": {"remote-ip": "192.0.2.1", "local-ip": "192.0.2.10"},
    "size": 21,
    "mime": "Subject: x\r\n\r\nhello\r\n",
}


def decide(value: Any, point: str = "sender", *, verdict: str = "accept") -> Decision:
    data = MESSAGE if point in ("message", "pipeline") else SESSION
    return parse_response(HookResponse(verdict, value), point, data)


@pytest.mark.parametrize(
    ("value", "verdict", "expected"),
    [
        (None, "accept", accept()),
        (True, "accept", accept()),
        ({}, "accept", accept()),
        ({"action": "accept"}, "accept", accept()),
        ({"action": "accept", "code": 250, "text": "fine"}, "accept", accept()),
        (accept(), "accept", accept()),
        (False, "accept", reject()),
        (None, "reject", reject()),
        ({"text": "go away"}, "reject", reject("go away")),
        ({"action": "reject", "code": 554, "status": "5.7.9"}, "accept", reject(code=554, status="5.7.9")),
        ({"code": 550}, "accept", reject()),
        ({"code": 450}, "accept", Decision("defer", 450, "4.7.1", defer().text)),
        ({"action": "reject", "code": 452, "status": "4.2.2"}, "accept", defer(code=452, status="4.2.2")),
        ({"action": "defer"}, "accept", defer()),
        ({"action": "defer", "text": "later"}, "reject", defer("later")),
        (reject("no", code=450), "accept", defer("no", code=450)),
        (reject("no"), "accept", reject("no")),
        ({"action": "reject", "text": None, "code": None}, "accept", reject()),
    ],
)
def test_documented_accept_reject_and_defer_responses_are_parsed(value, verdict, expected):
    assert decide(value, verdict=verdict) == expected


@pytest.mark.parametrize(
    ("value", "verdict"),
    [
        (1, "accept"),
        ("accept", "accept"),
        ([], "accept"),
        (0.5, "accept"),
        ({"acton": "reject"}, "accept"),
        ({"action": "accept", "reason": "x"}, "accept"),
        ({"action": "yes"}, "accept"),
        ({"action": ["accept"]}, "accept"),
        ({"action": "accept", "code": 550}, "accept"),
        ({"action": "accept"}, "reject"),
        (True, "reject"),
        ({"action": "accept"}, "drop"),
        ({"action": "reject", "code": 250}, "accept"),
        ({"action": "reject", "code": "550"}, "accept"),
        ({"action": "reject", "code": True}, "accept"),
        ({"action": "reject", "code": 550.0}, "accept"),
        ({"action": "reject", "code": 354}, "accept"),
        ({"action": "reject", "code": 600}, "accept"),
        ({"action": "reject", "code": 5500}, "accept"),
        ({"action": "reject", "code": 577}, "accept"),
        ({"action": "reject", "code": -550}, "accept"),
        ({"action": "defer", "code": 421}, "accept"),
        ({"action": "defer", "code": 550}, "accept"),
        ({"code": 300}, "accept"),
        ({"code": 200}, "accept"),
        ({"action": "reject", "status": "4.7.1"}, "accept"),
        ({"action": "reject", "status": "5.7"}, "accept"),
        ({"action": "reject", "status": "5.7.1\r\n250 ok"}, "accept"),
        ({"action": "reject", "status": "5.7.1\n"}, "accept"),
        ({"action": "reject", "status": "5.٧.1"}, "accept"),
        ({"action": "reject", "status": 571}, "accept"),
        ({"action": "reject", "text": 5}, "accept"),
        ({"action": "reject", "text": ["no"]}, "accept"),
        ({"action": "drop"}, "accept"),
        (None, "drop"),
        (drop(), "accept"),
        ({"message": {}}, "accept"),
        ({"changes": {}}, "accept"),
        (accept({"mime": "x"}), "accept"),
        (Decision("accept", 550), "accept"),
        (Decision("nonsense"), "accept"),
        (Decision("reject", 250, "2.0.0", "ok"), "accept"),
    ],
)
def test_ambiguous_response_is_a_hook_failure(value, verdict):
    with pytest.raises(HookFailure):
        decide(value, verdict=verdict)


@pytest.mark.parametrize("point", ["message", "pipeline"])
def test_message_can_be_dropped_by_exit_status_or_json(point):
    assert decide(None, point, verdict="drop") == drop()
    assert decide({"action": "drop"}, point) == drop()
    assert decide({"action": "drop"}, point, verdict="drop") == drop()


@pytest.mark.parametrize(
    "value",
    [
        {"action": "drop", "changes": {"tags": ["x"]}},
        {"action": "reject", "message": {**MESSAGE, "tags": ["x"]}},
        {"action": "defer", "changes": {}},
        {"message": MESSAGE, "changes": {"tags": ["x"]}},
        {"message": []},
        {"message": "x"},
        {"changes": []},
    ],
)
def test_contradictory_message_response_is_a_hook_failure(value):
    with pytest.raises(HookFailure):
        decide(value, "message")


def test_pipeline_step_can_defer_but_not_reject():
    with pytest.raises(HookFailure):
        decide(None, "pipeline", verdict="reject")
    with pytest.raises(HookFailure):
        decide({"action": "reject"}, "pipeline")
    assert decide({"action": "defer", "text": "later"}, "pipeline") == defer("later")


@pytest.mark.parametrize(
    "value",
    [
        {**MESSAGE, "hook": "message", "tags": ["x"]},
        {"message": {**MESSAGE, "tags": ["x"]}},
        {"action": "accept", "message": {**MESSAGE, "tags": ["x"]}},
        {"changes": {"tags": ["x"]}},
        accept({**MESSAGE, "tags": ["x"]}),
        Message({**MESSAGE, "tags": ["x"]}),
    ],
)
def test_all_ways_of_returning_a_changed_message_are_equivalent(value):
    assert decide(value, "message") == accept({**MESSAGE, "tags": ["x"]})


@pytest.mark.parametrize("value", [{**MESSAGE, "hook": "message"}, {"message": MESSAGE}, {"changes": {}}])
def test_unchanged_message_is_a_plain_accept(value):
    assert decide(value, "message") == accept()


def test_hook_that_echoes_its_input_accepts():
    assert decide({**SESSION, "hook": "sender"}) == accept()


def test_response_for_another_hook_point_is_a_hook_failure():
    with pytest.raises(HookFailure):
        decide({**SESSION, "hook": "recipient"})


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("no", "no"),
        ("no\r\n250 2.0.0 ok", "no 250 2.0.0 ok"),
        ("no\n", "no"),
        ("\r\n", ""),
        ("a\x00b\x1b[31mc\x7f", "a?b?[31mc?"),
        ("a\u2028b\u0085c\vd", "a b c d"),
        ("Empfänger gelöscht", "Empf?nger gel?scht"),
        ("tab\there", "tab here"),
        ("x" * 5000, "x" * MAX_TEXT_LENGTH),
        ("\ud800", "?"),
    ],
)
def test_reply_text_is_sanitized_to_one_ascii_line(text, line):
    """See RFC 5321 §4.5.3.1.5."""
    assert sanitize_reply_text(text) == line
    wire = decide({"action": "reject", "text": text}).reply.wire
    assert wire.count(b"\r\n") == 1
    assert wire.endswith(b"\r\n")
    assert wire.isascii()
    assert len(wire) <= 512


def test_vrfy_reply_text_is_optional() -> None:
    decision = parse_response(HookResponse("accept", {"code": 252}), "vrfy", {})
    assert (decision.action, decision.code, bool(decision.text)) == ("accept", 252, True)


@pytest.mark.parametrize("response", [{"code": "250"}, {"code": 354}, {"code": 250, "status": "2.0.0\r\n250 x"}])
def test_invalid_vrfy_reply_is_a_hook_failure(response: dict[str, object]) -> None:
    with pytest.raises(HookFailure):
        parse_response(HookResponse("accept", response), "vrfy", {})
