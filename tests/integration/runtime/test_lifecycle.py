"""The life cycle of an instance: startup errors, signals, reloads and health."""

from __future__ import annotations

import os
import signal
import socket
import sqlite3
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import trustme

from mtaq.config.process import cpu_count, limit_workers
from tests.support.instance import ROOT, Relay, free_port, wait_until
from tests.support.raw_smtp import RawSmtpClient
from tests.support.waiting import MAX_WAIT_S

CONTENT = b"Subject: hello\r\n\r\nhello\r\n"


@pytest.fixture
def relay(tmp_path: Path) -> Iterator[Relay]:
    """A receive-only relay on the embedded queue; each test starts it."""
    relay = Relay(tmp_path, f"embedded://{tmp_path / 'queue'}", command="receive", smtp_threads=1)
    yield relay
    relay.cleanup()


def mtaq(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run an mtaq command to completion."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("MTAQ_")}
    return subprocess.run(
        [sys.executable, "-m", "mtaq", *arguments],
        capture_output=True, text=True, env=environment, timeout=MAX_WAIT_S, cwd=ROOT,
    )  # fmt: skip


def test_startup_reports_all_configuration_errors_with_line_numbers(relay: Relay) -> None:
    relay.options |= {"smtp-prot": 25, "smtp-maxsize": "ten", "smtp-range": "10.0.0.0/33", "retry-interval": "x"}
    relay.write_configuration()
    result = mtaq("receive", "--config", str(relay.configuration))
    assert result.returncode == 78
    lines = relay.configuration.read_text().splitlines()
    for key, suggestion in (
        ("smtp-prot", "smtp-port"),
        ("smtp-maxsize", ""),
        ("smtp-range", ""),
        ("retry-interval", ""),
    ):
        number = next(number for number, line in enumerate(lines, 1) if line.startswith(f"{key}:"))
        [is_error_logged] = [
            line for line in result.stderr.splitlines() if f"{relay.configuration}:{number}: {key}: " in line
        ]
        assert suggestion in is_error_logged
    assert relay.greeting() == ""


def test_startup_fails_and_names_smtp_port_already_in_use(relay: Relay) -> None:
    relay.start()
    relay.wait_ready()
    result = mtaq("receive", "--config", str(relay.configuration))
    assert result.returncode == 71
    assert str(relay.port) in result.stderr
    assert "Traceback" not in result.stderr


def test_sigterm_lets_active_transaction_finish_and_sends_421_to_idle_clients(relay: Relay) -> None:
    relay.start()
    relay.wait_ready()
    assert relay.process is not None
    with RawSmtpClient(relay.port) as idle, RawSmtpClient(relay.port) as busy:
        idle.say("EHLO client.test")
        busy.say("EHLO client.test")
        busy.say("MAIL FROM:<ada@example.org>")
        busy.say("RCPT TO:<grace@example.com>")
        assert busy.say("DATA").startswith("354")
        relay.process.terminate()
        assert idle.reply().startswith("421 4.3.2")
        busy.send(CONTENT + b".\r\n")
        assert busy.reply().startswith("250-2.6.0 accepted")
        assert busy.reply().startswith("421 4.3.2")
        assert busy.reply() == ""
    assert relay.wait() == 0


def test_second_sigterm_exits_without_waiting_for_transactions(relay: Relay) -> None:
    relay.start()
    relay.wait_ready()
    assert relay.process is not None
    with RawSmtpClient(relay.port) as busy:
        busy.say("EHLO client.test")
        busy.say("MAIL FROM:<ada@example.org>")
        busy.say("RCPT TO:<grace@example.com>")
        busy.say("DATA")
        relay.process.terminate()
        wait_until(lambda: relay.events("service.stopping"), "the first SIGTERM to be seen")
        relay.process.terminate()
        relay.wait(10)
    assert not relay.worker_pids("receive")


def test_reload_applies_live_settings_keeps_sessions_and_logs_keys_that_need_restart(relay: Relay) -> None:
    relay.start()
    relay.wait_ready()
    with RawSmtpClient(relay.port) as before:
        assert "SIZE 104857600" in before.say("EHLO client.test")
        relay.options |= {"smtp-maxsize": "1MB", "smtp-connections-in": 7}
        relay.write_configuration()
        assert mtaq("reload", "--config", str(relay.configuration)).returncode == 0
        loaded = wait_until(lambda: [e for e in relay.events("config.loaded") if e.get("changed")], "the reload")
        assert "smtp-maxsize" in loaded[-1]["changed"]
        assert "smtp-connections-in" in loaded[-1]["needs_restart"]

        def is_new_size_advertised() -> bool:
            with RawSmtpClient(relay.port) as after:
                return "SIZE 1048576" in after.say("EHLO client.test")

        wait_until(is_new_size_advertised, "the new size to be announced")
        assert before.say("NOOP").startswith("250")


def test_reload_with_invalid_configuration_keeps_previous_settings(relay: Relay) -> None:
    relay.start()
    relay.wait_ready()
    relay.options |= {"smtp-maxsize": "many"}
    relay.write_configuration()
    assert mtaq("reload", "--config", str(relay.configuration)).returncode == 78
    assert relay.process is not None
    relay.process.send_signal(signal.SIGHUP)
    [rejection] = wait_until(lambda: relay.events("config.refused"), "the rejection to be logged")
    assert "smtp-maxsize" in rejection["error"]
    with RawSmtpClient(relay.port) as client:
        assert "SIZE 104857600" in client.say("EHLO client.test")


def test_killed_worker_is_restarted_on_same_port(relay: Relay) -> None:
    relay.start()
    relay.wait_ready()
    [pid] = relay.worker_pids("receive")
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: pid not in relay.worker_pids("receive") and relay.worker_pids("receive"), "another worker")
    wait_until(lambda: relay.greeting().startswith("220"), "the port to answer")


