"""Mail for local addresses and the queue of rejected mail, in a running relay, on both brokers."""

from __future__ import annotations

import json
import re
import smtplib
import time
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from jsonschema import Draft202012Validator

from tests.support.inbound_relay import PASSWORD, USER, InboundRelay, messages
from tests.support.instance import ROOT, wait_until
from tests.support.queues import unique_name
from tests.support.rabbitmq import RabbitNode
from tests.support.raw_smtp import RawSmtpClient
from tests.support.waiting import MAX_WAIT_S

INBOX_SCHEMA = Draft202012Validator(json.loads((ROOT / "docs" / "schema" / "inbox.json").read_text(encoding="utf-8")))

ANN, LIST, ELSEWHERE = "ann@local.example", "dev@lists.example", "bob@elsewhere.example"
CONTENT = b"Subject: hello\r\n\r\nhello\r\n"

#: Rule changes take effect within 2 s; the rest is a margin for a busy machine.
RULE_TIMEOUT_S = 5.0

HOOK = """#!/bin/sh
if [ "$1" = message ] && grep -q '"envelope": *"reject-'; then
    echo '{"code": 554, "status": "5.7.26", "text": "not from you"}'
    exit 77
fi
cat > /dev/null
exit 0
"""


class Harness:
    """A relay with separate queues for relayed, local and rejected mail."""

    def __init__(self, directory: Path, address: str, stack: ExitStack) -> None:
        prefix = unique_name("local")
        hook = directory / "hook"
        hook.write_text(HOOK)
        hook.chmod(0o755)
        queues = {f"rabbitmq-{name}": f"{prefix}.{name}" for name in ("inbox", "local", "refused", "outbox", "dead")}
        self.relay = InboundRelay(directory, address, smtp_hook=f"exec://{hook}", cluster_exchange=prefix, **queues)
        self.relay.start()
        stack.callback(self.relay.cleanup)
        self.relay.wait_ready()
        self._queues: dict[str, Generator[dict[str, Any], None, None]] = {}
        for name in ("inbox", "local", "refused"):
            self._queues[name] = messages(self.relay.address, queues[f"rabbitmq-{name}"])
            stack.callback(self._queues[name].close)

    def next(self, queue: str, envelope: str) -> dict[str, Any]:
        """Wait for the next message from *envelope* in *queue*, and validate it against the schema."""
        message = next(message for message in self._queues[queue] if message["envelope"] == envelope)
        assert [error.message for error in INBOX_SCHEMA.iter_errors(message)] == []
        return message

    def authenticated_client(self) -> smtplib.SMTP:
        """Return an SMTP session that has logged in."""
        client = smtplib.SMTP("127.0.0.1", self.relay.submission, timeout=MAX_WAIT_S)
        client.starttls(context=self.relay.trust)
        client.login(USER, PASSWORD)
        return client

    def rcpt_status(self, recipient: str, port: int | None = None, envelope: str = "eve@example.net") -> str:
        """Return the code and enhanced status that an unauthenticated client gets for *recipient*."""
        with RawSmtpClient(port or self.relay.mx) as client:
            client.say("EHLO client.test")
            client.say(f"MAIL FROM:<{envelope}>")
            return client.say(f"RCPT TO:<{recipient}>")[:9]

    def wait_local(self, *recipients: str) -> None:
        """Wait until the relay treats *recipients* as local."""
        for recipient in recipients:
            wait_until(
                lambda address=recipient: self.rcpt_status(address) == "250 2.1.5",
                f"{recipient} to be local",
                RULE_TIMEOUT_S,
            )

    def send(self, envelope: str, *recipients: str, content: bytes = CONTENT, port: int | None = None) -> str:
        """Send a message, by default to the MX port, and return the last reply."""
        with RawSmtpClient(port or self.relay.mx) as client:
            client.say("EHLO client.test")
            client.say(f"MAIL FROM:<{envelope}>")
            for recipient in recipients:
                client.say(f"RCPT TO:<{recipient}>")
            return client.data(content)


