"""``mtaq send`` and its sendmail aliases against a real sink, including the examples in the guide."""

from __future__ import annotations

import argparse
import getpass
import io
import os
import platform
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trustme

from mtaq.cli.main import main
from mtaq.cli.sendmail import server as send_server
from mtaq.cli.sendmail import session
from mtaq.cli.sendmail.command import NO_USER
from mtaq.cli.sink.script import expand_shorthand_options
from mtaq.runtime import exits
from tests.benchmarks.postfix import Postfix, can_run_postfix
from tests.support.guide import commands, section
from tests.support.in_process_sink import RunningSink
from tests.support.inbound_relay import messages
from tests.support.instance import Relay, free_port, wait_until
from tests.support.raw_smtp import RawSmtpClient
from tests.support.waiting import MAX_WAIT_S

MESSAGE = (
    b"Date: d\nFrom: f@x.test\nMessage-ID: m\nTo: to@x.test\nBcc: Secret <bcc@x.test>\nSubject: test\n\n.dot\n.\nrest\n"
)

Start = Callable[..., RunningSink]
Send = Callable[..., int]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Start sinks. *replies* have the syntax of ``--reply``."""
    started: list[RunningSink] = []

    def start_one(
        *replies: str, percent: float = 100, certificate: Path | None = None, script: str = ""
    ) -> RunningSink:
        directory = tmp_path / str(len(started))
        directory.mkdir()
        rules = "\n".join((script, *expand_shorthand_options(replies, [], [])))
        started.append(RunningSink(directory, certificate, percent=percent, script=rules, log_all=bool(script)))
        return started[-1]

    yield start_one
    for sink in started:
        sink.stop()


@pytest.fixture
def send(monkeypatch: pytest.MonkeyPatch) -> Send:
    """Run `mtaq send` with a message on its standard input."""

    def run(*arguments: str, message: bytes = MESSAGE) -> int:
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(message)))
        return main(["send", *arguments])

    return run


def server_option(sink: RunningSink) -> list[str]:
    return ["--server", f"127.0.0.1:{sink.port}"]


def test_send_submits_message_up_to_lone_dot_and_prints_server_reply(
    start: Start, send: Send, capsys: pytest.CaptureFixture[str]
) -> None:
    sink = start("message=250 2.6.0 relay.abc.1 for <a@x.test>")
    assert send(*server_option(sink), "-f", "f@x.test", "a@x.test", "B <b@x.test>", "a@x.test") == exits.OK
    assert sink.contents() == [MESSAGE.partition(b"\n.\n")[0].replace(b"\n", b"\r\n") + b"\r\n"]
    [note] = sink.notes()
    assert (note["reverse-path"], note["forward-paths"]) == ("f@x.test", ["a@x.test", "b@x.test"])
    assert capsys.readouterr().out == "2.6.0 relay.abc.1 for <a@x.test>\n"


def test_send_retries_when_local_relay_refuses_first_connection(
    start: Start, send: Send, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Mail from local programs must not be lost while the relay restarts."""
    sink = start()
    connect, refused = session.connect_socket, [ConnectionRefusedError()]

    async def connect_later(host: str, port: int) -> socket.socket:
        if refused:
            raise refused.pop()
        return await connect(host, port)

    monkeypatch.setattr(session, "connect_socket", connect_later)
    assert send("--smtp-ip=127.0.0.1", f"--smtp-port={sink.port}", "a@x.test") == exits.OK
    assert len(sink.contents()) == 1


def test_send_command_i_option_treats_lone_dot_as_content(start: Start, send: Send) -> None:
    sink = start()
    assert send(*server_option(sink), "-i", "a@x.test") == exits.OK
    assert send(*server_option(sink), "-oi", "a@x.test") == exits.OK
    assert sink.contents() == [MESSAGE.replace(b"\n", b"\r\n")] * 2


