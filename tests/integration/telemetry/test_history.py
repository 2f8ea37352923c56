"""The history of a whole instance: a message from its client through a script to the mail host's last word."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from mtaq.client import connect
from mtaq.telemetry.history_files import HistorySearch, list_history_files
from mtaq.telemetry.shape import diff_shapes
from mtaq.telemetry.transcript import transcript_lines, unpack_transcript
from tests.support.cli import run_cli
from tests.support.instance import ROOT, Relay, Sink, wait_until
from tests.support.raw_smtp import RawSmtpClient

LONG = "rcpt to=long@*: 550 5.7.1 one|two|three"
RULES = ("rcpt to=later@*: 450 4.2.0 later", "rcpt to=never@*: 550 5.1.1 no such user", LONG)

#: With an order to the terminal, as anybody can send one.
SUBJECT = b"Subject: =?utf-8?q?=1B]0;owned=07?= Your invoice"


class Harness:
    """A relay with a script between its queues, and a sink behind it."""

    def __init__(self, directory: Path, **options: object) -> None:
        self.sink = Sink(directory, *(word for rule in RULES for word in ("--rule", rule)))
        self.queue = f"embedded://{directory / 'queue'}"
        self.relay = Relay(
            directory,
            self.queue,
            smtp_sink_address="127.0.0.1",
            smtp_sink_port=self.sink.port,
            smtp_threads=1,
            **options,
        )
        self.directory = directory / "data" / "history"
        self.redirect = ""

    def send(self, *recipients: str) -> None:
        """Hand a message to the relay, and be its script."""
        with RawSmtpClient(self.relay.port) as client:
            commands = ("EHLO client.test", "MAIL FROM:<ada@example.org>", *(f"RCPT TO:<{to}>" for to in recipients))
            for command in commands:
                assert client.say(command).startswith("250")
            assert client.data(SUBJECT + b"\r\n\r\nnobody's business\r\n").startswith("250")
        asyncio.run(self.be_script(len(recipients)))

    async def be_script(self, messages: int) -> None:
        """Pass on so many messages, with a tag and a header field more."""
        async with connect(self.queue) as queues:
            async for message in queues.consume("inbox"):
                async with message:
                    message["tags"] = ["invoice"]
                    message["recipient"] = self.redirect or message.recipient
                    message.content = b"X-Campaign: spring\r\n" + message.content
                    await queues.publish("outbox", message)
                messages -= 1
                if not messages:
                    return

    def mtaq(self, *words: str, status: int = 0) -> str:
        """Run a verb and return what it prints."""
        done = run_cli(*words, "--config", str(self.relay.configuration))
        assert done.returncode == status, done.stderr
        return done.stdout + done.stderr

    def find(self, text: str) -> list[dict[str, object]]:
        """Return what the history has of *text* by now."""
        return HistorySearch(self.directory).find([text])


@pytest.fixture
def harness(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Harness]:
    """A scene that runs, with the options that a test asks for."""
    harness = Harness(tmp_path, **getattr(request, "param", {}))
    try:
        harness.sink.start()
        harness.relay.start()
        harness.relay.wait_ready()
        yield harness
    finally:
        harness.relay.cleanup()
        harness.sink.cleanup()


def test_the_way_of_a_message(harness: Harness) -> None:
    """Reception, script and attempts are joined by their ids, without content and without the others' attempts."""
    harness.send("ok@example.com", "later@example.com", "never@example.com")
    found = wait_until(lambda: [it for it in harness.find("never@example.com") if "dialogue" in it], "the failure")
    (failed,) = [line for line in found if line["event"] == "delivery.failed"]
    (accepted,) = wait_until(
        lambda: [line for line in harness.find("never@example.com") if line["event"] == "message.accepted"],
        "what the other process writes",
    )
    assert str(failed["message_id"]).startswith(str(accepted["message_id"]))
    assert failed["traceparent"] == accepted["traceparent"]
    assert failed["subject"] == accepted["subject"]
    taken, returned = map(int, str(failed["script"]).split("-"))
    assert taken <= returned
    changed = {each.name: each.after for each in diff_shapes(accepted["shape"], failed["shape"])}
    assert changed.pop("content")
    assert changed == {"tags": "invoice", "header x-campaign": None}
    said = [text for _, _, text in failed["dialogue"]]
    assert {"EHLO relay.test", "RCPT TO:<never@example.com>", "550 5.1.1 no such user"} <= set(said)
    assert not any("ok@example.com" in text or "later@example.com" in text for text in said)
    delivered = wait_until(
        lambda: [it for it in harness.find("RCPT TO:<ok@example.com>") if "pieces" in it], "the other dialogue"
    )
    assert transcript_lines(unpack_transcript(delivered[0]["pieces"]), include_connection_setup=False)[-1][1:] == (
        "<",
        "250 2.6.0 accepted",
    )
    assert not harness.find("nobody's business")