@pytest.fixture(scope="module", params=["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def harness(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Harness]:
    """One relay for the module, on each broker, with two local address patterns."""
    directory, address = tmp_path_factory.mktemp("harness"), ""
    if request.param == "rabbitmq":
        node: RabbitNode = request.getfixturevalue("rabbitmq")
        address = node.address
    with ExitStack() as stack:
        harness = Harness(directory, address, stack)
        harness.relay.local("add", ANN)
        harness.relay.local("add", "*@lists.example")
        harness.wait_local(ANN, LIST)
        yield harness


@pytest.fixture
def sender() -> str:
    """An envelope sender that no other test uses."""
    return f"{unique_name('sender')}@example.net"


def test_local_add_and_remove_take_effect_in_running_relay(harness: Harness) -> None:
    address = f"{unique_name('new')}@local.example"
    assert harness.rcpt_status(address) == "550 5.1.1"
    for command, reply in (("add", "250 2.1.5"), ("remove", "550 5.1.1")):
        begin = time.monotonic()
        harness.relay.local(command, address)
        wait_until(
            lambda expected=reply: harness.rcpt_status(address) == expected,
            f"the answer to change: {command}",
            RULE_TIMEOUT_S,
        )
        print(f"{command} was seen {time.monotonic() - begin:.2f} s after the command was started")


def test_untrusted_client_can_send_to_local_addresses_but_not_relay(harness: Harness, sender: str) -> None:
    assert [harness.rcpt_status(address)[:3] for address in (ANN, LIST, "ANN@Local.Example")] == ["250"] * 3
    assert harness.rcpt_status(ELSEWHERE) == "550 5.7.1"
    assert harness.send(sender, ANN).startswith("250")
    message = harness.next("local", sender)
    assert message["connection"]["secure"] is False
    assert "user" not in message["connection"]
    assert message["connection"]["trusted"] is False


def test_submission_port_rejects_unauthenticated_mail_command(harness: Harness) -> None:
    with RawSmtpClient(harness.relay.submission) as client:
        client.say("EHLO client.test")
        assert client.say("MAIL FROM:<eve@example.net>").startswith("530 5.7.0")


def test_local_and_remote_recipients_are_split_into_separate_queues(harness: Harness, sender: str) -> None:
    """Only the local copies get a Return-Path header."""
    with harness.authenticated_client() as client:
        client.mail(sender)
        for recipient in (ANN, ELSEWHERE, LIST):
            assert client.rcpt(recipient)[0] == 250
        code, text = client.data(CONTENT)
    assert code == 250
    ids = dict(re.findall(r"(\S+\.[0-9]+) for (\S+)", text.decode()))
    local, other = [harness.next("local", sender), harness.next("local", sender)], harness.next("inbox", sender)
    local.sort(key=lambda message: message["message-id"])
    assert {message["message-id"]: message["recipient"] for message in (*local, other)} == ids
    assert [message["recipient"] for message in local] == [ANN, LIST]
    assert other["recipient"] == ELSEWHERE
    for message in local:
        assert message["mime"].startswith(f"Return-Path: <{sender}>\r\nReceived: ")
    assert "Return-Path" not in other["mime"]
    for message in (*local, other):
        assert message["mime"].endswith("\r\nSubject: hello\r\n\r\nhello\r\n")
        assert message["connection"]["user"] == USER
        assert message["connection"]["trusted"] is True


def test_bounce_to_local_address_gets_empty_return_path_header(harness: Harness) -> None:
    assert harness.send("", ANN).startswith("250")
    message = harness.next("local", "")
    assert message["mime"].startswith("Return-Path: <>\r\n")


def rejection_of(message: dict[str, Any]) -> tuple[object, ...]:
    """Return the code, status and stage of a rejection record, after checking its fields."""
    assert set(message["refused"]) == {"code", "status", "reason", "stage"}
    assert message["refused"]["reason"]
    return message["refused"]["code"], message["refused"]["status"], message["refused"]["stage"]


def test_rejected_recipient_is_recorded_in_refused_queue(harness: Harness, sender: str) -> None:
    assert harness.rcpt_status(ELSEWHERE, envelope=sender) == "550 5.7.1"
    message = harness.next("refused", sender)
    assert rejection_of(message) == (550, "5.7.1", "rcpt")
    assert (message["recipient"], message["size"], message["mime"]) == (ELSEWHERE, 0, "")
    assert message["connection"]["helo"] == "client.test"


def test_message_rejected_after_data_is_recorded_in_refused_queue_per_recipient(harness: Harness, sender: str) -> None:
    content = b"Received: from a by b; Thu, 1 Jan 2026 00:00:00 +0000\r\n" * 60 + CONTENT
    assert harness.send(sender, ANN, LIST, content=content).startswith("554 5.4.6")
    records = [harness.next("refused", sender) for _ in range(2)]
    assert {message["recipient"] for message in records} == {ANN, LIST}
    for message in records:
        assert rejection_of(message) == (554, "5.4.6", "content")
        assert message["mime"] == content.decode()


def test_hook_rejection_is_recorded_in_refused_queue_with_its_reply(harness: Harness, sender: str) -> None:
    assert harness.send(f"reject-{sender}", ANN) == "554 5.7.26 not from you"
    message = harness.next("refused", f"reject-{sender}")
    assert rejection_of(message) == (554, "5.7.26", "hook")
    assert "not from you" in message["refused"]["reason"]
    assert message["mime"] == CONTENT.decode()


def test_temporary_rejection_is_not_recorded_in_refused_queue(harness: Harness, sender: str) -> None:
    with RawSmtpClient(harness.relay.mx) as client:
        client.say("EHLO client.test")
        client.say(f"MAIL FROM:<{sender}>")
        for _ in range(50):
            client.say(f"RCPT TO:<{ANN}>")
        assert client.say(f"RCPT TO:<{ANN}>").startswith("452")
        assert client.say(f"RCPT TO:<{ELSEWHERE}>").startswith("452")
    assert harness.rcpt_status(ELSEWHERE, envelope=sender) == "550 5.7.1"
    assert rejection_of(harness.next("refused", sender)) == (550, "5.7.1", "rcpt")