def test_send_command_t_option_reads_recipients_from_headers_and_strips_bcc(start: Start, send: Send) -> None:
    sink = start()
    assert send(*server_option(sink), "-t", "a@x.test") == exits.OK
    assert sink.notes()[0]["forward-paths"] == ["a@x.test", "to@x.test", "bcc@x.test"]
    assert b"bcc" not in sink.contents()[0].lower()
    assert send(*server_option(sink), "-t", message=b"Subject: nobody\n\n") == exits.DATA


def test_send_adds_headers_and_local_sender_to_bare_text(start: Start, send: Send) -> None:
    sink = start()
    assert send(*server_option(sink), "a@x.test", message=b"just text\n") == exits.OK
    [content] = sink.contents()
    assert content.endswith(b"\r\n\r\njust text\r\n")
    assert sink.notes()[0]["reverse-path"].startswith(f"{getpass.getuser()}@")
    assert f"From: {getpass.getuser()}@".encode() in content


@pytest.mark.parametrize("text", ["", "<>"])
def test_send_command_f_option_accepts_null_sender(start: Start, send: Send, text: str) -> None:
    sink = start()
    assert send(*server_option(sink), "-f", text, "a@x.test") == exits.OK
    assert sink.notes()[0]["reverse-path"] == ""


def test_send_passes_quoted_and_utf8_addresses_unchanged(start: Start, send: Send) -> None:
    sink = start()
    unusual = ['"a b"@x.test', "a,b@x.test", "jörg@bücher.test"]
    assert send(*server_option(sink), *unusual, message="Subject: grün\n\n".encode()) == exits.OK
    [note] = sink.notes()
    assert note["forward-paths"] == unusual
    assert note["smtputf8"]
    assert note["body"] == "8bitmime"


def test_send_uses_starttls_without_verifying_certificate(start: Start, send: Send, tmp_path: Path) -> None:
    certificate = tmp_path / "sink.pem"
    trustme.CA().issue_cert("sink.test").private_key_and_cert_chain_pem.write_to_path(certificate)
    sink = start(certificate=certificate)
    assert send(*server_option(sink), "a@x.test") == exits.OK
    assert sink.notes()[0]["tls"]["version"] == "TLSv1.3"


@pytest.mark.parametrize(
    ("reply", "status"),
    [
        ("connect=554 5.7.1 no", exits.UNAVAILABLE),
        ("connect=421 4.3.2 later", exits.TEMPORARY),
        ("mail=550 5.7.1 no", exits.UNAVAILABLE),
        ("mail=451 4.3.0 later", exits.TEMPORARY),
        ("rcpt=550 5.1.1 unknown", NO_USER),
        ("rcpt=450 4.2.0 later", exits.TEMPORARY),
        ("data=554 5.3.0 no", exits.UNAVAILABLE),
        ("message=552 5.3.4 too big", exits.UNAVAILABLE),
        ("message=451 4.3.0 later", exits.TEMPORARY),
    ],
)
def test_send_maps_smtp_rejections_to_exit_status_and_prints_reply(
    start: Start, send: Send, capsys: pytest.CaptureFixture[str], reply: str, status: int
) -> None:
    sink = start(reply)
    assert send(*server_option(sink), "a@x.test", "b@x.test") == status
    assert reply.partition("=")[2] in capsys.readouterr().err
    assert sink.contents() == []


def test_send_exits_unavailable_when_ehlo_and_helo_are_rejected(start: Start, send: Send) -> None:
    assert send(*server_option(start("ehlo=502 5.5.1 no")), "a@x.test") == exits.UNAVAILABLE


def test_send_delivers_to_accepted_recipients_and_reports_rejected_ones(
    start: Start, send: Send, capsys: pytest.CaptureFixture[str]
) -> None:
    sink = start("rcpt=550 5.1.1 unknown", percent=50)
    assert send(*server_option(sink), "a@x.test", "b@x.test") == NO_USER
    assert sink.notes()[0]["forward-paths"] == ["a@x.test"]
    errors = capsys.readouterr().err
    assert "b@x.test: 550 5.1.1 unknown" in errors
    assert "sent to the other recipients" in errors


