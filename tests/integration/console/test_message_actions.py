"""What people read and do with queues and messages in the console, on real mail and with both kinds of queues."""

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

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module", params=["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def relay(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConsoleStack]:
    """A whole instance for all tests here."""
    address = "" if request.param == "embedded" else request.getfixturevalue("rabbitmq").address
    with console_stack(tmp_path_factory.mktemp("console"), address=address) as running:
        yield running


def test_a_waiting_message_is_read_where_it_is(relay: ConsoleStack) -> None:
    """With its subject, its text and why it waits; and it waits on."""
    relay.send("info@school.example", subject="Timetable", text=f"Monday {SCRIPT}\n" + "long " * 5000)
    path = f"queues/{relay.queues['outbox']}/messages?delayed=true"
    answer = wait_until(lambda: (found := relay.api_get(path))["messages"] and found, "the message to wait")
    [message] = answer["messages"]
    assert message["subject"] == "Timetable"
    assert message["text"].startswith(f"Monday {SCRIPT}")
    assert message["is_cut"]
    assert message["facts"]["to"] == "info@school.example"
    assert "452" in message["facts"]["last"]
    assert message["properties"]["mime"].endswith("characters)")
    assert len(relay.api_get(path)["messages"]) == 1


def test_who_may_only_look_gets_no_text_of_mail(relay: ConsoleStack) -> None:
    """A program that watches queues has no use for links to new passwords."""
    relay.send("result@example.com", subject="Your new password")
    path = f"queues/{relay.queues['results']}/messages"
    wait_until(lambda: relay.api_get(path)["messages"], "the result")
    token = relay.api_post("tokens", name="watcher", scopes="view")["token"]
    wait_until(lambda: relay.accepts_token(token), "the token to be known")
    [message] = relay.api_get(path, token)["messages"]
    assert message["facts"]["to"] == "result@example.com"
    assert (message["text"], message["properties"]) == (None, None)


def test_only_queues_of_the_settings_are_read(relay: ConsoleStack) -> None:
    """Whatever else the broker has is nobody's business here."""
    with pytest.raises(urllib.error.HTTPError) as refused:
        relay.api_get("queues/somebody-elses/messages")
    assert refused.value.code == 404


def row_of(relay: ConsoleStack, recipient: str, outcome: str) -> Any:
    """Return what is known of the message to *recipient* when it has ended so."""
    path = f"messages?query=to:{recipient}&outcome={outcome}"
    [row] = wait_until(lambda: relay.api_get(path)["rows"], f"{recipient} {outcome}")
    return row


def refusal(relay: ConsoleStack, path: str, **values: Any) -> tuple[int, str]:
    """Return status and reason of what the API refuses."""
    with pytest.raises(urllib.error.HTTPError) as refused:
        relay.api_post(path, **values)
    return refused.value.code, json.load(refused.value)["detail"]


def test_a_message_whose_content_was_kept_is_sent_again(relay: ConsoleStack) -> None:
    """First the effect, then the mail host has it twice, under an id that can be followed."""
    relay.send("twice@example.com", subject="Minutes", fields={"x-mq-keepmime": "true"})
    row = row_of(relay, "twice@example.com", "delivered")
    effect = relay.api_post("messages/again?dry_run=true", ids=[row["id"]])
    assert all(word in effect["sentences"][0]["text"] for word in ("Minutes", "twice@example.com"))
    assert effect["command"] == f"mtaq resend {row['id']}"
    assert relay.arrivals("twice@example.com") == 1
    command = [sys.executable, "-m", "mtaq", "resend", row["id"], "--dry-run", "--config", relay.relay.configuration]
    assert b"would be sent again" in subprocess.run(command, check=True, capture_output=True).stdout
    [new] = relay.api_post("messages/again", key="once", ids=[row["id"]])["ids"]
    assert relay.api_post("messages/again", key="once", ids=[row["id"]])["ids"] == [new]
    assert relay.api_get("changes")["rows"][0]["what"] == effect["command"]
    wait_until(lambda: relay.arrivals("twice@example.com") == 2, "the second copy")
    wait_until(lambda: relay.api_get(f"messages?query=id:{new}&outcome=delivered")["rows"], "its story")


def test_a_key_means_one_message_for_each_recipient(relay: ConsoleStack) -> None:
    """The same request gets the same answer, and another recipient gets the message as well."""
    mail = {"envelope": "ada@example.org", "mime": "Subject: news\r\n\r\nnews\r\n"}
    first, again, other = (
        relay.api_post("inject", key="news", recipient=f"{name}@example.com", **mail)["ids"]
        for name in ("ann", "ann", "bo")
    )
    assert first == again != other
    wait_until(lambda: relay.arrived("ann@example.com") and relay.arrived("bo@example.com"), "both messages")
    assert relay.arrivals("ann@example.com") == 1


def test_a_message_that_came_twice_is_not_told_as_a_failure(relay: ConsoleStack) -> None:
    """A program was not sure and handed it in again: whoever asks has got the mail."""
    mail = {"envelope": "billing@shop.example", "recipient": "rita@example.com", "idempotency-key": "invoice 9"}
    for _ in range(2):
        relay.api_post("inject", **mail, mime="Subject: Invoice 9\r\n\r\nHello\r\n")
    (second,) = wait_until(
        lambda: relay.api_get("messages?query=to:rita@example.com&outcome=failed")["rows"], "the second"
    )
    assert second["tone"] == "plain"
    assert "could not be delivered" not in second["for_whoever_asks"]


def test_what_cannot_be_sent_again_says_why(relay: ConsoleStack) -> None:
    """The content is gone, or it is on its way, or nobody knows it."""
    relay.send("once@example.com")
    row = row_of(relay, "once@example.com", "delivered")
    code, why = refusal(relay, "messages/again", ids=[row["id"]])
    assert (code, "keepmime" in why) == (409, True)
    relay.send("info@school.example", fields={"x-mq-keepmime": "true"})
    row = wait_until(
        lambda: relay.api_get("messages?query=to:info@school.example&outcome=waiting")["rows"], "the wait"
    )[0]
    code, why = refusal(relay, "messages/again", ids=[row["id"]])
    assert (code, "still queued" in why) == (409, True)
    assert refusal(relay, "messages/again", ids=["nobody-knows.1"])[0] == 404


def test_recipients_of_what_was_found_get_nothing_more(relay: ConsoleStack) -> None:
    """All that failed at once, by the query that found them."""
    relay.send("old@clinic.example", subject="Appointment")
    row_of(relay, "old@clinic.example", "failed")
    chosen = {"query": "to:old@clinic.example", "outcome": "failed", "reason": "moved away"}
    assert "old@clinic.example" in relay.api_post("messages/suppress?dry_run=true", **chosen)["sentences"][0]["text"]
    assert relay.api_post("messages/suppress", **chosen)["command"].endswith("--reason 'moved away'")

    def is_held() -> bool:
        relay.send("old@clinic.example")
        return any(
            row["status"] == "suppressed" for row in relay.api_get("messages?query=to:old@clinic.example")["rows"]
        )

    wait_until(is_held, "the entry to hold")
