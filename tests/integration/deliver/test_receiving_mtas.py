"""Delivery to real Postfix and Haraka servers: content arrives byte for byte, and rejections are classified correctly.

The delivery service and its sockets are real; the queues and DNS are in memory.
"""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from email import message_from_bytes
from pathlib import Path
from typing import Any

import pytest

from tests.benchmarks.postfix import can_run_postfix
from tests.support.delivery import DeliveryHarness, options, outbox_json
from tests.support.directories import public_directory
from tests.support.peers_base import DOMAIN, LATER, MAX_BYTES, NOBODY, Peer
from tests.support.peers_haraka import Haraka, can_run_haraka
from tests.support.peers_postfix import GREYLISTED, PostfixReceiver

pytestmark = pytest.mark.peers

PEERS: dict[str, tuple[Callable[[], bool], Callable[[Path], Peer], str]] = {
    "postfix": (can_run_postfix, PostfixReceiver, "install postfix (Debian package) and be root to run this"),
    "haraka": (can_run_haraka, Haraka, "./scripts/test installs Haraka, which this needs"),
}
"""For each server: an availability check, its class, and the reason for skipping it."""

HEAD = b"From: Ada <ada@example.org>\r\nTo: bob@example.com\r\nMIME-Version: 1.0\r\n"
EIGHT_BIT = b"Content-Type: text/plain; charset=iso-8859-1\r\nContent-Transfer-Encoding: 8bit\r\n"
MULTIPART = (
    b'Content-Type: multipart/mixed; boundary="b"\r\n\r\npreamble\r\n--b\r\n\r\n.\r\n--b\r\n'
    b"Content-Type: application/octet-stream\r\nContent-Transfer-Encoding: base64\r\n\r\n//79\r\n--b--\r\nepilogue\r\n"
)
BODIES: dict[str, bytes] = {
    "plain": b"\r\nhello\r\n",
    "dots": b"\r\n.\r\n..\r\n.hello\r\n...\r\n\r\n.\r\nMAIL FROM:<>\r\n.",
    "dot-in-header": b"X-Fold: a\r\n .\r\n b\r\n\r\nhello\r\n",
    "latin-1": EIGHT_BIT + b"\r\nGr\xfc\xdfe \x80\xff\xfe\r\n",
    "utf-8": "Content-Type: text/plain; charset=utf-8\r\n\r\nGrüße 🙂 \u2028\r\n".encode(),
    "utf-8-in-header": "X-Greeting: Grüße\r\n\r\nhello\r\n".encode(),
    "long-lines": b"X-Long: " + b"h" * 990 + b"\r\n\r\n" + (b"b" * 998 + b"\r\n") * 50 + b"." + b"d" * 997 + b"\r\n",
    "empty-body": b"\r\n",
    "no-body": b"",
    "no-line-end": b"\r\nhello",
    "blank-lines-and-blanks": b"\r\n\r\n \r\n\t\r\nhello \t\r\n\r\n\r\n",
    "multipart": MULTIPART,
    "controls": b"\r\n\x01\x08\x0b\x0c\x1b\x7f\r\n",
    "large": b"\r\n" + b"0123456789abcdef" * 4 + b"\r\n.\r\n" + (b"." + b"x" * 75 + b"\r\n") * 64_000,
}
"""The message content that follows ``HEAD``, by case name."""

#: RFC 5321 §4.5.3.1: 64 bytes for the local part, and 256 for the path including its angle brackets.
LONGEST_ADDRESS = f"{'l' * 64}@{'d' * 63}.{'d' * 63}.{'d' * 49}.example.org"

Result = dict[str, Any]


@pytest.fixture(scope="module", params=PEERS)
def peer(request: pytest.FixtureRequest) -> Iterator[Peer]:
    can_run, create_server, skip_reason = PEERS[request.param]
    if not can_run():
        pytest.skip(skip_reason)
    with public_directory() as directory:
        server = create_server(directory)
        try:
            server.start()
            yield server
        finally:
            server.stop()


@pytest.fixture
def postfix(peer: Peer) -> PostfixReceiver:
    """The peer, for tests that need Postfix."""
    assert isinstance(peer, PostfixReceiver)
    return peer


postfix_only = pytest.mark.parametrize("peer", ["postfix"], indirect=True)


class Sender(DeliveryHarness):
    """A delivery service that sends all mail to one server."""

    async def send(self, name: str, rest: bytes, recipient: str = f"bob@{DOMAIN}", **properties: Any) -> Result:
        """Deliver a message whose content begins with ``mark(name)``, and return its result."""
        content = b64encode(mark(name) + HEAD + rest).decode()
        message = outbox_json(recipient, message_id=name, mime_base64=content, **properties)
        del message["mime"]
        return await self.attempt(message)

    async def attempt(self, message: dict[str, Any]) -> Result:
        """Deliver *message* and return the result of its latest attempt."""
        assert await self.deliver(message) == "ack"
        results: list[Result] = [
            stored.json["results"][-1]
            for queue in ("success", "failure", "retry")
            for stored in self.queues.stored[queue]
            if stored.json["message-id"] == message["message-id"]
        ]
        return max(results, key=lambda result: int(result["attempt"]))