@pytest.fixture
def sendmail(start: Start, tmp_path: Path) -> tuple[RunningSink, Callable[..., subprocess.CompletedProcess[str]]]:
    """A sink, and a function that runs ``mtaq`` through a symlink with one of sendmail's names."""
    sink = start()
    config = tmp_path / "mtaq.conf"
    config.write_text(f"smtp-port: {sink.port}\nsmtp-certificate: /nowhere/certificate.pem\n")

    def call(name: str, *arguments: str, text: str = "") -> subprocess.CompletedProcess[str]:
        link = tmp_path / name
        if not link.is_symlink():
            link.symlink_to(Path(sys.executable).parent / "mtaq")
        environment = os.environ | {"LOGNAME": "ada", "PATH": "/usr/bin:/bin"}
        command = [link, f"--config={config}", *arguments]
        return subprocess.run(command, input=text, env=environment, capture_output=True, text=True, timeout=60)

    return sink, call


def test_sendmail_alias_accepts_cron_arguments_and_prints_nothing(sendmail: Any) -> None:
    sink, call = sendmail
    report = "From: root (Cron Daemon)\nTo: root,b@x.test\nBcc: c@x.test\nSubject: Cron\n\ndone\n"
    result = call("sendmail", "-i", "-FCronDaemon", "-B8BITMIME", "-oem", "root,b@x.test", text=report)
    assert (result.returncode, result.stdout, result.stderr) == (exits.OK, "", "")
    hostname = platform.node()
    assert sink.notes()[0]["forward-paths"] == [f"root@{hostname}", "b@x.test"]
    assert (
        f"From: root@{hostname} (Cron Daemon)\r\nTo: root@{hostname},b@x.test\r\nSubject: Cron".encode()
        in sink.contents()[0]
    )


def test_sendmail_alias_handles_newaliases_queue_run_and_verify_modes(sendmail: Any) -> None:
    _, call = sendmail
    assert call("newaliases").returncode == exits.OK
    assert call("sendmail", "-q15m").returncode == exits.OK
    assert call("sendmail", "-bd").returncode == exits.USAGE
    verified = call("sendmail", "-bv", "a@x.test", "b@x.test")
    assert (verified.returncode, [line.split(":")[0] for line in verified.stdout.splitlines()]) == (
        0,
        ["a@x.test", "b@x.test"],
    )


def test_sendmail_bs_speaks_smtp_on_stdin(sendmail: Any) -> None:
    """PHP frameworks use this mode."""
    sink, call = sendmail
    dialog = "EHLO x\r\nMAIL FROM:<a@x.test>\r\nRCPT TO:<b@x.test>\r\nDATA\r\nSubject: x\r\n\r\n..dot\r\n.\r\n"
    result = call("sendmail", "-bs", "-i", text=dialog)
    codes = [line[:3] for line in result.stdout.splitlines() if line[3:4] == " "]
    assert (result.returncode, codes) == (exits.OK, ["220", "250", "250", "250", "354", "250", "221"])
    assert sink.contents() == [b"Subject: x\r\n\r\n.dot\r\n"]
    result = call("sendmail", "-bs", f"--smtp-port={free_port()}")
    assert (result.returncode, result.stdout[:4]) == (exits.TEMPORARY, "421 ")


def test_mailq_lists_queues_and_sendmail_q_flushes_outbox(tmp_path: Path, sendmail: Any) -> None:
    _, call = sendmail
    directories = {"run-directory": "run", "data-directory": "data"}
    lines = [
        f"rabbitmq-address: embedded://{tmp_path}/queue",
        *(f"{key}: {tmp_path}/{directories[key]}" for key in directories),
    ]
    (tmp_path / "mtaq.conf").write_text("\n".join(lines))
    listed = call("mailq")
    assert (listed.returncode, "outbox" in listed.stdout) == (exits.OK, True), listed.stderr
    flushed = call("sendmail", "-q")
    assert (flushed.returncode, "outbox" in flushed.stderr) == (exits.CANNOT_CREATE, True)  # no relay has declared it


