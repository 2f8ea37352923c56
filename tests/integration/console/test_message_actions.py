"""Inspecting and acting on queued messages through the console API, on both brokers."""

from __future__ import annotations

import json
import subprocess
import sys
import urllib.error
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.console import SCRIPT, ConsoleStack, console_stack
from tests.support.instance import wait_until


@pytest.fixture(scope="module", params=["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def relay(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConsoleStack]:
    """One running relay for the module."""
    address = "" if request.param == "embedded" else request.getfixturevalue("rabbitmq").address
    with console_stack(tmp_path_factory.mktemp("console"), address=address) as running:
        yield running


def test_api_shows_deferred_message_with_last_reply_without_removing_it(relay: ConsoleStack) -> None:
    relay.send("info@school.example", subject="Timetable", text=f"Monday {SCRIPT}\n" + "long " * 5000)
    path = f"queues/{relay.queues['outbox']}/messages?delayed=true"
    response = wait_until(lambda: (found := relay.api_get(path))["messages"] and found, "the message to wait")
    [message] = response["messages"]
    assert message["subject"] == "Timetable"
    assert message["text"].startswith(f"Monday {SCRIPT}")
    assert message["is_cut"]
    assert message["facts"]["to"] == "info@school.example"
    assert "452" in message["facts"]["last"]
    assert message["properties"]["mime"].endswith("characters)")
    assert len(relay.api_get(path)["messages"]) == 1


def test_view_only_token_cannot_read_message_content(relay: ConsoleStack) -> None:
    """Message bodies can contain secrets such as password reset links."""
    relay.send("result@example.com", subject="Your new password")
    path = f"queues/{relay.queues['results']}/messages"
    wait_until(lambda: relay.api_get(path)["messages"], "the result")
    token = relay.api_post("tokens", name="watcher", scopes="view")["token"]
    wait_until(lambda: relay.accepts_token(token), "the token to be known")
    [message] = relay.api_get(path, token)["messages"]
    assert message["facts"]["to"] == "result@example.com"
    assert (message["text"], message["properties"]) == (None, None)


def test_api_returns_404_for_queue_that_is_not_configured(relay: ConsoleStack) -> None:
    with pytest.raises(urllib.error.HTTPError) as rejected:
        relay.api_get("queues/somebody-elses/messages")
    assert rejected.value.code == 404


def wait_for_row(relay: ConsoleStack, recipient: str, outcome: str) -> Any:
    """Wait for the message to *recipient* to reach *outcome*, and return its row."""
    path = f"messages?query=to:{recipient}&outcome={outcome}"
    [row] = wait_until(lambda: relay.api_get(path)["rows"], f"{recipient} {outcome}")
    return row


def post_rejected(relay: ConsoleStack, path: str, **values: Any) -> tuple[int, str]:
    """Make a request that must fail, and return the status and the reason."""
    with pytest.raises(urllib.error.HTTPError) as rejected:
        relay.api_post(path, **values)
    return rejected.value.code, json.load(rejected.value)["detail"]


def test_api_previews_and_resends_message_whose_content_was_kept(relay: ConsoleStack) -> None:
    relay.send("twice@example.com", subject="Minutes", fields={"x-mq-keepmime": "true"})
    row = wait_for_row(relay, "twice@example.com", "delivered")
    preview = relay.api_post("messages/again?dry_run=true", ids=[row["id"]])
    assert all(word in preview["sentences"][0]["text"] for word in ("Minutes", "twice@example.com"))
    assert preview["command"] == f"mtaq resend {row['id']}"
    assert relay.arrivals("twice@example.com") == 1
    command = [sys.executable, "-m", "mtaq", "resend", row["id"], "--dry-run", "--config", relay.relay.configuration]
    assert b"would be sent again" in subprocess.run(command, check=True, capture_output=True).stdout
    [new_id] = relay.api_post("messages/again", key="once", ids=[row["id"]])["ids"]
    assert relay.api_post("messages/again", key="once", ids=[row["id"]])["ids"] == [new_id]
    assert relay.api_get("changes")["rows"][0]["what"] == preview["command"]
    wait_until(lambda: relay.arrivals("twice@example.com") == 2, "the second copy")
    wait_until(
        lambda: relay.api_get(f"messages?query=id:{new_id}&outcome=delivered")["rows"], "the resent message's trace"
    )


def test_api_idempotency_key_deduplicates_per_recipient(relay: ConsoleStack) -> None:
    mail = {"envelope": "ada@example.org", "mime": "Subject: news\r\n\r\nnews\r\n"}
    first, repeated, other = (
        relay.api_post("inject", key="news", recipient=f"{name}@example.com", **mail)["ids"]
        for name in ("ann", "ann", "bo")
    )
    assert first == repeated != other
    wait_until(lambda: relay.arrived("ann@example.com") and relay.arrived("bo@example.com"), "both messages")
    assert relay.arrivals("ann@example.com") == 1


def test_console_does_not_present_dropped_duplicate_as_delivery_failure(relay: ConsoleStack) -> None:
    mail = {"envelope": "billing@shop.example", "recipient": "rita@example.com", "idempotency-key": "invoice 9"}
    for _ in range(2):
        relay.api_post("inject", **mail, mime="Subject: Invoice 9\r\n\r\nHello\r\n")
    (second,) = wait_until(
        lambda: relay.api_get("messages?query=to:rita@example.com&outcome=failed")["rows"], "the second"
    )
    assert second["tone"] == "plain"
    assert "could not be delivered" not in second["for_whoever_asks"]


def test_api_explains_why_message_cannot_be_resent(relay: ConsoleStack) -> None:
    """The cases are discarded content, a message that is still queued, and an unknown ID."""
    relay.send("once@example.com")
    row = wait_for_row(relay, "once@example.com", "delivered")
    code, reason = post_rejected(relay, "messages/again", ids=[row["id"]])
    assert (code, "keepmime" in reason) == (409, True)
    relay.send("info@school.example", fields={"x-mq-keepmime": "true"})
    row = wait_until(
        lambda: relay.api_get("messages?query=to:info@school.example&outcome=waiting")["rows"], "the wait"
    )[0]
    code, reason = post_rejected(relay, "messages/again", ids=[row["id"]])
    assert (code, "still queued" in reason) == (409, True)
    assert post_rejected(relay, "messages/again", ids=["nobody-knows.1"])[0] == 404


def test_api_suppresses_recipients_of_messages_matching_query(relay: ConsoleStack) -> None:
    relay.send("old@clinic.example", subject="Appointment")
    wait_for_row(relay, "old@clinic.example", "failed")
    selection = {"query": "to:old@clinic.example", "outcome": "failed", "reason": "moved away"}
    assert "old@clinic.example" in relay.api_post("messages/suppress?dry_run=true", **selection)["sentences"][0]["text"]
    assert relay.api_post("messages/suppress", **selection)["command"].endswith("--reason 'moved away'")

    def is_suppressed() -> bool:
        relay.send("old@clinic.example")
        return any(
            row["status"] == "suppressed" for row in relay.api_get("messages?query=to:old@clinic.example")["rows"]
        )

    wait_until(is_suppressed, "the suppression to take effect")
