"""Mail passes unchanged from an SMTP client through the relay to a sink, on both brokers."""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest

from tests.support.instance import Relay, Sink, wait_until
from tests.support.queues import unique_name
from tests.support.rabbitmq import RabbitNode
from tests.support.raw_smtp import RawSmtpClient


class RelayAndSink:
    def __init__(self, relay: Relay, sink: Sink) -> None:
        self.relay = relay
        self.sink = sink

    def arrived(self, count: int) -> list[tuple[dict[str, object], bytes]]:
        """Wait for *count* messages, return the envelope record and content of each, and empty the sink."""
        wait_until(lambda: len(self.sink.notes()) >= count, f"{count} messages at the sink", 120)
        notes, contents = self.sink.notes(), self.sink.contents()
        assert len(notes) == len(contents) == count
        for path in (self.sink.maildir / "new").iterdir():
            path.unlink()
        self.sink.noted.write_text("")
        by_size = {len(content): content for content in contents}
        return [(note, by_size[note["size"]]) for note in notes]


@pytest.fixture(scope="module", params=["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def system(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RelayAndSink]:
    """One relay and sink for the module, on each broker."""
    directory = tmp_path_factory.mktemp("whole")
    address = f"embedded://{directory / 'queue'}"
    if request.param == "rabbitmq":
        node: RabbitNode = request.getfixturevalue("rabbitmq")
        address = node.address
    sink, outbox = Sink(directory), unique_name("whole")
    relay = Relay(
        directory, address, smtp_sink_address="127.0.0.1", smtp_sink_port=sink.port, rabbitmq_inbox=outbox,
        rabbitmq_outbox=outbox, rabbitmq_dead=f"{outbox}.dead", rabbitmq_maxsize="128MB", smtp_maxsize="100MB",
    )  # fmt: skip
    try:
        sink.start()
        relay.start()
        relay.wait_ready()
        yield RelayAndSink(relay, sink)
    finally:
        relay.cleanup()
        sink.cleanup()


HEADER = b"From: <ada@example.org>\r\nSubject: fidelity\r\n\r\n"
LATIN_1 = "Grüße aus Köln\r\n".encode("latin-1")
CONTENTS = {
    "text": HEADER + b"hello\r\n",
    "utf-8": HEADER + "Grüße ✓ 你好\r\n".encode(),
    "8-bit that is not UTF-8": HEADER + LATIN_1 * 100,
    "every byte but NUL, CR and LF": HEADER + bytes(set(range(1, 256)) - {10, 13}) + b"\r\n",
    "lines of 998": HEADER + (b"y" * 998 + b"\r\n") * 20,
    "dots at line starts": HEADER + b".\r\n..\r\n...\r\n.dot\r\n" * 3,
    "a dot first": b".first\r\nline\r\n",
    "no header section": b"\r\nonly a body\r\n",
    "empty": b"",
    "header section only": b"Subject: nothing else\r\n",
    "one empty line": b"\r\n",
}


@pytest.mark.parametrize("name", CONTENTS)
def test_content_sent_with_data_is_relayed_unchanged_after_received_header(system: RelayAndSink, name: str) -> None:
    content = CONTENTS[name]
    with RawSmtpClient(system.relay.port) as client:
        client.say("EHLO client.test")
        assert client.say("MAIL FROM:<ada@example.org> BODY=8BITMIME").startswith("250")
        assert client.say("RCPT TO:<grace@example.com>").startswith("250")
        assert client.data(content).startswith("250")
    [(note, arrived)] = system.arrived(1)
    assert note["reverse-path"] == "ada@example.org"
    assert note["forward-paths"] == ["grace@example.com"]
    assert arrived.startswith(b"Received: from client.test ([127.0.0.1])")
    assert arrived.endswith(content)
    assert arrived[: len(arrived) - len(content)].count(b"\nReceived:") == 0


def test_binary_content_sent_with_bdat_is_relayed_unchanged(system: RelayAndSink) -> None:
    content = HEADER + random.Random(1).randbytes(300_000) + b"\0\r\n.\r\n\n.\n\r.\rend"
    with RawSmtpClient(system.relay.port) as client:
        client.say("EHLO client.test")
        assert client.say("MAIL FROM:<ada@example.org> BODY=BINARYMIME").startswith("250")
        assert client.say("RCPT TO:<grace@example.com>").startswith("250")
        assert client.bdat(content, 70_001).startswith("250")
    [(_, arrived)] = system.arrived(1)
    assert arrived.endswith(content)


def test_bdat_content_without_final_newline_is_relayed_unchanged(system: RelayAndSink) -> None:
    content = HEADER + b"no line end"
    with RawSmtpClient(system.relay.port) as client:
        client.say("EHLO client.test")
        assert client.say("MAIL FROM:<ada@example.org> BODY=8BITMIME").startswith("250")
        assert client.say("RCPT TO:<grace@example.com>").startswith("250")
        assert client.bdat(content).startswith("250")
    [(_, arrived)] = system.arrived(1)
    assert arrived.endswith(content)


def test_smtputf8_addresses_are_relayed_unchanged(system: RelayAndSink) -> None:
    with RawSmtpClient(system.relay.port) as client:
        client.say("EHLO client.test")
        assert client.say("MAIL FROM:<jürgen@bücher.example> SMTPUTF8 BODY=8BITMIME").startswith("250")
        assert client.say("RCPT TO:<用户@例子.example>").startswith("250")
        reply = client.data(HEADER + "Grüße\r\n".encode())
        assert reply.startswith("250"), reply
        assert "用户@例子.example" in reply
    [(note, _)] = system.arrived(1)
    assert note["reverse-path"] == "jürgen@bücher.example"
    assert note["forward-paths"] == ["用户@例子.example"]


def test_null_envelope_sender_is_preserved_when_relaying(system: RelayAndSink) -> None:
    with RawSmtpClient(system.relay.port) as client:
        client.say("EHLO client.test")
        client.say("MAIL FROM:<>")
        client.say("RCPT TO:<grace@example.com>")
        assert client.data(CONTENTS["text"]).startswith("250")
    [(note, _)] = system.arrived(1)
    assert note["reverse-path"] == ""


def test_50_mb_message_is_relayed_unchanged(system: RelayAndSink) -> None:
    line = bytes(random.Random(2).choices(b"abcdefghijklmnopqrstuvwxyz.", k=996)) + b"\r\n"
    content = HEADER + (b"." + line) * (50 * 1024 * 1024 // 999)
    with RawSmtpClient(system.relay.port, timeout_s=120) as client:
        client.say("EHLO client.test")
        assert client.say(f"MAIL FROM:<ada@example.org> SIZE={len(content)}").startswith("250")
        assert client.say("RCPT TO:<grace@example.com>").startswith("250")
        reply = client.data(content)
        assert reply.startswith("250"), reply
    [(_, arrived)] = system.arrived(1)
    assert arrived.endswith(content)


def test_message_to_1000_recipients_reaches_each_once_and_1001st_gets_452(system: RelayAndSink) -> None:
    recipients = [f"r{number}@example.com" for number in range(1000)]
    with RawSmtpClient(system.relay.port) as client:
        client.say("EHLO client.test")
        client.say("MAIL FROM:<ada@example.org>")
        for recipient in recipients:
            client.send(f"RCPT TO:<{recipient}>\r\n".encode())
        assert all(client.reply().startswith("250") for _ in recipients)
        assert client.say("RCPT TO:<onemore@example.com>").startswith("452 4.5.3")
        reply = client.data(CONTENTS["text"])
    assert reply.startswith("250 2.6.0 test.")
    assert reply.endswith(".1-1000 accepted")
    wait_until(lambda: sum(len(note["forward-paths"]) for note in system.sink.notes()) >= 1000, "all recipients")
    notes = [note for note, _ in system.arrived(len(system.sink.notes()))]
    assert sorted(path for note in notes for path in note["forward-paths"]) == sorted(recipients)