def test_default_worker_count_splits_cpus_between_receive_and_deliver(tmp_path: Path) -> None:
    relay = Relay(tmp_path, f"embedded://{tmp_path / 'queue'}")
    del relay.options["smtp-threads"]
    try:
        relay.start()
        relay.wait_ready()
        half = max(1, limit_workers(cpu_count()) // 2)
        assert [len(relay.worker_pids(role)) for role in ("receive", "deliver")] == [half, half]
        policies = [os.sched_getscheduler(relay.worker_pids(role)[0]) for role in ("receive", "deliver")]
        assert policies == [os.SCHED_OTHER, os.SCHED_BATCH] or os.sched_getscheduler(0) != os.SCHED_OTHER
        relay.options["smtp-connections-in"] = 7
        relay.write_configuration()
        assert mtaq("reload", "--config", str(relay.configuration)).returncode == 0
        loaded = wait_until(lambda: [e for e in relay.events("config.loaded") if e.get("needs_restart")], "the reload")
        assert loaded[-1]["needs_restart"] == "smtp-connections-in"
    finally:
        relay.cleanup()


def test_health_command_exit_status_shows_whether_relay_is_running(relay: Relay) -> None:
    relay.write_configuration()
    assert mtaq("health", "--config", str(relay.configuration)).returncode == 69
    relay.start()
    relay.wait_ready()
    assert mtaq("health", "--config", str(relay.configuration)).returncode == 0


@pytest.mark.real_startup
def test_broker_password_stays_out_of_process_list_and_log(tmp_path: Path) -> None:
    address = "amqp://mtaq:Zeph1r-secret@127.0.0.1:1/"
    relay = Relay(tmp_path, address, command="receive", smtp_threads=1)
    try:
        relay.start()
        wait_until(lambda: relay.events("broker.lost"), "the workers to have tried")
        for pid in relay.worker_pids("receive"):
            assert b"Zeph1r" not in Path(f"/proc/{pid}/cmdline").read_bytes()
        assert "Zeph1r" not in relay.log.read_text()
    finally:
        relay.cleanup()


def test_client_over_connection_limit_gets_421_until_a_slot_is_free(tmp_path: Path) -> None:
    relay = Relay(
        tmp_path,
        f"embedded://{tmp_path / 'queue'}",
        command="receive",
        smtp_connections_in=2,
        smtp_connections_wait=1,
        smtp_threads=2,
    )
    try:
        relay.start()
        relay.wait_ready()
        with RawSmtpClient(relay.port) as first, RawSmtpClient(relay.port) as second:
            assert first.greeting.startswith("220")
            assert second.greeting.startswith("220")
            with RawSmtpClient(relay.port) as third:
                assert third.greeting.startswith("421 4.7.0")
        wait_until(lambda: relay.greeting().startswith("220"), "a slot to be free")
    finally:
        relay.cleanup()


def test_client_outside_ip_allowlist_gets_554_and_is_disconnected(tmp_path: Path) -> None:
    relay = Relay(tmp_path, f"embedded://{tmp_path / 'queue'}", command="receive", smtp_threads=1, smtp_range="")
    try:
        relay.start()
        relay.wait_ready()
        with RawSmtpClient(relay.port) as client:
            assert client.greeting.startswith("554 5.7.1")
            assert client.reply() == ""
    finally:
        relay.cleanup()


def test_startup_fails_cleanly_on_journal_from_newer_version(tmp_path: Path) -> None:
    relay = Relay(tmp_path, f"embedded://{tmp_path / 'queue'}", command="deliver", smtp_threads=1)
    journal = tmp_path / "data" / "journal"
    journal.mkdir(parents=True)
    with closing(sqlite3.connect(journal / "journal.db")) as database:
        database.execute("PRAGMA user_version = 99")
    try:
        relay.start()
        assert relay.wait() == 78
        assert "newer" in relay.log.read_text()
        assert "Traceback" not in relay.log.read_text()
    finally:
        relay.cleanup()


def test_startup_fails_and_names_log_file_that_cannot_be_opened(relay: Relay, tmp_path: Path) -> None:
    log = tmp_path / "absent" / "mtaq.log"
    relay.options["application-log"] = log
    relay.write_configuration()
    result = mtaq("receive", "--config", str(relay.configuration))
    assert result.returncode == 71
    assert result.stderr == f"mtaq: {log}: No such file or directory\n"


def test_startup_fails_and_names_metrics_port_already_in_use(relay: Relay) -> None:
    with socket.create_server(("127.0.0.1", relay.metrics_port)):
        relay.write_configuration()
        result = mtaq("receive", "--config", str(relay.configuration))
    assert result.returncode == 71
    assert result.stderr.splitlines()[-1].startswith(f"mtaq: cannot listen on 127.0.0.1:{relay.metrics_port}: ")


def test_worker_that_cannot_open_file_in_run_directory_logs_path_without_traceback(relay: Relay) -> None:
    (relay.directory / "instance" / "slots").mkdir(parents=True)
    relay.start()
    wait_until(lambda: len(relay.events("worker.died")) > 1, "the second try")
    assert relay.stop() == 0
    text = relay.log.read_text()
    assert f"mtaq: {relay.directory}/instance/slots: Is a directory" in text
    assert "Traceback" not in text


@pytest.mark.real_startup
def test_worker_that_cannot_write_metrics_logs_path_without_traceback(relay: Relay) -> None:
    relay.start()
    relay.wait_ready()
    directory = relay.directory / "instance" / "metrics-receive"
    directory.rename(directory.with_name("away"))
    [pid] = relay.worker_pids("receive")
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: 71 in [event.get("status") for event in relay.events("worker.died")], "a worker to give up")
    directory.with_name("away").rename(directory)
    wait_until(lambda: relay.greeting().startswith("220"), "a worker that has its files")
    text = relay.log.read_text()
    assert f"mtaq: {directory}/" in text
    assert "Traceback" not in text


