"""Deployment setups: TLS ports, separate receive and deliver processes, and dropping root privileges."""

from __future__ import annotations

import os
import smtplib
import ssl
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import trustme

from tests.support.instance import Relay, Sink, free_port, wait_until
from tests.support.raw_smtp import RawSmtpClient
from tests.support.waiting import MAX_WAIT_S

CONTENT = b"Subject: hello\r\n\r\nhello\r\n"


@pytest.fixture
def programs() -> Iterator[ExitStack]:
    """Stops the programs that a test started."""
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def open_folder() -> Iterator[Path]:
    """A directory that other users can read. pytest resets the permissions of its own directories."""
    with tempfile.TemporaryDirectory(prefix="mtaq-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


def start(programs: ExitStack, program: Relay | Sink) -> None:
    """Start a program, and stop it when the test ends."""
    programs.callback(program.cleanup)
    program.start()


def test_mail_is_accepted_over_starttls_and_implicit_tls(programs: ExitStack, tmp_path: Path) -> None:
    authority = trustme.CA()
    certificate = authority.issue_cert("relay.test")
    certificate.private_key_pem.write_to_path(str(tmp_path / "key.pem"))
    for blob in certificate.cert_chain_pems:
        blob.write_to_path(str(tmp_path / "chain.pem"), append=True)
    trust = ssl.create_default_context()
    authority.configure_trust(trust)
    secure_port, sink = free_port(), Sink(tmp_path)
    relay = Relay(
        tmp_path, f"embedded://{tmp_path / 'queue'}", smtp_secure_port=secure_port, rabbitmq_inbox="outbox",
        smtp_certificate=tmp_path / "chain.pem", smtp_key=tmp_path / "key.pem", smtp_threads=1,
        smtp_sink_address="127.0.0.1", smtp_sink_port=sink.port,
    )  # fmt: skip
    start(programs, sink)
    start(programs, relay)
    relay.wait_ready()
    # Connect by IP address, but verify the certificate against its host name.
    with smtplib.SMTP("127.0.0.1", relay.port, timeout=MAX_WAIT_S) as client:
        client._host = "relay.test"
        client.starttls(context=trust)
        assert "starttls" not in client.esmtp_features
        client.sendmail("ada@example.org", ["one@example.com"], CONTENT)
    with smtplib.SMTP_SSL(
        "127.0.0.1", secure_port, timeout=MAX_WAIT_S, context=without_hostname_check(trust)
    ) as client:
        client.sendmail("ada@example.org", ["two@example.com"], CONTENT)
    wait_until(lambda: len(sink.notes()) == 2, "both messages")
    for content in sink.contents():
        assert b"with ESMTPS" in content

    def versions() -> list[str]:
        return [event["tls_version"] for event in relay.events("session.closed") if event["session_messages"]]

    wait_until(lambda: versions() == ["TLSv1.3", "TLSv1.3"], "both sessions to be logged")


def without_hostname_check(trust: ssl.SSLContext) -> ssl.SSLContext:
    trust.check_hostname = False
    return trust


def test_implicit_tls_port_disconnects_client_outside_ip_allowlist_before_handshake(
    programs: ExitStack, tmp_path: Path
) -> None:
    trustme.CA().issue_cert("relay.test").private_key_and_cert_chain_pem.write_to_path(str(tmp_path / "both.pem"))
    secure_port = free_port()
    relay = Relay(
        tmp_path, f"embedded://{tmp_path / 'queue'}", command="receive", smtp_secure_port=secure_port, smtp_threads=1,
        smtp_certificate=tmp_path / "both.pem", smtp_key=tmp_path / "both.pem",
        **{f"smtp_range@{secure_port}": "10.0.0.0/8"},
    )  # fmt: skip
    start(programs, relay)
    relay.wait_ready()
    with RawSmtpClient(secure_port) as wire:
        assert wire.greeting == ""


def test_separate_receive_and_deliver_processes_relay_through_shared_queue(programs: ExitStack, tmp_path: Path) -> None:
    address, sink = f"embedded://{tmp_path / 'queue'}", Sink(tmp_path)
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
    receive = Relay(tmp_path / "a", address, command="receive", rabbitmq_inbox="outbox")
    deliver = Relay(
        tmp_path / "b", address, command="deliver", rabbitmq_inbox="outbox",
        smtp_sink_address="127.0.0.1", smtp_sink_port=sink.port,
    )  # fmt: skip
    for program in (sink, receive, deliver):
        start(programs, program)
    receive.wait_ready()
    deliver.wait_ready()
    with RawSmtpClient(receive.port) as wire:
        wire.say("EHLO client.test")
        wire.say("MAIL FROM:<ada@example.org>")
        wire.say("RCPT TO:<grace@example.com>")
        assert wire.data(CONTENT).startswith("250")
    wait_until(lambda: len(sink.notes()) == 1, "the message")
    assert deliver.greeting() == ""
    assert receive.stop() == 0
    assert deliver.stop() == 0


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can switch users")
def test_all_processes_drop_root_and_restarted_worker_keeps_its_port(programs: ExitStack, open_folder: Path) -> None:
    queue = open_folder / "queue"
    queue.mkdir()
    os.chown(queue, 65534, 65534)
    relay = Relay(open_folder, f"embedded://{queue}", command="receive", user="nobody", smtp_threads=1)
    relay.python, relay.environment = world_readable_python()
    start(programs, relay)
    relay.wait_ready()
    assert relay.process is not None
    for pid in (relay.process.pid, *relay.worker_pids("receive")):
        uids = next(line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith("Uid:"))
        assert set(uids.split()[1:]) == {"65534"}
    [pid] = relay.worker_pids("receive")
    os.kill(pid, 9)
    wait_until(lambda: pid not in relay.worker_pids("receive") and relay.greeting().startswith("220"), "a new worker")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can switch users")
def test_unreadable_run_directory_file_exits_77_with_clear_error(programs: ExitStack, open_folder: Path) -> None:
    """The error names the file, without a traceback. Status 77 means that a restart would not help."""
    slots = open_folder / "instance" / "slots"
    slots.parent.mkdir()
    slots.touch(0o600)
    relay = Relay(open_folder, "amqp://127.0.0.1:1/", command="receive", user="nobody", smtp_threads=1)
    relay.python, relay.environment = world_readable_python()
    start(programs, relay)
    assert relay.wait() == 77
    assert f"mtaq: {slots}: Permission denied" in relay.log.read_text()
    assert "Traceback" not in relay.log.read_text()


def world_readable_python() -> tuple[list[str], dict[str, str]]:
    """Return an interpreter that other users can run, and the environment that it needs to find our packages."""
    if all(parent.stat().st_mode & 0o005 == 0o005 for parent in Path(sys.executable).resolve().parents):
        return [sys.executable], {}
    system = f"/usr/bin/python{sys.version_info.major}.{sys.version_info.minor}"
    if not Path(system).exists():
        pytest.skip(f"{sys.executable} is for its owner alone, and there is no {system}")
    return [system], {"PYTHONPATH": ":".join(path for path in sys.path if path.endswith("site-packages"))}