def test_send_passes_dsn_options_for_every_recipient(start: Start, send: Send) -> None:
    sink = start(script="recipients: 1")
    assert (
        send(*server_option(sink), "-N", "success,failure", "-Rhdrs", "-V", "id=1", "a@x.test", "b@x.test") == exits.OK
    )
    for note in sink.notes():
        expected = {note["forward-paths"][0]: {"notify": ["SUCCESS", "FAILURE"]}}
        assert note["dsn"] == {"ret": "HDRS", "envid": "id=1", "recipients": expected}
    assert len(sink.notes()) == 2
    assert send(*server_option(sink), "-N", "sometimes", "a@x.test") == exits.USAGE


RECIPIENTS = [f"p{number}@x.test" for number in range(250)]
TO_ALL = b"To: p1@X.test, p2@x.test\nBcc: " + b",\n ".join(each.encode() for each in RECIPIENTS) + b"\n\nhello\n"


def delivered_recipients(sink: RunningSink) -> list[str]:
    """Return the recipients of all messages at the sink, including duplicates."""
    return sorted(path for note in sink.notes() for path in note["forward-paths"])


def test_send_t_option_finds_all_recipients_in_very_large_header(start: Start, send: Send) -> None:
    sink = start()
    many = [f"b{number}@x.test" for number in range(1_005)]
    fields = b"X-Filler: x\n" * 1_100 + b"X-Long: " + b"x\n " * 100_000
    message = b"To: to@x.test\n" + fields + b"\nBcc: " + ", ".join(many).encode() + b"\n\nhello\n"
    assert send(*server_option(sink), "-t", message=message) == exits.OK
    assert delivered_recipients(sink) == sorted([*many, "to@x.test"])
    assert b"b7@" not in sink.contents()[0]