def test_corrupt_journal_is_reported_without_traceback(tmp_path: Path) -> None:
    journal = tmp_path / "data" / "journal"
    journal.mkdir(parents=True)
    relay = Relay(tmp_path, f"embedded://{tmp_path / 'queue'}", command="deliver", smtp_threads=1)
    relay.start()
    try:
        wait_until(lambda: any(journal.iterdir()), "the journal")
        assert relay.stop() == 0
        for path in journal.iterdir():
            if path.is_file() and path.stat().st_size:
                path.write_bytes(b"no database " * 1000)
        relay.start()
        wait_until(lambda: relay.events("worker.died") or relay.process.poll(), "the worker to exit")
        relay.stop()
        assert str(journal) in relay.log.read_text()
        assert "Traceback" not in relay.log.read_text()
    finally:
        relay.cleanup()


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
@pytest.mark.real_startup
def test_during_startup_sigterm_and_sigint_exit_cleanly_and_sighup_does_not_exit(
    relay: Relay, signum: signal.Signals
) -> None:
    relay.start()
    assert relay.process is not None
    wait_until((relay.directory / "instance" / "receive.pid").exists, "the pid file")
    os.killpg(relay.process.pid, signum)
    if signum is signal.SIGHUP:
        relay.wait_ready()
        assert relay.stop() == 0
    else:
        assert relay.wait() == 0
    assert "Traceback" not in relay.log.read_text()


