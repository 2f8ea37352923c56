"""`mtaq send` over real sockets, to the sink; and the examples of the guide, run as they stand."""

from __future__ import annotations

import argparse
import getpass
import io
import os
import platform
import signal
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
from mtaq.net.connect import TcpStream
from mtaq.runtime import exits
from mtaq.sink.script import expand_shorthand_options
from tests.benchmarks.postfix import Postfix, can_run_postfix
from tests.support.guide import commands, section
from tests.support.in_process_sink import RunningSink
from tests.support.inbound_relay import messages
from tests.support.instance import Relay, free_port, wait_until
from tests.support.raw_smtp import RawSmtpClient
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.extended

MESSAGE = (
    b"Date: d\nFrom: f@x.test\nMessage-ID: m\nTo: to@x.test\nBcc: Secret <bcc@x.test>\nSubject: test\n\n.dot\n.\nrest\n"
)

Start = Callable[..., RunningSink]
Send = Callable[..., int]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Start sinks, with replies as on the command line."""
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


def at(sink: RunningSink) -> list[str]:
    return ["--server", f"127.0.0.1:{sink.port}"]


def test_message_arrives(start: Start, send: Send, capsys: pytest.CaptureFixture[str]) -> None:
    """A whole message arrives byte for byte with CRLF, ended by a lone dot; the server's words are printed."""
    sink = start("message=250 2.6.0 relay.abc.1 for <a@x.test>")
    assert send(*at(sink), "-f", "f@x.test", "a@x.test", "B <b@x.test>", "a@x.test") == exits.OK
    assert sink.contents() == [MESSAGE.partition(b"\n.\n")[0].replace(b"\n", b"\r\n") + b"\r\n"]
    [note] = sink.notes()
    assert (note["reverse-path"], note["forward-paths"]) == ("f@x.test", ["a@x.test", "b@x.test"])
    assert capsys.readouterr().out == "2.6.0 relay.abc.1 for <a@x.test>\n"


def test_a_relay_that_restarts(start: Start, send: Send, monkeypatch: pytest.MonkeyPatch) -> None:
    """Mail of this host's programs is not lost because the relay starts at that moment."""
    sink = start()
    connect, refused = session.connect_by_name, [ConnectionRefusedError()]

    async def connect_later(host: str, port: int) -> TcpStream:
        if refused:
            raise refused.pop()
        return await connect(host, port)

    monkeypatch.setattr(session, "connect_by_name", connect_later)
    assert send("--smtp-ip=127.0.0.1", f"--smtp-port={sink.port}", "a@x.test") == exits.OK
    assert len(sink.contents()) == 1


def test_lone_dot_is_text_with_i(start: Start, send: Send) -> None:
    """With -i, or -oi, a lone dot is text like any other."""
    sink = start()
    assert send(*at(sink), "-i", "a@x.test") == exits.OK
    assert send(*at(sink), "-oi", "a@x.test") == exits.OK
    assert sink.contents() == [MESSAGE.replace(b"\n", b"\r\n")] * 2


def test_recipients_from_fields(start: Start, send: Send) -> None:
    """With -t the recipients stand in the message, beside those named; Bcc is not sent."""
    sink = start()
    assert send(*at(sink), "-t", "a@x.test") == exits.OK
    assert sink.notes()[0]["forward-paths"] == ["a@x.test", "to@x.test", "bcc@x.test"]
    assert b"bcc" not in sink.contents()[0].lower()
    assert send(*at(sink), "-t", message=b"Subject: nobody\n\n") == exits.DATA


def test_missing_fields(start: Start, send: Send) -> None:
    """A text without header section becomes a message, from the user of this host."""
    sink = start()
    assert send(*at(sink), "a@x.test", message=b"just text\n") == exits.OK
    [content] = sink.contents()
    assert content.endswith(b"\r\n\r\njust text\r\n")
    assert sink.notes()[0]["reverse-path"].startswith(f"{getpass.getuser()}@")
    assert f"From: {getpass.getuser()}@".encode() in content


