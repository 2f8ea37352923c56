"""IPv6 socket addresses are 4-tuples, which compiled code must not treat as pairs."""

from __future__ import annotations

import smtplib
import socket
from pathlib import Path

import pytest

from tests.support.instance import Relay
from tests.support.waiting import MAX_WAIT_S


@pytest.mark.compiled
def test_mail_from_ipv6_client_is_accepted_and_its_address_logged(tmp_path: Path) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")
    relay = Relay(tmp_path, f"embedded://{tmp_path}/queue", command="receive", smtp_ip="::1", smtp_range="::1")
    try:
        relay.start()
        relay.wait_ready()
        with smtplib.SMTP("::1", relay.port, "client.test", timeout=MAX_WAIT_S) as client:
            client.sendmail("ada@example.org", ["grace@example.com"], b"Subject: a\r\n\r\nb\r\n")
        assert [event["peer_ip"] for event in relay.events("message.accepted")] == ["::1"]
    finally:
        relay.cleanup()
