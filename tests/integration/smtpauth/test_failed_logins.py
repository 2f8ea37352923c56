"""Failed SMTP AUTH attempts in a running relay: blocking, connection slots and shutdown."""

from __future__ import annotations

import base64
import json
import sys
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import trustme

from tests.support.cli import run_cli
from tests.support.instance import Relay, wait_until
from tests.support.raw_smtp import RawSmtpClient

#: An auth program that records its open files and accepts every login.
LIST_OPEN_FILES = """#!{python}
import json, os
files = {{}}
for name in os.listdir("/proc/self/fd"):
    try:
        files[name] = os.readlink("/proc/self/fd/" + name)
    except FileNotFoundError:
        pass  # the listing's own
with open("{directory}/files.new", "w") as out:
    json.dump(files, out)
os.rename("{directory}/files.new", "{directory}/files")
"""

HANG = "#!/bin/sh\ntouch {directory}/asked\nsleep 600\n"


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Relay]]:
    """Return a function that starts an SMTP server with AUTH and a certificate."""
    pem = tmp_path / "both.pem"
    trustme.CA().issue_cert("relay.test").private_key_and_cert_chain_pem.write_to_path(str(pem))
    relays: list[Relay] = []

    def start_relay(**options: object) -> Relay:
        defaults: dict[str, object] = {"smtp_auth": "hardcoded://ada:secret", "smtp_threads": 1}
        relay = Relay(
            tmp_path, f"embedded://{tmp_path / 'queue'}", command="receive", smtp_certificate=pem, smtp_key=pem,
            **(defaults | options),
        )  # fmt: skip
        relays.append(relay)
        relay.start()
        relay.wait_ready()
        return relay

    yield start_relay
    for relay in relays:
        relay.cleanup()


def write_program(directory: Path, text: str) -> str:
    """Write an auth program and return its ``smtp-auth`` value."""
    path = directory / "login"
    path.write_text(text.format(directory=directory, python=sys.executable))
    path.chmod(0o755)
    return f"exec://{path}"


def open_tls_session(relay: Relay, source_ip: str = "127.0.0.1") -> RawSmtpClient:
    """Connect and negotiate TLS, so that AUTH is available."""
    client = RawSmtpClient(relay.port, source_ip=source_ip)
    client.say("EHLO client.test")
    client.start_tls()
    client.say("EHLO client.test")
    return client


def send_auth(client: RawSmtpClient, password: str) -> None:
    """Send AUTH without waiting for the reply."""
    client.send(b"AUTH PLAIN " + base64.b64encode(f"\0ada\0{password}".encode()) + b"\r\n")


def log_in(relay: Relay, password: str, source_ip: str = "127.0.0.1") -> str:
    """Try one login in a session of its own."""
    with open_tls_session(relay, source_ip) as client:
        send_auth(client, password)
        return client.reply()


def list_blocks(relay: Relay) -> list[dict[str, Any]]:
    """Return what ``mtaq block list`` shows."""
    rows: list[dict[str, Any]] = json.loads(
        run_cli("block", "list", "--json", "--config", str(relay.configuration)).stdout
    )
    return rows


def test_auth_program_inherits_only_standard_file_descriptors(start: Callable[..., Relay], tmp_path: Path) -> None:
    relay = start(smtp_auth=write_program(tmp_path, LIST_OPEN_FILES))
    assert log_in(relay, "secret").startswith("235")
    files = json.loads((tmp_path / "files").read_text())
    assert files.keys() == {"0", "1", "2"}, files
    assert files["1"] == files["2"] == "/dev/null"


