"""What clients do while their large content goes to the message store."""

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
    """A session on a socket, so that anything can be said."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=MAX_WAIT_S)
        self._replies = self.socket.makefile("rb")
        self.reply()
        self.say(b"EHLO client.test")

    def say(self, line: bytes, *, follows: bytes = b"") -> str:
        """Say *line*, and return the last line of the answer."""
        self.socket.sendall(line + b"\r\n" + follows)
        return self.reply()

    def reply(self) -> str:
        """Return the last line of an answer."""
        while (line := self._replies.readline())[3:4] == b"-":
            pass
        return line.decode()

    def data(self, content: bytes) -> str:
        """Send a message by DATA."""
        for command in (*ENVELOPE, b"DATA"):
            self.say(command)
        self.socket.sendall(content)
        return self.say(b".")


@pytest.fixture(scope="module")
def relay(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Relay]:
    """Reception with a store, for all tests of this file."""
    directory = tmp_path_factory.mktemp("relay")
    there = Relay(
        directory, f"embedded://{directory / 'queue'}", command="receive", smtp_threads=1, smtp_maxsize=1_000_000,
        storage_address=f"dir://{directory / 'store'}", storage_threshold=200_000,
        smtp_repair="date,message-id,blank-line",
    )  # fmt: skip
    there.start()
    there.wait_ready()
    yield there
    there.cleanup()


@pytest.fixture
def client(relay: Relay) -> Iterator[Client]:
    """A greeted client."""
    there = Client(relay.port)
    yield there
    there.socket.close()


def objects(relay: Relay) -> list[str]:
    """Return what is in the store, half a content included."""
    return [path.name for path in (relay.directory / "store").rglob("*") if path.is_file() and len(path.name) >= 32]


def received(relay: Relay) -> Any:
    """Take the one message that is in the inbox, with its content."""
    storage = str(relay.options["storage-address"])
    with connect(str(relay.options["rabbitmq-address"]), storage=storage) as queues:
        message = next(iter(queues.consume("inbox")))
        with message:
            return dict(message), message.content


def test_a_large_message_is_taken_by_data_and_by_chunks(relay: Relay, client: Client):
    """The same one, and small ones before and after it."""
    assert client.data(b"Subject: small\r\n\r\nhello\r\n").startswith("250")
    assert "mime" in received(relay)[0]
    assert client.data(LARGE).startswith("250")
    properties, content = received(relay)
    assert content.endswith(LARGE)
    assert properties["size"] == len(LARGE)
    for command in ENVELOPE:
        client.say(command)
    for start in range(0, len(LARGE), 300_000):
        chunk = LARGE[start : start + 300_000]
        last = b" LAST" if start + 300_000 >= len(LARGE) else b""
        assert client.say(b"BDAT %d%b" % (len(chunk), last), follows=chunk).startswith("250")
    assert received(relay)[1].endswith(LARGE)
    assert client.data(b"Subject: small\r\n\r\nhello\r\n").startswith("250")
    assert received(relay)[1].endswith(b"\r\n\r\nhello\r\n")


def test_missing_blank_line_is_inserted_in_stored_content(relay: Relay, client: Client):
    assert client.data(b"Subject: large\r\n" + LINE * 8000).startswith("250")
    properties, content = received(relay)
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
def test_what_is_refused_leaves_nothing(relay: Relay, client: Client, content: bytes, code: str):
    """Whenever it is found out; the session goes on."""
    before = objects(relay)
    assert client.data(content)[0] == code[0]
    wait_until(lambda: objects(relay) == before, "half a content to be gone")
    assert client.data(b"Subject: small\r\n\r\nhello\r\n").startswith("250")
    assert received(relay)[1].endswith(b"\r\n\r\nhello\r\n")


@pytest.mark.parametrize("how", ["hangs up", "thinks better of it"])
def test_a_client_that_breaks_off_leaves_nothing(relay: Relay, client: Client, how: str):
    """No message, and no file."""
    before = objects(relay)
    for command in ENVELOPE:
        client.say(command)
    client.say(b"BDAT 600000", follows=LARGE[:600_000])
    assert len(objects(relay)) == len(before) + 1
    if how == "hangs up":
        client.socket.close()
        client.socket = socket.socket()
        client._replies.close()
    else:
        client.say(b"RSET")
        assert client.data(b"Subject: small\r\n\r\nhello\r\n").startswith("250")
        assert received(relay)[1].endswith(b"\r\n\r\nhello\r\n")
    wait_until(lambda: objects(relay) == before, "half a content to be gone")