@asynccontextmanager
async def sending_to(port: int, **changes: Any) -> AsyncIterator[Sender]:
    async with Sender(options=options(delivery_port=port, **changes)) as sender:
        for domain in (DOMAIN, "xn--bcher-kva.example"):
            sender.resolver.add(domain, (10, f"mx.{DOMAIN}", "127.0.0.1"))
        yield sender


def mark(name: str) -> bytes:
    """Return the header that identifies a test's message."""
    return f"X-Mark: {name}\r\n".encode()


async def wait_for_arrival(peer: Peer, name: str) -> tuple[str, bytes]:
    """Return the headers that the server prepended, and the received content with CRLF line endings."""
    marker = mark(name).replace(b"\r\n", peer.line_end)
    trace_headers, content = await asyncio.to_thread(peer.wait_kept, marker)
    return trace_headers.decode("utf-8", "replace"), content.replace(peer.line_end, b"\r\n")


def outcome(result: Result) -> tuple[Any, ...]:
    """Return the stage, the result and the reply code of an attempt."""
    return result["state"], result["result"], result.get("code")


def strip_trailing_newlines(content: bytes) -> bytes:
    """Ignore trailing line breaks, which servers add to an unterminated last line or header section."""
    return content.rstrip(b"\r\n")


# Accepted mail.


@pytest.mark.parametrize("body", BODIES)
async def test_delivered_content_arrives_byte_for_byte_at_postfix_and_haraka(peer: Peer, body: str) -> None:
    async with sending_to(peer.port) as sender:
        result = await sender.send(body, BODIES[body])
    assert outcome(result) == ("message", "accepted", 250)
    _, content = await wait_for_arrival(peer, body)
    expected = mark(body) + HEAD + BODIES[body]
    assert strip_trailing_newlines(content) == strip_trailing_newlines(expected)


async def test_delivery_uses_starttls_and_reports_negotiated_cipher(peer: Peer) -> None:
    async with sending_to(peer.port) as sender:
        result = await sender.send("tls", BODIES["plain"])
    trace_headers, _ = await wait_for_arrival(peer, "tls")
    assert result["cipher"]["version"] == "TLSv1.3"
    assert result["cipher"]["name"] in trace_headers
    assert "from out.test (" in trace_headers


async def test_delivered_content_arrives_unchanged_without_starttls(peer: Peer) -> None:
    async with sending_to(peer.port, delivery_security="optional") as sender:
        result = await sender.send("no-tls", BODIES["dots"])
    assert outcome(result) == ("message", "accepted", 250)
    trace_headers, content = await wait_for_arrival(peer, "no-tls")
    assert "with ESMTP " in trace_headers
    assert strip_trailing_newlines(content) == strip_trailing_newlines(mark("no-tls") + HEAD + BODIES["dots"])


async def test_smtputf8_addresses_and_headers_are_delivered(peer: Peer) -> None:
    rest = "Subject: Grüße\r\n\r\nhello\r\n".encode()
    async with sending_to(peer.port) as sender:
        result = await sender.send("utf8", rest, f"jürgen@{DOMAIN}", envelope="grüße@example.org", smtputf8=True)
    assert outcome(result) == ("message", "accepted", 250)
    trace_headers, content = await wait_for_arrival(peer, "utf8")
    assert content.endswith(rest)
    assert "grüße@example.org" in trace_headers


@pytest.mark.parametrize("envelope_sender", ["", LONGEST_ADDRESS, '"a b"@example.org'])
async def test_real_mtas_accept_delivery_from_null_maximum_length_or_quoted_envelope_sender(
    peer: Peer, envelope_sender: str
) -> None:
    async with sending_to(peer.port) as sender:
        result = await sender.send("path", BODIES["plain"], envelope=envelope_sender)
    assert outcome(result) == ("message", "accepted", 250)


async def test_binary_content_is_base64_encoded_for_server_without_binarymime(peer: Peer) -> None:
    raw_bytes = b"\n.\n\x00\r\r\n.\r\n\xff"
    rest = b"Content-Type: application/octet-stream\r\nContent-Transfer-Encoding: binary\r\n\r\n" + raw_bytes
    async with sending_to(peer.port) as sender:
        assert outcome(await sender.send("binary", rest, body="binarymime")) == ("message", "accepted", 250)
    _, content = await wait_for_arrival(peer, "binary")
    assert message_from_bytes(content).get_payload(decode=True) == raw_bytes