def test_trace_and_tail(harness: Harness) -> None:
    """``mtaq trace`` ends with a sentence for whoever asks, ``mtaq tail`` shows what is asked for; both are inert."""
    command = [
        sys.executable,
        "-m",
        "mtaq",
        "tail",
        "event:failed",
        "-to:other",
        "--config",
        harness.relay.configuration,
    ]
    shown = harness.relay.directory / "tail"
    with shown.open("wb") as output, subprocess.Popen(command, cwd=ROOT, stdout=output, stderr=output) as tail:
        try:
            harness.send("ok@example.com", "never@example.com")
            wait_until(lambda: b"never@example.com" in shown.read_bytes(), "the failure to be shown")
        finally:
            tail.terminate()
    assert b"ok@example.com" not in shown.read_bytes()
    told = harness.mtaq("trace", "NEVER@example.com")
    assert "Processed by your script" in told
    assert "< 550 5.1.1 no such user" in told
    assert "ok@example.com" not in told
    assert "550 5.1.1 no such user" in told.splitlines()[-1]
    assert "Delivered on the first attempt" in harness.mtaq("trace", "to:ok", "event:delivered", "-site:other")
    assert not {"\x1b", "\x07"} & {*told, *shown.read_text()}
    harness.mtaq("trace", "nobody@example.com", status=1)
    assert "Try since:2h" in harness.mtaq("trace", "since:yesterday", status=64)


def test_questions_that_other_logs_leave_open(harness: Harness) -> None:
    """Refusals of malformed addresses, all lines of a reply, the first recipient of a redirected message."""
    with RawSmtpClient(harness.relay.port) as client:
        for command in ("EHLO client.test", "MAIL FROM:<ada@example.org>"):
            assert client.say(command).startswith("250")
        assert client.say("RCPT TO:<ann@exam ple.com>").startswith("5")
    told = harness.mtaq("trace", "ann@exam")
    assert "Rejected with 5" in told
    assert "client.test, 127.0.0.1" in told
    harness.redirect = "long@example.net"
    harness.send("first@example.com")
    wait_until(lambda: [it for it in harness.find("long@example.net") if it["event"] == "delivery.failed"], "the end")
    told = harness.mtaq("trace", "first@example.com")
    assert "set recipient to long@example.net" in told
    assert "550 5.7.1 one two three" in told
    assert "550-5.7.1 two" in told


@pytest.mark.parametrize("harness", [{"history_subjects": "no", "history_dialogues": 0}], indirect=True)
def test_what_is_not_wanted_is_not_kept(harness: Harness) -> None:
    """Subjects and successful dialogues can be left out, and the log never has either."""
    harness.send("ok@example.com")
    wait_until(lambda: [it for it in harness.find("ok@example.com") if it["event"] == "delivery.delivered"], "the end")
    assert not harness.find("Your invoice")
    assert "Your invoice" not in harness.relay.log.read_text()
    assert not list_history_files(harness.directory, ["dialogues"])