@pytest.mark.real_startup
def test_ctrl_c_while_worker_is_starting_exits_without_traceback(relay: Relay) -> None:
    relay.start()
    assert relay.process is not None
    wait_until(lambda: relay.events("worker.started"), "the worker")
    os.killpg(relay.process.pid, signal.SIGINT)
    assert relay.wait() == 0
    assert "Traceback" not in relay.log.read_text()


def test_workers_of_killed_supervisor_release_port_and_finish_active_transaction(relay: Relay) -> None:
    relay.start()
    relay.wait_ready()
    assert relay.process is not None
    [pid] = relay.worker_pids("receive")
    with RawSmtpClient(relay.port) as busy:
        busy.say("EHLO client.test")
        busy.say("MAIL FROM:<ada@example.org>")
        busy.say("RCPT TO:<grace@example.com>")
        assert busy.say("DATA").startswith("354")
        relay.process.kill()
        relay.process.wait()
        wait_until(lambda: not relay.greeting(), "the port to be given up")
        relay.start()
        relay.wait_ready()
        busy.send(CONTENT + b".\r\n")
        assert busy.reply().startswith("250-2.6.0 accepted")
        assert busy.reply().startswith("421 4.3.2")
    wait_until(lambda: not Path(f"/proc/{pid}").exists(), "the old worker to end")


def write_certificate(path: Path) -> str:
    """Write a new certificate and its key to *path*, and return the certificate as PEM."""
    issued = trustme.CA().issue_cert("relay.test")
    issued.private_key_and_cert_chain_pem.write_to_path(str(path))
    return issued.cert_chain_pems[0].bytes().decode().strip()


def test_worker_survives_reload_after_certificate_file_is_deleted(relay: Relay, tmp_path: Path) -> None:
    """It keeps serving STARTTLS, and still exits with its supervisor."""
    old, new = tmp_path / "old.pem", tmp_path / "new.pem"
    write_certificate(old)
    write_certificate(new)
    relay.options |= {"smtp-certificate": old, "smtp-key": old}
    relay.start()
    relay.wait_ready()
    assert relay.process is not None
    relay.options |= {"smtp-certificate": new, "smtp-key": new}
    relay.write_configuration()
    old.unlink()
    relay.process.send_signal(signal.SIGHUP)

    def is_error_logged() -> bool:
        with RawSmtpClient(relay.port) as client:
            client.say("EHLO client.test")
            assert client.say("STARTTLS").startswith("220")
        return bool(relay.events("certificate.refused"))

    wait_until(is_error_logged, "the worker to log the error")
    [rejection] = relay.events("certificate.refused")
    assert str(old) in rejection["error"]
    assert relay.greeting().startswith("220")
    [pid] = relay.worker_pids("receive")
    relay.process.kill()
    relay.process.wait()
    wait_until(lambda: not Path(f"/proc/{pid}").exists(), "the worker to end with its supervisor")


def test_failed_reload_in_worker_keeps_old_settings_and_leaves_no_orphan_process(relay: Relay, tmp_path: Path) -> None:
    path = tmp_path / "both.pem"
    write_certificate(path)
    relay.options |= {"smtp-certificate": path, "smtp-key": path}
    relay.start()
    relay.wait_ready()
    assert relay.process is not None
    relay.options |= {"smtp-tls-min": "1.3", "smtp-maxsize": "1MB"}
    relay.write_configuration()
    path.unlink()
    relay.process.send_signal(signal.SIGHUP)
    [rejection] = wait_until(lambda: relay.events("config.refused"), "the worker to log the error")
    assert str(path) in rejection["error"]
    with RawSmtpClient(relay.port) as client:
        assert "SIZE 104857600" in client.say("EHLO client.test")
        assert client.say("STARTTLS").startswith("220")
    [pid] = relay.worker_pids("receive")
    relay.process.kill()
    relay.process.wait()
    wait_until(lambda: not Path(f"/proc/{pid}").exists(), "the worker to end with its supervisor")


def test_renewed_certificate_is_served_after_reload(relay: Relay, tmp_path: Path) -> None:
    path, secure_port = tmp_path / "both.pem", free_port()
    write_certificate(path)
    relay.options |= {"smtp-certificate": path, "smtp-key": path, "smtp-secure-port": secure_port}
    relay.start()
    relay.wait_ready()
    renewed = write_certificate(path)
    assert mtaq("reload", "--config", str(relay.configuration)).returncode == 0

    def is_renewed_served() -> bool:
        return ssl.get_server_certificate(("127.0.0.1", secure_port)).strip() == renewed

    wait_until(is_renewed_served, "the new certificate")
