"""The message history of a running relay, from the SMTP client through a script to the remote server's reply."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from mtaq.client import connect
from mtaq.storage.history.files import HistorySearch, list_history_files
from mtaq.telemetry.shape import diff_shapes
from mtaq.telemetry.transcript import transcript_lines, unpack_transcript
from tests.support.cli import run_cli
from tests.support.instance import ROOT, Relay, Sink, wait_until
from tests.support.raw_smtp import RawSmtpClient

MULTILINE_RULE = "rcpt to=long@*: 550 5.7.1 one|two|three"
RULES = ("rcpt to=later@*: 450 4.2.0 later", "rcpt to=never@*: 550 5.1.1 no such user", MULTILINE_RULE)

#: Contains a terminal escape sequence, which any sender can include.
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
        """Send a message to the relay, and forward it as a consumer script would."""
        with RawSmtpClient(self.relay.port) as client:
            commands = ("EHLO client.test", "MAIL FROM:<ada@example.org>", *(f"RCPT TO:<{to}>" for to in recipients))
            for command in commands:
                assert client.say(command).startswith("250")
            assert client.data(SUBJECT + b"\r\n\r\nnobody's business\r\n").startswith("250")
        asyncio.run(self.run_script(len(recipients)))

    async def run_script(self, messages: int) -> None:
        """Forward that many *messages* to the outbox, adding a tag and a header."""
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

    def mtaq(self, *arguments: str, status: int = 0) -> str:
        """Run an mtaq command and return its output."""
        result = run_cli(*arguments, "--config", str(self.relay.configuration))
        assert result.returncode == status, result.stderr
        return result.stdout + result.stderr

    def find(self, text: str) -> list[dict[str, object]]:
        """Return the history records that contain *text*."""
        return HistorySearch(self.directory).find([text])


@pytest.fixture
def harness(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Harness]:
    """A running relay and sink; a test can pass options as an indirect parameter."""
    harness = Harness(tmp_path, **getattr(request, "param", {}))
    try:
        harness.sink.start()
        harness.relay.start()
        harness.relay.wait_ready()
        yield harness
    finally:
        harness.relay.cleanup()
        harness.sink.cleanup()


def test_history_links_receipt_script_changes_and_delivery_without_storing_body(harness: Harness) -> None:
    harness.send("ok@example.com", "later@example.com", "never@example.com")
    found = wait_until(
        lambda: [record for record in harness.find("never@example.com") if "dialogue" in record], "the failure"
    )
    (failed,) = [line for line in found if line["event"] == "delivery.failed"]
    (accepted,) = wait_until(
        lambda: [line for line in harness.find("never@example.com") if line["event"] == "message.accepted"],
        "the receive worker's record",
    )
    assert str(failed["message_id"]).startswith(str(accepted["message_id"]))
    assert failed["traceparent"] == accepted["traceparent"]
    assert failed["subject"] == accepted["subject"]
    consumed_at, published_at = map(int, str(failed["script"]).split("-"))
    assert consumed_at <= published_at
    changed = {each.name: each.after for each in diff_shapes(accepted["shape"], failed["shape"])}
    assert changed.pop("content")
    assert changed == {"tags": "invoice", "header x-campaign": None}
    dialog = [text for _, _, text in failed["dialogue"]]
    assert {"EHLO relay.test", "RCPT TO:<never@example.com>", "550 5.1.1 no such user"} <= set(dialog)
    assert not any("ok@example.com" in text or "later@example.com" in text for text in dialog)
    delivered = wait_until(
        lambda: [record for record in harness.find("RCPT TO:<ok@example.com>") if "pieces" in record],
        "the other dialogue",
    )
    assert transcript_lines(unpack_transcript(delivered[0]["pieces"]), include_connection_setup=False)[-1][1:] == (
        "<",
        "250 2.6.0 accepted",
    )
    assert not harness.find("nobody's business")


def test_trace_and_tail_commands_filter_messages_and_strip_terminal_escapes(harness: Harness) -> None:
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
    tail_log = harness.relay.directory / "tail"
    with tail_log.open("wb") as output, subprocess.Popen(command, cwd=ROOT, stdout=output, stderr=output) as tail:
        try:
            harness.send("ok@example.com", "never@example.com")
            wait_until(lambda: b"never@example.com" in tail_log.read_bytes(), "the failure to be shown")
        finally:
            tail.terminate()
    assert b"ok@example.com" not in tail_log.read_bytes()
    trace = harness.mtaq("trace", "NEVER@example.com")
    assert "Processed by your script" in trace
    assert "< 550 5.1.1 no such user" in trace
    assert "ok@example.com" not in trace
    assert "550 5.1.1 no such user" in trace.splitlines()[-1]
    assert "Delivered on the first attempt" in harness.mtaq("trace", "to:ok", "event:delivered", "-site:other")
    assert not {"\x1b", "\x07"} & {*trace, *tail_log.read_text()}
    harness.mtaq("trace", "nobody@example.com", status=1)
    assert "Try since:2h" in harness.mtaq("trace", "since:yesterday", status=64)


def test_trace_shows_malformed_recipient_multiline_reply_and_script_redirect(harness: Harness) -> None:
    with RawSmtpClient(harness.relay.port) as client:
        for command in ("EHLO client.test", "MAIL FROM:<ada@example.org>"):
            assert client.say(command).startswith("250")
        assert client.say("RCPT TO:<ann@exam ple.com>").startswith("5")
    trace = harness.mtaq("trace", "ann@exam")
    assert "Rejected with 5" in trace
    assert "client.test, 127.0.0.1" in trace
    harness.redirect = "long@example.net"
    harness.send("first@example.com")
    wait_until(
        lambda: [record for record in harness.find("long@example.net") if record["event"] == "delivery.failed"],
        "the result",
    )
    trace = harness.mtaq("trace", "first@example.com")
    assert "set recipient to long@example.net" in trace
    assert "550 5.7.1 one two three" in trace
    assert "550-5.7.1 two" in trace


@pytest.mark.parametrize("harness", [{"history_subjects": "no", "history_dialogues": 0}], indirect=True)
def test_history_omits_subjects_and_successful_smtp_dialogs_when_disabled(harness: Harness) -> None:
    harness.send("ok@example.com")
    wait_until(
        lambda: [record for record in harness.find("ok@example.com") if record["event"] == "delivery.delivered"],
        "the result",
    )
    assert not harness.find("Your invoice")
    assert "Your invoice" not in harness.relay.log.read_text()
    assert not list_history_files(harness.directory, ["dialogues"])
