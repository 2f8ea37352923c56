"""The log events that a running relay writes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from mtaq.telemetry.event_types import EVENTS
from tests.support.cli import run_cli
from tests.support.instance import Relay, Sink, wait_until
from tests.support.raw_smtp import RawSmtpClient

#: Fields that appear only with a login, a repair, a check, TLS, a DSN or a named MX host.
OPTIONAL_FIELDS = {
    "user", "repaired", "spf", "dkim", "dmarc", "arc", "iprev", "spam", "tls_version", "mx_host", "concerns",
    "proxy_ip", "egress_source", "reason", "tags", "parent_copy_id",
}  # fmt: skip
RULES = ("rcpt to=later@*: 450 4.2.0 later", "rcpt to=never@*: 550 5.1.1 no such user")


@pytest.fixture
def relay(tmp_path: Path) -> Iterator[Relay]:
    """A relay that delivers to a sink, which defers one recipient and rejects another."""
    sink = Sink(tmp_path, *(word for rule in RULES for word in ("--rule", rule)))
    relay = Relay(
        tmp_path, f"embedded://{tmp_path / 'queue'}", rabbitmq_inbox="outbox", smtp_sink_address="127.0.0.1",
        smtp_sink_port=sink.port, smtp_threads=1, log_level="debug", smtp_max_hops=1, smtp_connections_per_ip=1,
    )  # fmt: skip
    try:
        sink.start()
        relay.start()
        relay.wait_ready()
        yield relay
    finally:
        relay.cleanup()
        sink.cleanup()


def test_message_lifecycle_events_are_logged_with_all_declared_fields(relay: Relay) -> None:
    recipients = ["ok@example.com", "later@example.com", "never@example.com"]
    with RawSmtpClient(relay.port) as client:
        for command in ("EHLO client.test", "MAIL FROM:<ada@example.org>", *(f"RCPT TO:<{to}>" for to in recipients)):
            assert client.say(command).startswith("250")
        assert client.data(b"Subject: x\r\n\r\n" + b"hello " * 200 + b"\r\n").startswith("250")
        assert client.say("MAIL FROM:<ada@example.org>").startswith("250")
        assert client.say("RCPT TO:<x@example.com>").startswith("250")
        assert client.data(b"Received: a\r\nReceived: b\r\n\r\nx\r\n").startswith("554")
        assert RawSmtpClient(relay.port).greeting.startswith("421")
    expected = {"service.started", "worker.started", "session.closed", "session.refused", "message.accepted",
              "message.refused", "message.returned", "delivery.delivered", "delivery.deferred", "delivery.failed",
              "delivery.folded"}  # fmt: skip
    wait_until(lambda: expected <= {line["event"] for line in relay.events()}, f"a line of each of {expected}")
    for event in EVENTS:
        if event.name in expected:
            written = {name for line in relay.events(event.name) for name in line}
            assert set(event.fields.split()) - written <= OPTIONAL_FIELDS, event.name
    found = [line["event"] for line in relay.events() if "never@example.com" in line.get("forward_path", "")]
    assert {"message.accepted", "delivery.failed"} <= set(found)


def test_pausing_and_resuming_domain_logs_hold_and_release_events_and_delivers_the_mail(relay: Relay) -> None:
    def mtaq(*arguments: str) -> None:
        run_cli(*arguments, "--config", str(relay.configuration)).check_returncode()

    def send_and_check_parked() -> bool:
        """Send another message and return whether any is parked; a pause takes a moment to reach the workers."""
        with RawSmtpClient(relay.port) as client:
            for command in ("EHLO client.test", "MAIL FROM:<ada@example.org>", "RCPT TO:<ok@example.com>"):
                assert client.say(command).startswith("250")
            assert client.data(b"Subject: x\r\n\r\nhello\r\n").startswith("250")
        return bool(relay.events("delivery.parked"))

    mtaq("pause", "add", "--domain", "example.com")
    wait_until(send_and_check_parked, "a message to wait")
    mtaq("resume", "--domain", "example.com")
    wait_until(lambda: relay.events("delivery.swept"), "the paused mail to be released")
    accepted = len(relay.events("message.accepted"))
    wait_until(lambda: len(relay.events("delivery.delivered")) == accepted, "all to arrive")
