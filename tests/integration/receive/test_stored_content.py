"""Inbound messages that are large enough to be streamed to the message store."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from typing import Any

import pytest

from mtaq.client.sync import connect
from tests.support.instance import Relay, wait_until
from tests.support.waiting import MAX_WAIT_S

ENVELOPE = (b"MAIL FROM:<ada@example.org>", b"RCPT TO:<bob@example.com>")
LINE = b"x" * 98 + b"\r\n"
LARGE = b"Subject: large\r\n\r\n" + LINE * 8000


class Client:
    """A raw SMTP client."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=MAX_WAIT_S)
        self._replies = self.socket.makefile("rb")
        self.reply()
        self.say(b"EHLO client.test")

    def say(self, line: bytes, *, payload: bytes = b"") -> str:
        """Send *line* and *payload*, and return the last line of the reply."""
        self.socket.sendall(line + b"\r\n" + payload)
        return self.reply()

    def reply(self) -> str:
        """Return the last line of the next reply."""
        while (line := self._replies.readline())[3:4] == b"-":
            pass
        return line.decode()

    def data(self, content: bytes) -> str:
        """Send a message with DATA, and return the reply."""
        for command in (*ENVELOPE, b"DATA"):
            self.say(command)
        self.socket.sendall(content)
        return self.say(b".")


@pytest.fixture(scope="module")
def relay(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Relay]:
    """An SMTP server with a message store."""
    directory = tmp_path_factory.mktemp("relay")
    instance = Relay(
        directory, f"embedded://{directory / 'queue'}", command="receive", smtp_threads=1, smtp_maxsize=1_000_000,
        storage_address=f"dir://{directory / 'store'}", storage_threshold=200_000,
        smtp_repair="date,message-id,blank-line",
    )  # fmt: skip
    instance.start()
    instance.wait_ready()
    yield instance
    instance.cleanup()


@pytest.fixture
def client(relay: Relay) -> Iterator[Client]:
    instance = Client(relay.port)
    yield instance
    instance.socket.close()


def stored_files(relay: Relay) -> list[str]:
    """Return the files in the store, including partial ones."""
    return [path.name for path in (relay.directory / "store").rglob("*") if path.is_file() and len(path.name) >= 32]


def consume_message(relay: Relay) -> Any:
    """Consume the next inbox message, and return its JSON and content."""
    storage = str(relay.options["storage-address"])
    with connect(str(relay.options["rabbitmq-address"]), storage=storage) as queues:
        message = next(iter(queues.consume("inbox")))
        with message:
            return dict(message), message.content


def test_large_message_is_stored_intact_via_data_and_bdat(relay: Relay, client: Client):
    assert client.data(b"Subject: small\r\n\r\nhello\r\n").startswith("250")
    assert "mime" in consume_message(relay)[0]
    assert client.data(LARGE).startswith("250")
    properties, content = consume_message(relay)
    assert content.endswith(LARGE)
    assert properties["size"] == len(LARGE)
    for command in ENVELOPE:
        client.say(command)
    for start in range(0, len(LARGE), 300_000):
        chunk = LARGE[start : start + 300_000]
        last = b" LAST" if start + 300_000 >= len(LARGE) else b""
        assert client.say(b"BDAT %d%b" % (len(chunk), last), payload=chunk).startswith("250")
    assert consume_message(relay)[1].endswith(LARGE)
    assert client.data(b"Subject: small\r\n\r\nhello\r\n").startswith("250")
    assert consume_message(relay)[1].endswith(b"\r\n\r\nhello\r\n")


def test_missing_blank_line_after_headers_is_inserted_when_large_message_is_stored(relay: Relay, client: Client):
    assert client.data(b"Subject: large\r\n" + LINE * 8000).startswith("250")
    properties, content = consume_message(relay)
    assert properties["mime-header"].endswith("Subject: large\r\n\r\n")
    assert content.endswith(LARGE)


@pytest.mark.parametrize(
    ("content", "code"),
    [
        (LARGE + b"a bare\nline end\r\n", "550"),
        (LARGE + b"\0\r\n", "550"),
        (LARGE + b"y" * 1200 + b"\r\n", "550"),
        (LARGE * 2, "552"),
    ],
    ids=["line end", "NUL", "long line", "too large"],
)
def test_rejected_large_message_leaves_no_file_in_store(relay: Relay, client: Client, content: bytes, code: str):
    before = stored_files(relay)
    assert client.data(content)[0] == code[0]
    wait_until(lambda: stored_files(relay) == before, "the partial file to be deleted")
    assert client.data(b"Subject: small\r\n\r\nhello\r\n").startswith("250")
    assert consume_message(relay)[1].endswith(b"\r\n\r\nhello\r\n")


@pytest.mark.parametrize("how", ["disconnects", "sends RSET"])
def test_aborted_bdat_transfer_leaves_no_file_in_store(relay: Relay, client: Client, how: str):
    before = stored_files(relay)
    for command in ENVELOPE:
        client.say(command)
    client.say(b"BDAT 600000", payload=LARGE[:600_000])
    assert len(stored_files(relay)) == len(before) + 1
    if how == "disconnects":
        client.socket.close()
        client.socket = socket.socket()
        client._replies.close()
    else:
        client.say(b"RSET")
        assert client.data(b"Subject: small\r\n\r\nhello\r\n").startswith("250")
        assert consume_message(relay)[1].endswith(b"\r\n\r\nhello\r\n")
    wait_until(lambda: stored_files(relay) == before, "the partial file to be deleted")
