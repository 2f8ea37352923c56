"""Handlers written for aiosmtpd, running as SMTP hooks in a real relay."""

from __future__ import annotations

import mailbox
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from mtaq.client.sync import connect
from tests.support.instance import ROOT, Relay, free_port, wait_until
from tests.support.raw_smtp import RawSmtpClient

CONTENT = b"Subject: hello\r\n\r\nhello\r\n"
CUSTOM_HANDLERS = """
import aiosmtpd.handlers

box = aiosmtpd.handlers.Mailbox({directory!r})

class Broken:
    async def handle_RCPT(self, server, session, envelope, address, rcpt_options):
        if address.startswith("none"):
            return None
        raise RuntimeError("no database")
"""
HANDLERS = ("aiosmtpd_store:Store", "aiosmtpd_policy:Policy", "own:box", "own:Broken")


@pytest.fixture
def relay(tmp_path: Path) -> Iterator[Relay]:
    """A receive-only relay with one port for each of ``HANDLERS``."""
    relay = Relay(tmp_path, f"embedded://{tmp_path / 'queue'}", command="receive", smtp_threads=1, smtp_hook_timeout=60)
    ports = [relay.port, *(free_port() for _ in HANDLERS[1:])]
    relay.options["smtp-port"] = ",".join(map(str, ports))
    for port, handler in zip(ports, HANDLERS, strict=True):
        relay.options[f"smtp-hook@{port}"] = f"python://{handler}"
    (tmp_path / "own.py").write_text(CUSTOM_HANDLERS.format(directory=str(tmp_path / "own")), encoding="utf-8")
    relay.environment["PYTHONPATH"] = f"{tmp_path}:{ROOT / 'scripts' / 'hooks'}"
    relay.environment["STORE_MAILDIR"] = str(tmp_path / "store")
    try:
        relay.start()
        relay.wait_ready()
        yield relay
    finally:
        relay.cleanup()


def connect_to_handler(relay: Relay, handler: str) -> RawSmtpClient:
    return RawSmtpClient(int(str(relay.options["smtp-port"]).split(",")[HANDLERS.index(handler)]))


def read_inbox(directory: Path, count: int) -> list[dict[str, Any]]:
    messages: list[dict[str, Any]] = []
    with connect(f"embedded://{directory / 'queue'}") as queues:
        for message in queues.consume("inbox"):
            with message:
                messages.append(dict(message))
            if len(messages) == count:
                break
    return messages


def test_aiosmtpd_store_handler_saves_each_recipient_and_mail_still_reaches_inbox(relay: Relay, tmp_path: Path) -> None:
    with connect_to_handler(relay, "aiosmtpd_store:Store") as client:
        for command in ("EHLO client.test", "MAIL FROM:<>", "RCPT TO:<a@example.com>", "RCPT TO:<b@example.com>"):
            assert client.say(command).startswith("250")
        assert client.data(CONTENT).startswith("250")
    stored = sorted(map(bytes, mailbox.Maildir(tmp_path / "store")))
    headers = [f"Delivered-To: {name}@example.com\nX-Peer: client.test\n" for name in "ab"]
    assert stored == [head.encode() + CONTENT.replace(b"\r\n", b"\n") for head in headers]
    assert [message["recipient"] for message in read_inbox(tmp_path, 2)] == ["a@example.com", "b@example.com"]


def test_aiosmtpd_policy_handler_rejects_commands_and_rewrites_recipient(relay: Relay, tmp_path: Path) -> None:
    with connect_to_handler(relay, "aiosmtpd_policy:Policy") as client:
        assert client.say("EHLO localhost") == "550 5.7.1 that is my name"
        assert client.say("MAIL FROM:<ada@example.org>").startswith("503 5.5.1")
        assert client.say("EHLO client.test").startswith("250")
        assert client.say("MAIL FROM:<ada@spam.example>") == "550 5.7.1 not from there"
        assert client.say("MAIL FROM:<ada@example.org> SIZE=100").startswith("250")
        assert client.say("RCPT TO:<ada@elsewhere.example>") == "550 5.7.1 relaying denied"
        assert client.say("RCPT TO:<info@example.com>").startswith("250")
        assert client.data(CONTENT.replace(b"hello", b"lottery")) == "554 5.7.1 you have won nothing"
        assert client.say("MAIL FROM:<ada@example.org>").startswith("250")
        assert client.say("RCPT TO:<info@example.com>").startswith("250")
        assert client.data(CONTENT).startswith("250")
    [message] = read_inbox(tmp_path, 1)
    assert (message["envelope"], message["recipient"]) == ("ada@example.org", "ada@example.com")


def test_stock_aiosmtpd_mailbox_handler_writes_maildir_message(relay: Relay, tmp_path: Path) -> None:
    with connect_to_handler(relay, "own:box") as client:
        for command in ("HELO client.test", "MAIL FROM:<ada@example.org>", "RCPT TO:<a@example.com>"):
            assert client.say(command).startswith("250")
        assert client.data(CONTENT).startswith("250")
    [stored] = mailbox.Maildir(tmp_path / "own")
    assert (stored["X-MailFrom"], stored["X-RcptTo"]) == ("ada@example.org", "a@example.com")
    assert "127.0.0.1" in stored["X-Peer"]
    assert len(read_inbox(tmp_path, 1)) == 1


def test_aiosmtpd_handler_that_raises_or_returns_none_gives_451_and_is_logged(relay: Relay) -> None:
    with connect_to_handler(relay, "own:Broken") as client:
        client.say("EHLO client.test")
        client.say("MAIL FROM:<ada@example.org>")
        assert client.say("RCPT TO:<a@example.com>").startswith("451 4.7.1")
        assert client.say("RCPT TO:<none@example.com>").startswith("451 4.7.1")
    wait_until(lambda: len(relay.events("hook.failed")) == 2, "both failures to be logged")
    raised, returned_none = relay.events("hook.failed")
    assert "no database" in raised["error"]
    assert "handle_RCPT" in returned_none["reason"]