@pytest.mark.parametrize("text", ["", "<>"])
def test_null_reverse_path(start: Start, send: Send, text: str) -> None:
    """-f with nothing, or with <>, is the null reverse-path."""
    sink = start()
    assert send(*at(sink), "-f", text, "a@x.test") == exits.OK
    assert sink.notes()[0]["reverse-path"] == ""


def test_addresses_are_not_changed(start: Start, send: Send) -> None:
    """Unusual addresses reach the server as they were written, UTF-8 with SMTPUTF8, 8-bit content with its BODY."""
    sink = start()
    unusual = ['"a b"@x.test', "a,b@x.test", "jörg@bücher.test"]
    assert send(*at(sink), *unusual, message="Subject: grün\n\n".encode()) == exits.OK
    [note] = sink.notes()
    assert note["forward-paths"] == unusual
    assert note["smtputf8"]
    assert note["body"] == "8bitmime"


def test_starttls_is_used(start: Start, send: Send, tmp_path: Path) -> None:
    """Where the server offers STARTTLS it is used, whatever its certificate."""
    certificate = tmp_path / "sink.pem"
    trustme.CA().issue_cert("sink.test").private_key_and_cert_chain_pem.write_to_path(certificate)
    sink = start(certificate=certificate)
    assert send(*at(sink), "a@x.test") == exits.OK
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
def test_refusals(start: Start, send: Send, capsys: pytest.CaptureFixture[str], reply: str, status: int) -> None:
    """A refusal is said with the server's words and told apart: for good, or to be tried again."""
    sink = start(reply)
    assert send(*at(sink), "a@x.test", "b@x.test") == status
    assert reply.partition("=")[2] in capsys.readouterr().err
    assert sink.contents() == []


def test_ehlo_refused(start: Start, send: Send) -> None:
    """A server that knows neither EHLO nor HELO is a failure for good."""
    assert send(*at(start("ehlo=502 5.5.1 no")), "a@x.test") == exits.UNAVAILABLE


def test_some_recipients_refused(start: Start, send: Send, capsys: pytest.CaptureFixture[str]) -> None:
    """The others get the message; the refused ones are named, and the status tells."""
    sink = start("rcpt=550 5.1.1 unknown", percent=50)
    assert send(*at(sink), "a@x.test", "b@x.test") == NO_USER
    assert sink.notes()[0]["forward-paths"] == ["a@x.test"]
    errors = capsys.readouterr().err
    assert "b@x.test: 550 5.1.1 unknown" in errors
    assert "sent to the other recipients" in errors


@pytest.fixture
def sendmail(start: Start, tmp_path: Path) -> tuple[RunningSink, Callable[..., subprocess.CompletedProcess[str]]]:
    """A sink, and links to `mtaq` under the names of sendmail that deliver to it."""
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


def test_called_as_sendmail(sendmail: Any) -> None:
    """Cron's call brings its report to everybody in MAILTO, and nothing is printed that cron or PHP would pass on."""
    sink, call = sendmail
    report = "From: root (Cron Daemon)\nTo: root,b@x.test\nBcc: c@x.test\nSubject: Cron\n\ndone\n"
    ran = call("sendmail", "-i", "-FCronDaemon", "-B8BITMIME", "-oem", "root,b@x.test", text=report)
    assert (ran.returncode, ran.stdout, ran.stderr) == (exits.OK, "", "")
    here = platform.node()
    assert sink.notes()[0]["forward-paths"] == [f"root@{here}", "b@x.test"]
    assert (
        f"From: root@{here} (Cron Daemon)\r\nTo: root@{here},b@x.test\r\nSubject: Cron".encode() in sink.contents()[0]
    )