def test_disconnecting_during_failed_login_frees_connection_slot_and_still_counts_as_failure(
    start: Callable[..., Relay],
) -> None:
    relay = start(smtp_connections_in=2, smtp_connections_wait=30)
    for _ in range(2):
        clients = [open_tls_session(relay) for _ in range(2)]  # the second round waits for the slots of the first
        for client in clients:
            send_auth(client, "wrong")
            client.close()
    wait_until(lambda: len(relay.events("login.refused")) == 4, "the failures to be counted")
    assert log_in(relay, "wrong").startswith("421 4.7.0")
    assert relay.events("bug") == relay.events("library") == []


def test_shutdown_during_failed_login_sends_535_then_421(start: Callable[..., Relay]) -> None:
    relay = start()
    with open_tls_session(relay) as staying, open_tls_session(relay) as leaving:
        send_auth(leaving, "wrong")
        leaving.close()
        send_auth(staying, "wrong")
        wait_until(lambda: len(relay.events("login.refused")) == 2, "both logins to be rejected")
        assert relay.process is not None
        relay.process.terminate()
        assert staying.reply().startswith("535 5.7.8")
        assert staying.reply().startswith("421 4.3.2")
        assert staying.reply() == ""
    assert relay.wait() == 0
    assert relay.events("bug") == relay.events("library") == []


def test_shutdown_with_hung_auth_backend_waits_for_its_timeout_then_sends_454(
    start: Callable[..., Relay], tmp_path: Path
) -> None:
    relay = start(smtp_auth=write_program(tmp_path, HANG))
    with open_tls_session(relay) as client:
        send_auth(client, "secret")
        wait_until((tmp_path / "asked").exists, "the backend to be called")
        assert relay.process is not None
        relay.process.terminate()
        assert client.reply().startswith("454 4.7.0")
        assert client.reply().startswith("421 4.3.2")
    assert relay.wait() == 0
    assert relay.events("worker.died") == []


def test_fifth_failed_login_blocks_client_ip_in_all_workers_for_ten_minutes(start: Callable[..., Relay]) -> None:
    relay = start(smtp_threads=2)
    assert {log_in(relay, f"guess{number}")[:9] for number in range(4)} == {"535 5.7.8"}
    assert log_in(relay, "secret", "127.0.0.2").startswith("235")
    assert log_in(relay, "wrong").startswith("421 4.7.0")
    wait_until(
        lambda: {relay.greeting()[:9] for _ in range(20)} == {"421 4.7.0"}, "both processes to refuse the client"
    )
    [block] = list_blocks(relay)
    assert (block["network"], block["automatic"]) == ("127.0.0.1/32", True)
    assert "5 failed logins" in block["reason"]
    duration = datetime.fromisoformat(block["expires"]) - datetime.fromisoformat(block["added"])
    assert timedelta(0) <= duration - timedelta(minutes=10) <= timedelta(seconds=1)
    assert log_in(relay, "secret", "127.0.0.2").startswith("235")
    [added] = relay.events("block.added")
    assert added["network"] == "127.0.0.1/32"


def test_repeated_outdated_password_does_not_lock_out_other_users_on_same_ip(start: Callable[..., Relay]) -> None:
    relay = start(smtp_auth="hardcoded://ada:secret,grace:other", smtp_auth_failures=2)
    assert [log_in(relay, "outdated")[:3] for _ in range(4)] == ["535", "421", "421", "421"]
    with open_tls_session(relay) as client:
        assert client.say(b"AUTH PLAIN " + base64.b64encode(b"\0grace\0other")).startswith("235")
    assert relay.events("block.added") == []


def test_failed_logins_end_session_but_add_no_ip_block_when_smtp_protection_is_off(start: Callable[..., Relay]) -> None:
    relay = start(smtp_protection="false", smtp_auth_failures=2)
    assert log_in(relay, "wrong").startswith("535 5.7.8")
    with open_tls_session(relay) as client:
        send_auth(client, "wrong")
        assert client.reply().startswith("421 4.7.0")
        assert client.reply() == ""
    assert relay.greeting().startswith("220")
    assert log_in(relay, "secret").startswith("421 4.7.0")
    assert list_blocks(relay) == []