async def test_rejections_do_not_affect_later_messages_on_reused_connection(peer: Peer) -> None:
    recipients = [f"{local}@{DOMAIN}" for local in ("a", NOBODY, "b", LATER, "c", NOBODY, "d")]
    async with sending_to(peer.port, delivery_connections_per_site=1) as sender:
        sent = (sender.send(f"one-{number}", BODIES["dots"], to) for number, to in enumerate(recipients))
        results = await asyncio.gather(*sent)
    assert [result["code"] for result in results] == [250, 550, 250, 450, 250, 550, 250]
    assert sorted(result["messages"] for result in results) == [1, 2, 3, 4, 5, 6, 7]
    for number, result in enumerate(results):
        if result["code"] == 250:
            _, content = await wait_for_arrival(peer, f"one-{number}")
            assert strip_trailing_newlines(content) == strip_trailing_newlines(
                mark(f"one-{number}") + HEAD + BODIES["dots"]
            )


# Rejected mail.


async def test_unknown_recipient_fails_permanently_as_bad_mailbox(peer: Peer) -> None:
    async with sending_to(peer.port) as sender:
        result = await sender.send("unknown", BODIES["plain"], f"{NOBODY}@{DOMAIN}")
        assert sender.queues.stored["outbox"] == []
    assert outcome(result) == ("rcptto", "error", 550)
    assert result["category"] == "bad-mailbox"


async def test_temporary_rcpt_rejection_schedules_retry(peer: Peer) -> None:
    async with sending_to(peer.port) as sender:
        result = await sender.send("later", BODIES["plain"], f"{LATER}@{DOMAIN}")
        [retry] = sender.queues.stored["outbox"]
    assert outcome(result) == ("rcptto", "error", 450)
    assert "nextattempt" in retry.json


async def test_message_over_advertised_size_fails_without_sending_content(peer: Peer) -> None:
    async with sending_to(peer.port) as sender:
        result = await sender.send("too-much", b"\r\n" + b"x\r\n" * (MAX_BYTES // 3))
    assert (result["code"], result["status"]) == (552, "5.3.4")
    assert result["sent"]["data"] is None


# Postfix only.


@postfix_only
async def test_message_greylisted_by_postfix_is_accepted_on_retry_from_same_ip(postfix: PostfixReceiver) -> None:
    async with sending_to(postfix.port) as sender:
        first = await sender.send("grey", BODIES["plain"], f"{GREYLISTED}@{DOMAIN}")
        [retry] = sender.queues.stored["outbox"]
        sender.clock.forward(3600)
        second = await sender.attempt(retry.json)
    assert outcome(first) == ("rcptto", "error", 450)
    assert first["category"] == "greylist"
    assert outcome(second) == ("message", "accepted", 250)
    assert second["attempt"] == 2
    assert first["from"] == second["from"]
    await wait_for_arrival(postfix, "grey")


@postfix_only
async def test_tls_only_postfix_accepts_starttls_delivery_and_rejects_plaintext(postfix: PostfixReceiver) -> None:
    async with sending_to(postfix.encrypted_port) as sender:
        assert outcome(await sender.send("demanded", BODIES["plain"])) == ("message", "accepted", 250)
    async with sending_to(postfix.encrypted_port, delivery_security="optional") as sender:
        assert outcome(await sender.send("plain-text", BODIES["plain"])) == ("mailfrom", "error", 530)
    trace_headers, _ = await wait_for_arrival(postfix, "demanded")
    assert "with ESMTPS" in trace_headers


@postfix_only
async def test_postfix_success_dsn_contains_forwarded_envid_and_orcpt(postfix: PostfixReceiver) -> None:
    dsn = {"notify": "SUCCESS", "ret": "HDRS", "envid": "env+1=x y", "orcpt": "rfc822;First@example.net"}
    async with sending_to(postfix.port) as sender:
        result = await sender.send("dsn", BODIES["plain"], dsn=dsn)
    assert outcome(result) == ("message", "accepted", 250)
    assert result["dsn"] is True
    dsn_message = await asyncio.to_thread(postfix.wait_kept, b"Original-Envelope-Id: ")
    dsn_text = dsn_message[1].decode()
    assert dsn_text.splitlines()[0] == "Original-Envelope-Id: env+1=x y"
    assert "Original-Recipient: rfc822;First@example.net" in dsn_text
    assert "Action: delivered" in dsn_text


@postfix_only
async def test_postfix_rejection_of_nul_byte_is_reported_as_failure_after_data(postfix: PostfixReceiver) -> None:
    async with sending_to(postfix.port) as sender:
        result = await sender.send("nul", b"\r\na\x00b\r\n")
    assert outcome(result) == ("message", "error", 550)
