"""Per-port settings (``key@port``) as clients see them, using the guide's example and three more ports."""

from __future__ import annotations

import smtplib
import socket
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.inbound_relay import EXCHANGER, PASSWORD, SUBMISSION, USER, InboundRelay, messages
from tests.support.instance import free_port, wait_until
from tests.support.raw_smtp import RawSmtpClient
from tests.support.waiting import MAX_WAIT_S

LOCAL, ELSEWHERE = "ann@local.example", "bob@elsewhere.example"
CONTENT = b"Subject: hello\r\nX-MQ-Tag: mine\r\nX-MQ-Customer: 9\r\n\r\nhello\r\n"

#: A user that exists only on the implicit TLS port.
OTHER_USER, OTHER_PASSWORD = "grace@example.org", "n0t the same"

#: The only client that may connect to the internal port.
INTERNAL_CLIENT_IP = "127.0.0.9"

HOOK = """#!/bin/sh
cat > /dev/null
[ "$1" = sender ] && exit 77
exit 0
"""


class Instance(InboundRelay):
    """The guide's example, with three more ports.

    Attributes:
        internal: Accepts one client IP, which may relay.
        hooked: Has a hook that rejects every sender.
        closed: Is disabled.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.internal, self.hooked, self.closed = free_port(), free_port(), free_port()
        hook = directory / "hook"
        hook.write_text(HOOK)
        hook.chmod(0o755)
        self.options["smtp-port"] = f"{self.options['smtp-port']},{self.internal},{self.hooked},{self.closed}"
        self.options |= {
            f"smtp-auth@{self.secure}": f"hardcoded://{OTHER_USER}:{OTHER_PASSWORD.replace(' ', '%20')}",
            f"smtp-relay@{self.internal}": "range",
            f"smtp-range@{self.internal}": "192.0.2.1",  # overridden by the environment
            f"smtp-hook@{self.hooked}": f"exec://{hook}",
            f"smtp-enabled@{self.closed}": "false",
        }
        self.environment = {f"MTAQ_SMTP_RANGE__{self.internal}": INTERNAL_CLIENT_IP}


@pytest.fixture(scope="module")
def instance(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Instance]:
    instance = Instance(tmp_path_factory.mktemp("instance"))
    instance.start()
    try:
        instance.wait_ready()
        instance.local("add", LOCAL)
        wait_until(lambda: rcpt_replies(instance.mx, LOCAL)[-1].startswith("250"), "the local address to be known")
        yield instance
    finally:
        instance.cleanup()


@pytest.fixture(scope="module")
def inbox(instance: Instance) -> Iterator[Iterator[dict[str, Any]]]:
    with closing(messages(instance.address, "inbox")) as inbox:
        yield inbox


@contextmanager
def session(instance: Instance, port: int, user: str = "", password: str = "") -> Iterator[smtplib.SMTP]:
    """Open a TLS session, and authenticate if *user* is given."""
    with (
        smtplib.SMTP_SSL("127.0.0.1", port, timeout=MAX_WAIT_S, context=instance.trust)
        if port == instance.secure
        else smtplib.SMTP("127.0.0.1", port, timeout=MAX_WAIT_S)
    ) as client:
        if port != instance.secure:
            client.starttls(context=instance.trust)
        client.ehlo()
        if user:
            client.login(user, password)
        yield client


def rcpt_replies(port: int, *recipients: str) -> list[str]:
    """Return the reply to each RCPT from an unauthenticated plaintext client."""
    with RawSmtpClient(port) as client:
        client.say("EHLO client.test")
        client.say("MAIL FROM:<eve@example.net>")
        return [client.say(f"RCPT TO:<{recipient}>") for recipient in recipients]


def send(client: smtplib.SMTP, recipient: str, content: bytes = CONTENT) -> None:
    assert client.sendmail("eve@example.net", [recipient], content) == {}


def test_mx_port_accepts_only_local_recipients_and_submission_requires_auth(instance: Instance) -> None:
    assert [reply[:9] for reply in rcpt_replies(instance.mx, LOCAL, ELSEWHERE)] == ["250 2.1.5", "550 5.7.1"]
    for port in (instance.submission, instance.secure):
        with session(instance, port) as client:
            assert client.mail("eve@example.net")[0] == 530
    with session(instance, instance.submission, USER, PASSWORD) as client:
        client.mail(USER)
        assert client.rcpt(ELSEWHERE)[0] == 250


def test_smtp_auth_users_are_valid_only_on_their_own_port(instance: Instance) -> None:
    """The MX port offers no AUTH at all, even over TLS."""
    with session(instance, instance.mx) as client:
        assert not client.has_extn("auth")
    for port, good, bad in (
        (instance.submission, (USER, PASSWORD), (OTHER_USER, OTHER_PASSWORD)),
        (instance.secure, (OTHER_USER, OTHER_PASSWORD), (USER, PASSWORD)),
    ):
        with session(instance, port, *good) as client:
            client.mail(good[0])
            assert client.rcpt(ELSEWHERE)[0] == 250
        with session(instance, port) as client, pytest.raises(smtplib.SMTPAuthenticationError):
            client.login(*bad)


def test_submission_port_offers_no_auth_before_starttls(instance: Instance) -> None:
    with RawSmtpClient(instance.submission) as client:
        assert "AUTH" not in client.say("EHLO client.test")
        assert client.say("AUTH PLAIN AGEAYg==").startswith("538 5.7.11")


def test_each_port_uses_its_own_hostname_and_certificate(instance: Instance) -> None:
    for port, name in ((instance.mx, EXCHANGER), (instance.submission, SUBMISSION), (instance.secure, SUBMISSION)):
        with session(instance, port) as client:
            assert isinstance(client.sock, ssl.SSLSocket)
            certificate = client.sock.getpeercert()
            assert certificate is not None
            assert ("DNS", name) in certificate["subjectAltName"]
            assert client.ehlo()[1].split()[0] == name.encode()
    for port, name in ((instance.mx, EXCHANGER), (instance.submission, SUBMISSION)):
        with RawSmtpClient(port) as client:
            assert client.greeting.startswith(f"220 {name} ")


def test_each_port_advertises_and_enforces_its_own_size_and_recipient_limits(instance: Instance) -> None:
    with RawSmtpClient(instance.mx) as mx_client, RawSmtpClient(instance.hooked) as other:
        ehlo_reply = mx_client.say("EHLO client.test")
        assert "SIZE 5242880" in ehlo_reply
        assert "RCPTMAX=50" in ehlo_reply
        assert "SIZE 10485760" in (ehlo_reply := other.say("EHLO client.test"))
        assert "RCPTMAX=1000" in ehlo_reply
        assert mx_client.say("MAIL FROM:<eve@example.net> SIZE=8000000").startswith("552 5.3.4")
        mx_client.say("MAIL FROM:<eve@example.net>")
        replies = [mx_client.say(f"RCPT TO:<{LOCAL}>") for _ in range(51)]
        assert {reply[:9] for reply in replies[:50]} == {"250 2.1.5"}
        assert replies[50].startswith("452 4.5.3")
    with session(instance, instance.submission, USER, PASSWORD) as submission:
        assert submission.mail("eve@example.net", ["SIZE=8000000"])[0] == 250
        assert {submission.rcpt(LOCAL)[0] for _ in range(51)} == {250}


def test_x_mq_headers_are_applied_on_submission_port_but_not_on_mx_port(
    instance: Instance, inbox: Iterator[dict[str, Any]]
) -> None:
    with smtplib.SMTP("127.0.0.1", instance.mx, timeout=MAX_WAIT_S) as client:
        send(client, LOCAL)
    with session(instance, instance.submission, USER, PASSWORD) as client:
        send(client, ELSEWHERE)
    from_mx, user = next(inbox), next(inbox)
    assert b"X-MQ-Tag: mine\r\nX-MQ-Customer: 9\r\n" in from_mx["mime"].encode()
    assert (from_mx["tags"], from_mx.get("customer")) == (["mx"], None)
    assert "X-MQ" not in user["mime"]
    assert (sorted(user["tags"]), user["customer"]) == (["mine", "submission"], "9")
    assert [message["connection"]["local-port"] for message in (from_mx, user)] == [instance.mx, instance.submission]
    assert [message["hostname"] for message in (from_mx, user)] == [EXCHANGER, SUBMISSION]


def test_per_port_ip_allowlist_lets_listed_clients_relay_and_rejects_others(
    instance: Instance, inbox: Iterator[dict[str, Any]]
) -> None:
    """The range comes from ``MTAQ_SMTP_RANGE__<port>``, which overrides the configuration file."""
    with RawSmtpClient(instance.internal) as client:
        assert client.greeting.startswith("554 5.7.1")
    with RawSmtpClient(instance.internal, source_ip=INTERNAL_CLIENT_IP) as client:
        client.say("EHLO client.test")
        client.say("MAIL FROM:<eve@example.net>")
        assert client.say(f"RCPT TO:<{ELSEWHERE}>").startswith("250")
        assert client.data(b"Subject: from inside\r\n\r\n").startswith("250")
    message = next(inbox)
    assert message["connection"]["remote-ip"] == INTERNAL_CLIENT_IP
    assert "tags" not in message


def test_per_port_hook_applies_only_to_its_port(instance: Instance) -> None:
    with RawSmtpClient(instance.hooked) as client:
        client.say("EHLO client.test")
        assert client.say("MAIL FROM:<eve@example.net>").startswith("550 5.7.1")
    with RawSmtpClient(instance.mx) as client:
        client.say("EHLO client.test")
        assert client.say("MAIL FROM:<eve@example.net>").startswith("250")


def test_disabled_port_refuses_connections(instance: Instance) -> None:
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", instance.closed), 5)
