"""``mtaq sink`` over real sockets: how it stores messages, and its fault injection options."""

from __future__ import annotations

import hashlib
import os
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
import trustme

from mtaq.cli.sink.script import expand_shorthand_options
from mtaq.runtime import exits
from tests.support.in_process_sink import RunningSink
from tests.support.instance import ROOT, Sink
from tests.support.raw_smtp import RawSmtpClient
from tests.support.waiting import MAX_WAIT_S

CONTENT = b"Subject: test\r\n\r\n.dot\r\n..\r\n\xff 8 bit\r\n"


Start = Callable[..., RunningSink]


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("tls") / "sink.pem"
    trustme.CA().issue_cert("sink.test").private_key_and_cert_chain_pem.write_to_path(path)
    return path


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Start sinks. The faults have the syntax of the command-line options."""
    started: list[RunningSink] = []

    def start_one(
        replies: list[str] | None = None,
        drops: list[str] | None = None,
        delays: list[str] | None = None,
        percent: float = 100.0,
        certificate: Path | None = None,
        **options: Any,
    ) -> RunningSink:
        directory = tmp_path / str(len(started))
        directory.mkdir()
        script = "\n".join(expand_shorthand_options(replies or [], drops or [], delays or []))
        started.append(RunningSink(directory, certificate, percent=percent, **{"script": script, **options}))
        return started[-1]

    yield start_one
    for sink in started:
        sink.stop()


def send_envelope(wire: RawSmtpClient) -> RawSmtpClient:
    """Send EHLO, MAIL and RCPT."""
    assert wire.say("EHLO client.test").startswith("250")
    assert wire.say("MAIL FROM:<a@b.test>") == "250 2.1.0 sender ok"
    assert wire.say("RCPT TO:<c@d.test>") == "250 2.1.5 recipient ok"
    return wire


def test_sink_stores_content_byte_for_byte_and_logs_envelope(start: Start) -> None:
    sink = start()
    with RawSmtpClient(sink.port) as wire:
        assert wire.greeting.startswith("220 sink.test")
        assert "CHUNKING" in wire.say("EHLO client.test")
        wire.say("MAIL FROM:<> BODY=8BITMIME")
        wire.say("RCPT TO:<c@d.test>")
        wire.say("RCPT TO:<e@f.test>")
        assert wire.data(CONTENT).startswith("250 2.6.0")
        assert wire.say("QUIT").startswith("221")
    assert sink.contents() == [CONTENT]
    [note] = sink.notes()
    assert datetime.fromisoformat(note.pop("time")).tzinfo is not None
    assert (sink.directory / "mail" / "new" / note.pop("file")).read_bytes() == CONTENT
    assert note.pop("connection").endswith(".1")
    assert (note.pop("local-port"), note.pop("remote-port") > 0) == (sink.port, True)
    assert note == {
        "event": "message",
        "local-ip": "127.0.0.1",
        "remote-ip": "127.0.0.1",
        "helo": "client.test",
        "tls": None,
        "user": None,
        "message": 1,
        "reverse-path": "",
        "forward-paths": ["c@d.test", "e@f.test"],
        "declared-size": None,
        "body": "8bitmime",
        "smtputf8": False,
        "requiretls": False,
        "size": len(CONTENT),
        "sha256": hashlib.sha256(CONTENT).hexdigest(),
    }


def test_sink_file_names_sort_in_order_of_arrival(start: Start) -> None:
    sink = start()
    contents = [b"%d\r\n" % number for number in range(12)]
    with RawSmtpClient(sink.port) as wire:
        wire.say("EHLO client.test")
        for content in contents:
            wire.say("MAIL FROM:<a@b.test>")
            wire.say("RCPT TO:<c@d.test>")
            wire.data(content)
    assert sink.contents() == contents


def test_sink_stores_binary_bdat_content_unchanged(start: Start) -> None:
    sink = start()
    content = bytes(range(256)) * 1000
    with RawSmtpClient(sink.port) as wire:
        wire.say("EHLO client.test")
        wire.say("MAIL FROM:<a@b.test> BODY=BINARYMIME")
        wire.say("RCPT TO:<c@d.test>")
        assert wire.bdat(content, 70_001).startswith("250 2.6.0")
    assert sink.contents() == [content]


@pytest.mark.parametrize("size", [1, 7, 10_000])
@pytest.mark.parametrize("faults", [[], ["data=451 never"]])
def test_sink_handles_pipelined_commands_split_at_any_boundary(start: Start, faults: list[str], size: int) -> None:
    sink = start(replies=faults, percent=0)
    transaction = b"MAIL FROM:<a@b.test>\r\nRCPT TO:<c@d.test>\r\nDATA\r\nDATA\r\nEHLO x\r\n..\r\n.\r\n"
    dialog = b"EHLO client.test\r\n" + transaction + transaction + b"QUIT\r\n"
    with RawSmtpClient(sink.port) as wire:
        for position in range(0, len(dialog), size):
            wire.send(dialog[position : position + size])
        codes = [wire.reply()[:3] for _ in range(10)]
    assert codes == ["250", "250", "250", "354", "250", "250", "250", "354", "250", "221"]
    assert sink.contents() == [b"DATA\r\nEHLO x\r\n.\r\n"] * 2


def connect_with_starttls(port: int) -> ssl.SSLSocket:
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    plain = socket.create_connection(("127.0.0.1", port), 30)
    reader = plain.makefile("rb")
    reader.readline()
    plain.sendall(b"EHLO client.test\r\n")
    while reader.readline()[3:4] == b"-":
        pass
    plain.sendall(b"STARTTLS\r\n")
    assert reader.readline().startswith(b"220")
    return context.wrap_socket(plain)


@pytest.mark.parametrize("faults", [[], ["data=451 never"]])
def test_sink_offers_starttls_and_logs_tls_version(start: Start, certificate: Path, faults: list[str]) -> None:
    sink = start(replies=faults, percent=0, certificate=certificate)
    for _ in range(5):
        with connect_with_starttls(sink.port) as secure, secure.makefile("rb") as reader:
            secure.sendall(b"EHLO again.test\r\n")
            lines = [reader.readline()]
            while lines[-1][3:4] == b"-":
                lines.append(reader.readline())
            assert not any(b"STARTTLS" in line for line in lines)
            secure.sendall(b"MAIL FROM:<a@b.test>\r\nRCPT TO:<c@d.test>\r\nDATA\r\n")
            assert [reader.readline()[:3] for _ in range(3)] == [b"250", b"250", b"354"]
            secure.sendall(CONTENT.replace(b"\r\n.", b"\r\n..") + b".\r\n")
            assert reader.readline().startswith(b"250")
    assert {note["tls"]["version"] for note in sink.notes()} == {"TLSv1.3"}
    assert sink.notes()[0]["helo"] == "again.test"


def test_sink_reply_option_rejects_at_each_smtp_stage(start: Start) -> None:
    with RawSmtpClient(start(replies=["connect=554 5.7.1 go away"]).port) as wire:
        assert wire.greeting == "554 5.7.1 go away"
        assert wire.reply() == ""
    with RawSmtpClient(start(replies=["ehlo=502 no"]).port) as wire:
        assert wire.say("EHLO a.test") == "502 no"
        assert wire.say("HELO a.test") == "502 no"
        assert wire.say("NOOP").startswith("250")
    with RawSmtpClient(start(replies=["mail=421 4.7.0 bye"]).port) as wire:
        wire.say("EHLO a.test")
        assert wire.say("MAIL FROM:<a@b.test>") == "421 4.7.0 bye"
        assert wire.reply() == ""
    with RawSmtpClient(start(replies=["rcpt=550 5.1.1 unknown", "message=250 2.0.0 queued as 1"]).port) as wire:
        wire.say("EHLO a.test")
        wire.say("MAIL FROM:<a@b.test>")
        assert wire.say("RCPT TO:<c@d.test>") == "550 5.1.1 unknown"
        assert wire.say("DATA").startswith("554")
    with RawSmtpClient(start(replies=["data=451 4.3.0 later"]).port) as wire:
        assert send_envelope(wire).say("DATA") == "451 4.3.0 later"
        assert wire.say("RSET").startswith("250")
    sink = start(replies=["message=552 5.2.2 full"])
    with RawSmtpClient(sink.port) as wire:
        assert send_envelope(wire).data(CONTENT) == "552 5.2.2 full"
    assert sink.contents() == []
    assert sink.notes() == []


@pytest.mark.parametrize(
    ("stage", "commands"),
    [
        ("connect", []),
        ("ehlo", ["EHLO a.test"]),
        ("mail", ["EHLO a.test", "MAIL FROM:<a@b.test>"]),
        ("rcpt", ["EHLO a.test", "MAIL FROM:<a@b.test>", "RCPT TO:<c@d.test>"]),
        ("data", ["EHLO a.test", "MAIL FROM:<a@b.test>", "RCPT TO:<c@d.test>", "DATA"]),
        ("message", ["EHLO a.test", "MAIL FROM:<a@b.test>", "RCPT TO:<c@d.test>", "DATA", "text\r\n."]),
    ],
)
def test_sink_drop_option_disconnects_at_each_stage_without_storing_message(
    start: Start, stage: str, commands: list[str]
) -> None:
    sink = start(drops=[stage])
    with socket.create_connection(("127.0.0.1", sink.port), 30) as sock, sock.makefile("rb") as reader:
        expected = [b"220"] + [b"250"] * 3 + [b"354"]
        seen = []
        try:
            for command in [None, *commands]:
                if command is not None:
                    sock.sendall(command.encode() + b"\r\n")
                line = reader.readline()
                while line[3:4] == b"-":
                    line = reader.readline()
                seen.append(line[:3])
        except ConnectionResetError:
            seen.append(b"")
        assert seen == [*expected[: len(commands)], b""]
    assert sink.contents() == []


def test_sink_delay_option_keeps_pipelined_replies_in_order(start: Start) -> None:
    sink = start(delays=[f"{stage}=0.01" for stage in ("connect", "ehlo", "mail", "rcpt", "data", "message")])
    with RawSmtpClient(sink.port) as wire:
        assert wire.greeting.startswith("220")
        wire.send(b"EHLO a.test\r\nMAIL FROM:<a@b.test>\r\nRCPT TO:<c@d.test>\r\nDATA\r\n")
        assert [wire.reply()[:3] for _ in range(4)] == ["250", "250", "250", "354"]
        wire.send(b"text\r\n.\r\nNOOP\r\nQUIT\r\n")
        assert [wire.reply()[:3] for _ in range(4)] == ["250", "250", "221", ""]
    assert sink.contents() == [b"text\r\n"]


def test_sink_percent_option_applies_fault_to_exact_share_of_commands(start: Start) -> None:
    with RawSmtpClient(start(replies=["rcpt=450 busy"], percent=25).port) as wire:
        wire.say("EHLO a.test")
        wire.say("MAIL FROM:<a@b.test>")
        codes = [wire.say(f"RCPT TO:<c{number}@d.test>")[:3] for number in range(8)]
    assert codes == ["250", "250", "250", "450"] * 2


def test_sink_replies_451_when_maildir_is_not_writable(start: Start) -> None:
    sink = start()
    with RawSmtpClient(sink.port) as wire:
        send_envelope(wire)
        for directory in ("tmp", "new", "cur"):
            (sink.directory / "mail" / directory).rmdir()
        assert wire.data(CONTENT).startswith("451")


def test_sink_command_prints_each_message_and_exits_cleanly_on_sigterm(tmp_path: Path) -> None:
    sink = Sink(tmp_path)
    sink.start()
    try:
        with RawSmtpClient(sink.port) as wire:
            send_envelope(wire).data(CONTENT)
            assert sink.contents() == [CONTENT]
            assert len(sink.notes()) == 1
            assert sink.stop() == exits.OK
            assert wire.reply().startswith("421")
        output = sink.log.read_text()
        assert f"listening on 127.0.0.1:{sink.port}" in output
        assert f"{len(CONTENT)} bytes from <a@b.test> to <c@d.test>" in output
        assert "1 messages taken" in output
    finally:
        sink.cleanup()


@pytest.mark.parametrize(
    ("arguments", "status", "expected_text"),
    [
        (["--reply", "lunch=450"], exits.USAGE, "'lunch' is neither a stage (connect, ehlo, starttls"),
        (["--reply", "mail"], exits.USAGE, "STAGE="),
        (["--reply", "mail=99"], exits.USAGE, "three-digit"),
        (["--drop", "lunch"], exits.USAGE, "'lunch' is neither"),
        (["--delay", "mail=soon"], exits.USAGE, "seconds"),
        (["--delay", "mail=-1"], exits.USAGE, "seconds"),
        (["--percent", "200"], exits.USAGE, "0 to 100"),
        (["--listen", "somewhere"], exits.USAGE, "IP:PORT"),
        (["--listen", "127.0.0.1:99999"], exits.USAGE, "IP:PORT"),
        (["--listen", "203.0.113.1:0"], exits.OS_ERROR, "cannot listen on 203.0.113.1"),
        (["--maxsize", "big"], exits.USAGE, ""),
        (["--discard", "--maildir", "x"], exits.USAGE, "cannot be combined"),
        (["--certificate", "/nonexistent.pem"], exits.CONFIG, "/nonexistent.pem"),
        (["--maildir", "/dev/null/x"], exits.CANNOT_CREATE, "/dev/null"),
    ],
)
def test_sink_reports_invalid_arguments_with_message_and_exit_status(
    capsys: pytest.CaptureFixture[str], arguments: list[str], status: int, expected_text: str
) -> None:
    from mtaq.cli.main import main

    assert main(["sink", "--listen", "127.0.0.1:0", *arguments]) == status
    assert expected_text in capsys.readouterr().err


def test_sink_keeps_accepting_mail_after_stdout_is_closed(tmp_path: Path) -> None:
    read_fd, write_fd = os.pipe()
    command = [sys.executable, "-m", "mtaq", "sink", "--listen", "127.0.0.1:0", "--maildir", str(tmp_path)]
    process = subprocess.Popen(command, stdout=write_fd, stderr=subprocess.PIPE, cwd=ROOT)
    os.close(write_fd)
    try:
        with os.fdopen(read_fd) as output:
            port = int(output.readline().rpartition(":")[2])
        with RawSmtpClient(port) as wire:
            assert send_envelope(wire).data(CONTENT).startswith("250")
        assert len(list((tmp_path / "new").iterdir())) == 1
    finally:
        process.terminate()
        _, errors = process.communicate(timeout=MAX_WAIT_S)
    assert (process.returncode, errors) == (exits.OK, b"")
