"""LMTP routes to a real Dovecot."""

from __future__ import annotations

import contextlib
import os
import smtplib
import subprocess
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from mtaq.admin.diagnostics.finding import ERROR, OK
from mtaq.admin.diagnostics.routes import check_smarthosts
from mtaq.config import load
from mtaq.rules.database import Database
from tests.benchmarks.peers import end, wait_listening
from tests.support.cli import run_cli
from tests.support.directories import public_directory
from tests.support.inbound_relay import messages
from tests.support.instance import Relay, free_port
from tests.support.programs import program_path
from tests.support.waiting import MAX_WAIT_S

pytestmark = [
    pytest.mark.peers("dovecot", "/usr/lib/dovecot/lmtp"),
    pytest.mark.skipif(os.geteuid() != 0, reason="Dovecot needs root"),
]

DOVECOT = """\
base_dir = {directory}/dovecot
state_dir = {directory}/dovecot-state
log_path = {directory}/dovecot.log
protocols = lmtp
ssl = no
mail_location = maildir:{directory}/mail/%u
mail_uid = nobody
mail_gid = nogroup
mail_plugins = quota
auth_username_format = %n
plugin {{
  quota = maildir
  quota_grace = 0
}}
passdb {{
  driver = passwd-file
  args = {directory}/users
}}
userdb {{
  driver = passwd-file
  args = {directory}/users
  default_fields = home={directory}/mail/%u
}}
service lmtp {{
  inet_listener lmtp {{
    address = 127.0.0.1
    port = {port}
  }}
}}
"""
USERS = "ann:x::::::\nfull:x::::::userdb_quota_rule=*:bytes=10\nbob:x::::::\n"


@pytest.fixture(scope="module")
def relay() -> Iterator[Relay]:
    """A relay whose routes reach Dovecot over TCP for tcp.example, and over its socket for socket.example."""
    with public_directory() as directory, contextlib.ExitStack() as stack:
        port = free_port()
        (directory / "dovecot.conf").write_text(DOVECOT.format(directory=directory, port=port))
        (directory / "users").write_text(USERS)
        (directory / "users").chmod(0o644)
        (directory / "mail").mkdir()
        (directory / "mail").chmod(0o777)
        command = [program_path("dovecot"), "-F", "-c", str(directory / "dovecot.conf")]
        dovecot = subprocess.Popen(command, start_new_session=True)
        stack.callback(end, dovecot)
        wait_listening(port, dovecot, lambda: "see its standard error")
        # Neither the unusable source IP nor the TLS level applies to LMTP.
        relay = Relay(
            directory, f"embedded://{directory / 'queue'}", rabbitmq_inbox="outbox", rabbitmq_results="results",
            rabbitmq_retry="retry", smtp_default_ips="192.0.2.1", delivery_security="verified",
            storage_address=f"dir://{directory / 'store'}", storage_threshold=100_000,
        )  # fmt: skip
        stack.callback(relay.cleanup)
        relay.write_configuration()
        servers = {"tcp": f"127.0.0.1:{port}", "socket": directory / "dovecot" / "lmtp", "down": directory / "missing"}
        for name, server in servers.items():
            arguments = ("route", "add", name, "--lmtp", str(server), "--domain", f"{name}.example")
            assert run_cli(*arguments, "--config", str(relay.configuration)).returncode == 0
        relay.start()
        relay.wait_ready()
        yield relay


def send(relay: Relay, recipients: list[str], content: str, queue: str = "results") -> list[dict[str, Any]]:
    """Send one message, and return the result of each recipient in order."""
    with smtplib.SMTP("127.0.0.1", relay.port, timeout=MAX_WAIT_S) as client:
        client.sendmail("ada@example.org", recipients, content)
    with contextlib.closing(messages(str(relay.options["rabbitmq-address"]), queue)) as results:
        by_recipient = {result["recipient"]: result["results"][-1] for result in islice(results, len(recipients))}
    return [by_recipient[recipient] for recipient in recipients]


def count_copies(directory: Path, user: str, text: str) -> int:
    return sum(text.replace("\r", "") in path.read_text() for path in directory.glob(f"mail/{user}/new/*"))


@pytest.mark.parametrize("lines", [1, 20_000], ids=["inline", "stored"])
@pytest.mark.parametrize("domain", ["tcp.example", "socket.example"])
def test_lmtp_delivery_reports_separate_result_for_each_recipient(relay: Relay, domain: str, lines: int) -> None:
    content = f"Subject: {domain} {lines}\r\n\r\n" + ".a line\r\n" * lines
    users = ("ann", "unknown", "full", "bob")
    results = send(relay, [f"{user}@{domain}" for user in users], content)
    assert [(result["state"], result["code"], result.get("category")) for result in results] == [
        ("message", 250, None),
        ("rcptto", 550, "bad-mailbox"),
        ("message", 552, "quota"),
        ("message", 250, None),
    ]
    assert [count_copies(relay.directory, user, content) for user in users] == [1, 0, 0, 1]


def test_missing_lmtp_socket_defers_mail(relay: Relay) -> None:
    [result] = send(relay, ["ann@down.example"], "Subject: x\r\n\r\nhi\r\n", "retry")
    assert (result["state"], result["status"]) == ("connect", "4.4.1")


async def test_doctor_checks_that_each_lmtp_route_is_reachable(relay: Relay) -> None:
    settings = load(path=str(relay.configuration), environ={}, overrides=[])
    with contextlib.closing(Database(settings.database_address)) as database:
        database.open()
        routes = database.list_rules("routes")
    findings = {route.name: (await check_smarthosts(settings, route))[0].severity for route in routes}
    assert findings == {"tcp": OK, "socket": OK, "down": ERROR}
