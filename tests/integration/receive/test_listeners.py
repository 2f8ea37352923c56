"""Per-port listen addresses, relative certificate paths, and address extensions in a running relay."""

from __future__ import annotations

import smtplib
import socket
from collections.abc import Iterator
from contextlib import closing

import pytest
import trustme

from tests.support.cli import run_cli
from tests.support.inbound_relay import messages
from tests.support.instance import Relay, free_port
from tests.support.waiting import MAX_WAIT_S

INTERNAL_IP = "127.0.0.2"


def run_mtaq(relay: Relay, *arguments: str) -> int:
    return run_cli(*arguments, "--config", str(relay.configuration)).returncode


@pytest.fixture(scope="module")
def internal_port() -> int:
    return free_port()


@pytest.fixture(scope="module")
def relay(tmp_path_factory: pytest.TempPathFactory, internal_port: int) -> Iterator[Relay]:
    directory = tmp_path_factory.mktemp("listeners")
    trustme.CA().issue_cert("relay.test").private_key_and_cert_chain_pem.write_to_path(directory / "server.pem")
    relay = Relay(
        directory, f"embedded://{directory / 'queue'}", command="receive", smtp_threads=1, smtp_ip="127.0.0.1",
        smtp_certificate="server.pem", smtp_key="./server.pem", smtp_recipient_delimiter="+", rabbitmq_local="local",
    )  # fmt: skip
    relay.options |= {
        "smtp-port": f"{relay.port},{internal_port}",
        f"smtp-ip@{internal_port}": INTERNAL_IP,
        f"smtp-relay@{relay.port}": "none",
    }
    relay.write_configuration()
    assert run_mtaq(relay, "local", "add", "support@example.com") == 0
    relay.start()
    try:
        relay.wait_ready()
        yield relay
    finally:
        relay.cleanup()


def test_each_smtp_port_listens_only_on_its_own_ip_addresses(relay: Relay, internal_port: int) -> None:
    with smtplib.SMTP(INTERNAL_IP, internal_port, timeout=MAX_WAIT_S) as client:
        assert client.starttls()[0] == 220
    for address in (("127.0.0.1", internal_port), (INTERNAL_IP, relay.port)):
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address, timeout=MAX_WAIT_S)


def test_plus_address_matches_local_mailbox_and_unknown_mailbox_gets_5_1_1(relay: Relay) -> None:
    recipients = ["support+billing@example.com", "nobody@example.com", "ann@example.org"]
    with smtplib.SMTP("127.0.0.1", relay.port, timeout=MAX_WAIT_S) as client:
        rejections = client.sendmail("ada@example.net", recipients, "Subject: x\r\n\r\nhi\r\n")
    assert {address: text[:5] for address, (_, text) in rejections.items()} == {
        "nobody@example.com": b"5.1.1",
        "ann@example.org": b"5.7.1",
    }
    with closing(messages(str(relay.options["rabbitmq-address"]), "local")) as local_mail:
        assert next(local_mail)["recipient"] == "support+billing@example.com"
    assert run_mtaq(relay, "local", "test", "support+billing@example.com") == 0


def test_client_allowed_to_relay_may_send_to_unlisted_mailbox_in_local_domain(relay: Relay, internal_port: int) -> None:
    with smtplib.SMTP(INTERNAL_IP, internal_port, timeout=MAX_WAIT_S) as client:
        assert client.sendmail("ada@example.net", ["ann@example.com"], "Subject: x\r\n\r\nhi\r\n") == {}
