"""When the DSN, REQUIRETLS and LIMITS extensions are advertised, and how they appear in the inbox JSON."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import trustme

from tests.support.instance import Relay
from tests.support.raw_smtp import RawSmtpClient
from tests.support.received import received

LOGIN = "AUTH PLAIN AGFkYQBzZWNyZXQ="  # ada, secret


@contextmanager
def running_relay(directory: Path, **options: object) -> Iterator[Relay]:
    """Run an SMTP server with a certificate."""
    pem = directory / "relay.pem"
    trustme.CA().issue_cert("relay.test", "127.0.0.1").private_key_and_cert_chain_pem.write_to_path(str(pem))
    relay = Relay(
        directory, f"embedded://{directory / 'queue'}", command="receive", smtp_threads=1, smtp_certificate=pem,
        smtp_key=pem, **options,
    )  # fmt: skip
    try:
        relay.start()
        relay.wait_ready()
        yield relay
    finally:
        relay.cleanup()


def send_ehlo(client: RawSmtpClient, *, tls: bool) -> str:
    """Send EHLO, after STARTTLS if *tls* is set, and return the reply."""
    extensions = client.say("EHLO client.test")
    if tls:
        client.start_tls()
        extensions = client.say("EHLO client.test")
    return extensions


def send(client: RawSmtpClient, mail: str, *recipients: str) -> None:
    """Send a message with these parameters."""
    for command in (f"MAIL FROM:<ada@example.org>{mail}", *(f"RCPT TO:{item}" for item in recipients)):
        assert client.say(command).startswith("250"), command
    assert client.data(b"Subject: a\r\n\r\nb\r\n").startswith("250")


def test_dsn_parameters_appear_in_inbox_json_of_each_recipient(tmp_path: Path) -> None:
    """RET and ENVID apply to all recipients; NOTIFY and ORCPT only to their own."""
    grace = "<grace@example.com> NOTIFY=SUCCESS,FAILURE ORCPT=rfc822;g+2Bx@example.net"
    with running_relay(tmp_path) as relay, RawSmtpClient(relay.port) as client:
        assert "250-DSN" in send_ehlo(client, tls=False)
        send(client, " RET=HDRS ENVID=a+2B1", grace, "<joan@example.com>")
        send(client, "", "<mary@example.com>")
        first, second, third = received(str(relay.options["rabbitmq-address"]), 3)
    assert first["dsn"] == {
        "ret": "HDRS", "envid": "a+1", "notify": "SUCCESS,FAILURE", "orcpt": "rfc822;g+x@example.net",
    }  # fmt: skip
    assert second["dsn"] == {"ret": "HDRS", "envid": "a+1"}
    assert "dsn" not in third


def advertised_extensions(relay: Relay, *, tls: bool = False, login: bool = False) -> str:
    """Return the EHLO reply that a client gets."""
    with RawSmtpClient(relay.port) as client:
        extensions = send_ehlo(client, tls=tls or login)
        if login:
            assert client.say(LOGIN).startswith("235")
            extensions = client.say("EHLO client.test")
        return extensions


@pytest.mark.parametrize(
    ("options", "without_login", "with_login"),
    [
        ({}, False, True),
        ({"smtp_extract_range": "127.0.0.1"}, True, True),
        ({"smtp_relay": "range"}, True, True),
        ({"smtp_relay": "range", "smtp_range": "0.0.0.0/0;::/0"}, False, True),
        ({"dsn_advertise": "false"}, False, False),
    ],
)
def test_dsn_extension_is_advertised_only_to_trusted_clients(
    tmp_path: Path, options: dict[str, Any], without_login: bool, with_login: bool
) -> None:
    """Untrusted clients could direct DSNs at third parties."""
    with running_relay(tmp_path, smtp_auth="hardcoded://ada:secret", **options) as relay:
        assert ("250-DSN" in advertised_extensions(relay)) is without_login
        assert ("250-DSN" in advertised_extensions(relay, login=True)) is with_login


def test_dsn_parameters_are_rejected_when_extension_is_not_advertised(tmp_path: Path) -> None:
    with running_relay(tmp_path, dsn_advertise="false") as relay, RawSmtpClient(relay.port) as client:
        send_ehlo(client, tls=False)
        assert client.say("MAIL FROM:<ada@example.org> RET=FULL").startswith("555 5.5.4")


def test_requiretls_is_advertised_only_over_tls_and_recorded_in_inbox_json(tmp_path: Path) -> None:
    with running_relay(tmp_path) as relay:
        assert "REQUIRETLS" not in advertised_extensions(relay)
        with RawSmtpClient(relay.port) as client:
            assert "REQUIRETLS" in send_ehlo(client, tls=True)
            send(client, " REQUIRETLS", "<grace@example.com>")
        [message] = received(str(relay.options["rabbitmq-address"]), 1)
        assert message["requiretls"] is True


def test_limits_extension_advertises_configured_max_recipients(tmp_path: Path) -> None:
    with running_relay(tmp_path, smtp_max_recipients=7) as relay:
        assert "LIMITS RCPTMAX=7" in advertised_extensions(relay)