def test_other_tasks_of_sendmail(sendmail: Any) -> None:
    """What distributions and monitoring call works without a message on standard input."""
    _, call = sendmail
    assert call("newaliases").returncode == exits.OK
    assert call("sendmail", "-q15m").returncode == exits.OK
    assert call("sendmail", "-bd").returncode == exits.USAGE
    asked = call("sendmail", "-bv", "a@x.test", "b@x.test")
    assert (asked.returncode, [line.split(":")[0] for line in asked.stdout.splitlines()]) == (
        0,
        ["a@x.test", "b@x.test"],
    )


def test_smtp_on_standard_input(sendmail: Any) -> None:
    """Mailers of PHP frameworks speak SMTP with `sendmail -bs`."""
    sink, call = sendmail
    said = "EHLO x\r\nMAIL FROM:<a@x.test>\r\nRCPT TO:<b@x.test>\r\nDATA\r\nSubject: x\r\n\r\n..dot\r\n.\r\n"
    ran = call("sendmail", "-bs", "-i", text=said)
    codes = [line[:3] for line in ran.stdout.splitlines() if line[3:4] == " "]
    assert (ran.returncode, codes) == (exits.OK, ["220", "250", "250", "250", "354", "250", "221"])
    assert sink.contents() == [b"Subject: x\r\n\r\n.dot\r\n"]
    ran = call("sendmail", "-bs", f"--smtp-port={free_port()}")
    assert (ran.returncode, ran.stdout[:4]) == (exits.TEMPORARY, "421 ")


def test_queues_by_the_names_of_sendmail(tmp_path: Path, sendmail: Any) -> None:
    """`mailq` lists the queues, and `sendmail -q` looks for what waits in the outbox."""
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
    assert (flushed.returncode, "outbox" in flushed.stderr) == (exits.CANNOT_CREATE, True)  # no relay has made it


def test_notices_wanted(start: Start, send: Send) -> None:
    """-N, -R and -V reach the server for every recipient."""
    sink = start(script="recipients: 1")
    assert send(*at(sink), "-N", "success,failure", "-Rhdrs", "-V", "id=1", "a@x.test", "b@x.test") == exits.OK
    for note in sink.notes():
        wanted = {note["forward-paths"][0]: {"notify": ["SUCCESS", "FAILURE"]}}
        assert note["dsn"] == {"ret": "HDRS", "envid": "id=1", "recipients": wanted}
    assert len(sink.notes()) == 2
    assert send(*at(sink), "-N", "sometimes", "a@x.test") == exits.USAGE


PEOPLE = [f"p{number}@x.test" for number in range(250)]
TO_ALL = b"To: p1@X.test, p2@x.test\nBcc: " + b",\n ".join(each.encode() for each in PEOPLE) + b"\n\nhello\n"


def reached(sink: RunningSink) -> list[str]:
    """Everybody who got a copy, as often as they got one."""
    return sorted(path for note in sink.notes() for path in note["forward-paths"])


def test_recipients_are_never_cut(start: Start, send: Send) -> None:
    """Neither the number of addresses in a field, nor that of fields, keeps anybody from the message."""
    sink = start()
    many = [f"b{number}@x.test" for number in range(1_005)]
    fields = b"X-Filler: x\n" * 1_100 + b"X-Long: " + b"x\n " * 100_000
    message = b"To: to@x.test\n" + fields + b"\nBcc: " + ", ".join(many).encode() + b"\n\nhello\n"
    assert send(*at(sink), "-t", message=message) == exits.OK
    assert reached(sink) == sorted([*many, "to@x.test"])
    assert b"b7@" not in sink.contents()[0]