@pytest.mark.parametrize("recipients", [1, 3, 100, 249])
@pytest.mark.parametrize("without", ["", "without: PIPELINING"])
def test_send_splits_recipients_over_server_limit_into_transactions_on_one_connection(
    start: Start, send: Send, recipients: int, without: str
) -> None:
    sink = start(script=f"recipients: {recipients}\n{without}")
    assert send(*server_option(sink), "-t", "p3@x.test", message=TO_ALL) == exits.OK
    assert delivered_recipients(sink) == sorted(RECIPIENTS)
    assert len(sink.notes()) == -(-len(RECIPIENTS) // recipients)
    assert len({note["connection"] for note in sink.notes()}) == 1


def test_send_command_retries_with_fewer_recipients_after_too_many_recipients_reply_to_data(
    start: Start, send: Send
) -> None:
    sink = start(script="recipients: 100\ndata message=1: 554 5.5.0 too many recipients")
    assert send(*server_option(sink), *RECIPIENTS) == exits.OK
    assert delivered_recipients(sink) == sorted(RECIPIENTS)


def test_send_distinguishes_full_mailbox_from_recipient_limit(
    start: Start, send: Send, capsys: pytest.CaptureFixture[str]
) -> None:
    """Both are 452. Without an enhanced status code, only a retry tells them apart."""
    sink = start(script="rcpt to=p7@*: 452 mailbox full\nrcpt to=p9@*: 452 4.2.2 mailbox full")
    assert send(*server_option(sink), *RECIPIENTS) == exits.TEMPORARY
    assert delivered_recipients(sink) == sorted(set(RECIPIENTS) - {"p7@x.test", "p9@x.test"})
    assert sorted(capsys.readouterr().err.splitlines()) == [
        "mtaq send: p7@x.test: 452 mailbox full",
        "mtaq send: p9@x.test: 452 4.2.2 mailbox full",
        "mtaq send: sent to the other recipients (248)",
    ]


@pytest.mark.parametrize("rule", ["mail message=2: 421 4.3.2 enough", "rcpt message=2: drop", "messages: 1"])
def test_send_reconnects_when_server_closes_connection_between_transactions(
    start: Start, send: Send, rule: str
) -> None:
    sink = start(script=f"recipients: 100\n{rule}")
    assert send(*server_option(sink), *RECIPIENTS) == exits.OK
    assert delivered_recipients(sink) == sorted(RECIPIENTS)


@pytest.mark.parametrize(
    ("rule", "status", "uncertain_count", "unsent_count"),
    [
        ("message message=2: drop", exits.TEMPORARY, 100, 50),
        ("message message=2: 451 4.3.0 later", exits.TEMPORARY, 0, 150),
        ("mail message=2: 550 5.7.1 no", exits.UNAVAILABLE, 0, 150),
        ("mail message=2: drop\nconnect connection=2-: drop", exits.TEMPORARY, 0, 150),
    ],
)
def test_send_reports_unsent_and_uncertain_recipients_after_partial_failure(
    start: Start,
    send: Send,
    capsys: pytest.CaptureFixture[str],
    rule: str,
    status: int,
    uncertain_count: int,
    unsent_count: int,
) -> None:
    sink = start(script=f"recipients: 100\n{rule}")
    assert send(*server_option(sink), *RECIPIENTS) == status
    assert delivered_recipients(sink) == sorted(RECIPIENTS[:100])
    *lines, last = capsys.readouterr().err.splitlines()
    assert last == "mtaq send: sent to the other recipients (100)"
    assert [line.split(": ")[1] for line in lines] == RECIPIENTS[100:]
    assert sum(": may have received the message: " in line for line in lines) == uncertain_count
    assert sum(": not sent: " in line for line in lines) == unsent_count


def test_send_reports_unsent_and_uncertain_recipients_on_ctrl_c(start: Start) -> None:
    sink = start(script="recipients: 2\nmessage message=2: stall")
    command = [sys.executable, "-m", "mtaq", "send", *server_option(sink), *RECIPIENTS[:5]]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdin is not None
        process.stdin.close()
        process.stdin = None
        wait_until(lambda: sink.log.exists() and "stall" in sink.log.read_text(), "the second message")
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate(timeout=60)
    assert process.returncode == exits.INTERRUPTED
    assert errors.splitlines() == [
        "mtaq send: p2@x.test: may have received the message: interrupted",
        "mtaq send: p3@x.test: may have received the message: interrupted",
        "mtaq send: p4@x.test: not sent: interrupted",
        "mtaq send: sent to the other recipients (2)",
    ]


def test_send_respects_advertised_recipient_limit_and_batch_size(
    send: Send, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = f"embedded://{tmp_path}/queue"
    relay = Relay(tmp_path, address, command="receive", smtp_threads=1, smtp_max_recipients=200)
    relay.start()
    try:
        relay.wait_ready()
        assert send("--server", f"127.0.0.1:{relay.port}", "-t", message=TO_ALL) == exits.OK
        monkeypatch.setattr(session, "MAX_BATCH_BYTES", 10_000)
        assert send("--server", f"127.0.0.1:{relay.port}", "-t", message=TO_ALL + b"x\n" * 1000) == exits.OK
        inbox = messages(address, "inbox")
        assert sorted(next(inbox)["recipient"] for _ in RECIPIENTS * 2) == sorted(RECIPIENTS * 2)
        inbox.close()
        assert [event["recipients"] for event in relay.events("message.accepted")] == [200, 50, 100, 100, 50]
    finally:
        relay.cleanup()


@pytest.mark.peers
@pytest.mark.skipif(not can_run_postfix(), reason="Postfix is not installed, or this is not root")
def test_send_reaches_all_valid_recipients_despite_postfix_error_limits(
    send: Send, capsys: pytest.CaptureFixture[str]
) -> None:
    """Postfix disconnects after a few unknown or excess recipients."""
    settings = (
        "smtpd_recipient_limit = 40\nsmtpd_recipient_overshoot_limit = 5\nsmtpd_hard_error_limit = 5\n"
        "smtpd_error_sleep_time = 0\nsmtpd_client_restrictions = static:HOLD\n"
        "smtpd_recipient_restrictions = check_recipient_access regexp:{{/^p1?[0-9]@/ REJECT}}, permit\n"
    )
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        postfix = Postfix(Path(directory), sessions=1, settings=settings)
        postfix.start()
        try:
            assert send("--server", f"127.0.0.1:{postfix.port}", *RECIPIENTS) == NO_USER
        finally:
            postfix.stop()
    *refused, last = capsys.readouterr().err.splitlines()
    assert [line.split(": ")[1] for line in refused] == RECIPIENTS[:20]
    assert last.endswith("(230)")


def test_send_exits_temporary_failure_when_server_is_down(send: Send, capsys: pytest.CaptureFixture[str]) -> None:
    port = free_port()
    assert send("--server", f"127.0.0.1:{port}", "a@x.test") == exits.TEMPORARY
    assert f"127.0.0.1:{port}" in capsys.readouterr().err


def test_send_defaults_to_smtp_port_from_configuration(start: Start, send: Send, tmp_path: Path) -> None:
    sink = start()
    path = tmp_path / "mtaq.conf"
    path.write_text(f"smtp-port: {sink.port}\n")
    assert send("--config", str(path), "a@x.test") == exits.OK
    assert len(sink.contents()) == 1
    path.write_text("smtp-prot: 25\n")
    assert send("--config", str(path), "a@x.test") == exits.CONFIG


def test_send_falls_back_to_port_25_when_configuration_is_unreadable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "mtaq.conf"
    path.write_text("smtp-port: 2525\n")
    path.chmod(0)
    monkeypatch.setattr(send_server, "DEFAULT_PATH", str(path))
    user = os.geteuid()
    if user == 0:  # root can read any file
        os.seteuid(65534)
    try:
        server = send_server.resolve_server(argparse.Namespace(server=None, config=None, overrides=()))
    finally:
        os.seteuid(user)
    assert server[:2] == ("127.0.0.1", 25)
    assert str(path) in server.hint


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        ([], exits.USAGE),
        (["--server", "host:port", "a@x.test"], exits.USAGE),
        (["--server", ":25", "a@x.test"], exits.USAGE),
        (["--server", "127.0.0.1:1", "a@"], exits.DATA),
        (["--server", "127.0.0.1:1", "a@b.test\r\nDATA"], exits.DATA),
        (["--server", "127.0.0.1:1", "-f", "a@", "c@d.test"], exits.DATA),
        (["-x", "a@x.test"], exits.USAGE),
    ],
)
def test_send_rejects_bad_usage_and_invalid_addresses_before_connecting(
    send: Send, arguments: list[str], status: int
) -> None:
    assert send(*arguments) == status


def test_documented_send_examples_print_documented_output(tmp_path: Path) -> None:
    port = str(free_port())
    blocks = commands(section("submitting-mail.md", "`mtaq send`").replace("2526", port))
    assert len(blocks) > 3
    scripts = Path(sys.executable).parent
    environment = {**os.environ, "PATH": f"{scripts}{os.pathsep}{os.environ['PATH']}", "BASH_ENV": ""}
    (sink_command, _), *examples = blocks
    sink = subprocess.Popen(
        ["bash", "-c", f"exec {sink_command}"], cwd=tmp_path, env=environment, stdout=subprocess.PIPE
    )
    try:
        wait_until(lambda: _is_listening(int(port)), "the sink of the guide")
        for command, output in examples:
            result = subprocess.run(
                ["bash", "-c", command],
                cwd=tmp_path,
                env=environment,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=MAX_WAIT_S,
            )
            assert result.stdout == output, command
    finally:
        sink.terminate()
        sink.communicate(timeout=MAX_WAIT_S)
    assert sink.returncode == exits.OK


def _is_listening(port: int) -> bool:
    try:
        RawSmtpClient(port).close()
    except OSError:
        return False
    return True