@pytest.mark.parametrize("recipients", [1, 3, 100, 249])
@pytest.mark.parametrize("without", ["", "without: PIPELINING"])
def test_more_recipients_than_a_transaction_takes(start: Start, send: Send, recipients: int, without: str) -> None:
    """Where the server has enough, further transactions follow on the same connection; everybody gets one copy."""
    sink = start(script=f"recipients: {recipients}\n{without}")
    assert send(*at(sink), "-t", "p3@x.test", message=TO_ALL) == exits.OK
    assert reached(sink) == sorted(PEOPLE)
    assert len(sink.notes()) == -(-len(PEOPLE) // recipients)
    assert len({note["connection"] for note in sink.notes()}) == 1


def test_server_that_takes_nothing_from_who_names_too_many(start: Start, send: Send) -> None:
    """A server may refuse the whole message for that: then it is named fewer."""
    sink = start(script="recipients: 100\ndata message=1: 554 5.5.0 too many recipients")
    assert send(*at(sink), *PEOPLE) == exits.OK
    assert reached(sink) == sorted(PEOPLE)


def test_full_mailbox_is_not_a_full_transaction(start: Start, send: Send, capsys: pytest.CaptureFixture[str]) -> None:
    """Both are 452, and without an enhanced status code nothing tells them apart but another try."""
    sink = start(script="rcpt to=p7@*: 452 mailbox full\nrcpt to=p9@*: 452 4.2.2 mailbox full")
    assert send(*at(sink), *PEOPLE) == exits.TEMPORARY
    assert reached(sink) == sorted(set(PEOPLE) - {"p7@x.test", "p9@x.test"})
    assert sorted(capsys.readouterr().err.splitlines()) == [
        "mtaq send: p7@x.test: 452 mailbox full",
        "mtaq send: p9@x.test: 452 4.2.2 mailbox full",
        "mtaq send: sent to the other recipients (248)",
    ]


@pytest.mark.parametrize("rule", ["mail message=2: 421 4.3.2 enough", "rcpt message=2: drop", "messages: 1"])
def test_server_ends_the_connection_between(start: Start, send: Send, rule: str) -> None:
    """What is left goes over another connection, as long as each of them takes some of it."""
    sink = start(script=f"recipients: 100\n{rule}")
    assert send(*at(sink), *PEOPLE) == exits.OK
    assert reached(sink) == sorted(PEOPLE)


@pytest.mark.parametrize(
    ("rule", "status", "doubtful", "waiting"),
    [
        ("message message=2: drop", exits.TEMPORARY, 100, 50),
        ("message message=2: 451 4.3.0 later", exits.TEMPORARY, 0, 150),
        ("mail message=2: 550 5.7.1 no", exits.UNAVAILABLE, 0, 150),
        ("mail message=2: drop\nconnect connection=2-: drop", exits.TEMPORARY, 0, 150),
    ],
)
def test_server_dies_in_the_middle(
    start: Start, send: Send, capsys: pytest.CaptureFixture[str], rule: str, status: int, doubtful: int, waiting: int
) -> None:
    """Who has not got the message is named, and who may have it, so that nobody need get it twice."""
    sink = start(script=f"recipients: 100\n{rule}")
    assert send(*at(sink), *PEOPLE) == status
    assert reached(sink) == sorted(PEOPLE[:100])
    *lines, last = capsys.readouterr().err.splitlines()
    assert last == "mtaq send: sent to the other recipients (100)"
    assert [line.split(": ")[1] for line in lines] == PEOPLE[100:]
    assert sum(": may have received the message: " in line for line in lines) == doubtful
    assert sum(": not sent: " in line for line in lines) == waiting


def test_interrupted(start: Start) -> None:
    """Ctrl-C too leaves nobody in the dark."""
    sink = start(script="recipients: 2\nmessage message=2: stall")
    command = [sys.executable, "-m", "mtaq", "send", *at(sink), *PEOPLE[:5]]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as sending:
        assert sending.stdin is not None
        sending.stdin.close()
        sending.stdin = None
        wait_until(lambda: sink.log.exists() and "stall" in sink.log.read_text(), "the second message")
        sending.send_signal(signal.SIGINT)
        _, errors = sending.communicate(timeout=60)
    assert sending.returncode == exits.INTERRUPTED
    assert errors.splitlines() == [
        "mtaq send: p2@x.test: may have received the message: interrupted",
        "mtaq send: p3@x.test: may have received the message: interrupted",
        "mtaq send: p4@x.test: not sent: interrupted",
        "mtaq send: sent to the other recipients (2)",
    ]


def test_relay_names_its_limit(send: Send, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Our own reception announces how many recipients it takes, and is not offered more; of large messages fewer."""
    address = f"embedded://{tmp_path}/queue"
    relay = Relay(tmp_path, address, command="receive", smtp_threads=1, smtp_max_recipients=200)
    relay.start()
    try:
        relay.wait_ready()
        assert send("--server", f"127.0.0.1:{relay.port}", "-t", message=TO_ALL) == exits.OK
        monkeypatch.setattr(session, "MAX_BATCH_BYTES", 10_000)
        assert send("--server", f"127.0.0.1:{relay.port}", "-t", message=TO_ALL + b"x\n" * 1000) == exits.OK
        taken = messages(address, "inbox")
        assert sorted(next(taken)["recipient"] for _ in PEOPLE * 2) == sorted(PEOPLE * 2)
        taken.close()
        assert [event["recipients"] for event in relay.events("message.accepted")] == [200, 50, 100, 100, 50]
    finally:
        relay.cleanup()


@pytest.mark.peers
@pytest.mark.skipif(not can_run_postfix(), reason="Postfix is not installed, or this is not root")
def test_postfix_limits(send: Send, capsys: pytest.CaptureFixture[str]) -> None:
    """Postfix ends connections on which too much goes wrong: here more than a few unknown or surplus recipients."""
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
            assert send("--server", f"127.0.0.1:{postfix.port}", *PEOPLE) == NO_USER
        finally:
            postfix.stop()
    *refused, last = capsys.readouterr().err.splitlines()
    assert [line.split(": ")[1] for line in refused] == PEOPLE[:20]
    assert last.endswith("(230)")


def test_nobody_listens(send: Send, capsys: pytest.CaptureFixture[str]) -> None:
    """Without a server the message may be tried again."""
    port = free_port()
    assert send("--server", f"127.0.0.1:{port}", "a@x.test") == exits.TEMPORARY
    assert f"127.0.0.1:{port}" in capsys.readouterr().err


def test_server_of_the_configuration(start: Start, send: Send, tmp_path: Path) -> None:
    """Without --server it is the first plain port of the configuration, on this host."""
    sink = start()
    path = tmp_path / "mtaq.conf"
    path.write_text(f"smtp-port: {sink.port}\n")
    assert send("--config", str(path), "a@x.test") == exits.OK
    assert len(sink.contents()) == 1
    path.write_text("smtp-prot: 25\n")
    assert send("--config", str(path), "a@x.test") == exits.CONFIG


def test_configuration_that_its_user_cannot_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It keeps nobody from sending: mail goes to the usual port, and if that fails, the reason is named."""
    path = tmp_path / "mtaq.conf"
    path.write_text("smtp-port: 2525\n")
    path.chmod(0)
    monkeypatch.setattr(send_server, "DEFAULT_PATH", str(path))
    user = os.geteuid()
    if user == 0:  # who may read everything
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
def test_mistakes(send: Send, arguments: list[str], status: int) -> None:
    """Wrong usage and bad addresses are refused before anything is sent."""
    assert send(*arguments) == status


def test_guide_examples(tmp_path: Path) -> None:
    """Every command of the guide runs as it stands, and prints what the guide says."""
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
        wait_until(lambda: _listens(int(port)), "the sink of the guide")
        for command, output in examples:
            ran = subprocess.run(
                ["bash", "-c", command],
                cwd=tmp_path,
                env=environment,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=MAX_WAIT_S,
            )
            assert ran.stdout == output, command
    finally:
        sink.terminate()
        sink.communicate(timeout=MAX_WAIT_S)
    assert sink.returncode == exits.OK


def _listens(port: int) -> bool:
    try:
        RawSmtpClient(port).close()
    except OSError:
        return False
    return True
