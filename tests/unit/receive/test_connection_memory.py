"""Sharing the ``smtp-memory`` budget between connections."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from mtaq.protocols.smtp import codes
from mtaq.receive import connection
from mtaq.receive.connection import SmtpConnection
from tests.unit.receive.fakes import policy
from tests.unit.receive.harness import Client, Harness

pytestmark = pytest.mark.compiled

EHLO = b"EHLO client.test\r\n"
ENVELOPE = b"MAIL FROM:<ada@example.org>%b\r\nRCPT TO:<grace@example.com>\r\n"


def start_data(harness: Harness, content: bytes, parameters: bytes = b"") -> tuple[SmtpConnection, Client]:
    """Connect another client that sends DATA and *content*, without the final dot."""
    harness.connect()
    harness.connection.data_received(EHLO + ENVELOPE % parameters + b"DATA\r\n" + content)
    return harness.connection, harness.client


def held_by(connection: SmtpConnection) -> int:
    """Return the number of content bytes that the connection buffers."""
    return 0 if connection.session.content is None else connection.session.content.size_bytes


async def turns(count: int = 20) -> None:
    """Let all ready tasks run."""
    for _ in range(count):
        await asyncio.sleep(0)


async def test_memory_is_released_when_message_that_waited_for_memory_is_rejected() -> None:
    harness = Harness(memory_bytes=1000).prepare()
    first, _ = start_data(harness, b"x" * 900)
    second, second_client = start_data(harness, b"y" * 300)
    second.data_received(b"a NUL\0\r\n.\r\n")
    assert b"550" not in second_client.received
    first.connection_lost(None)
    await turns()
    assert b"550 5.6.0" in second_client.received
    assert harness.service.services.memory.used_bytes == 0


async def test_pipelined_content_counts_toward_smtp_memory_once_it_is_processed() -> None:
    harness = Harness(memory_bytes=1000).prepare()
    first, _ = start_data(harness, b"x\r\n.\r\n" + ENVELOPE % b"" + b"DATA\r\n" + b"y" * 200)
    await harness.until_published(1)
    harness.broker.settle(0)
    await turns()
    assert harness.service.services.memory.used_bytes == held_by(first) == 200


@pytest.mark.plain
async def test_size_parameter_reserves_only_a_limited_amount_of_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a client could declare a large size and starve others."""
    monkeypatch.setattr(connection, "MAX_INITIAL_RESERVATION_BYTES", 100)
    harness = Harness(memory_bytes=1000).prepare()
    first, _ = start_data(harness, b"x" * 1000)
    harness.connect()
    harness.connection.data_received(EHLO + ENVELOPE % b" SIZE=900")
    first.connection_lost(None)
    await turns()
    assert harness.service.services.memory.used_bytes == 100


async def test_memory_reserved_for_size_parameter_is_held_until_rset() -> None:
    harness = Harness(memory_bytes=1000).prepare()
    first, _ = start_data(harness, b"x" * 1000)
    harness.connect()
    harness.connection.data_received(EHLO + ENVELOPE % b" SIZE=300")
    first.connection_lost(None)
    await turns()
    for command, reserved in ((b"NOOP\r\n", 300), (b"RSET\r\n", 0)):
        harness.connection.data_received(command)
        assert harness.service.services.memory.used_bytes == reserved


@pytest.mark.parametrize("chunks", [b"BDAT 400\r\n" + b"y" * 400, b"BDAT 200\r\n" + b"y" * 200 + b"BDAT 200\r\n"])
async def test_bdat_chunks_hold_memory_until_rset(chunks: bytes) -> None:
    harness = Harness(memory_bytes=1000).prepare()
    harness.connect()
    harness.connection.data_received(EHLO + ENVELOPE % b"" + chunks)
    assert harness.service.services.memory.used_bytes == held_by(harness.connection) > 0
    if harness.connection.session.state == "content":
        harness.connection.data_received(b"y" * 200)
    harness.connection.data_received(b"RSET\r\n")
    assert harness.service.services.memory.used_bytes == 0


async def test_reading_pauses_while_content_waits_for_memory() -> None:
    harness = Harness(memory_bytes=1000).prepare()
    first, _ = start_data(harness, b"x" * 900)
    second, client = start_data(harness, b"y" * 300)
    for _ in range(10):
        second.data_received(b"y" * 65_536)
    assert not client.reads
    first.connection_lost(None)
    await turns()
    assert client.reads


async def test_shutdown_lets_transaction_waiting_for_memory_finish() -> None:
    harness = Harness(memory_bytes=1000).prepare()
    first, _ = start_data(harness, b"x" * 900)
    second, client = start_data(harness, b"y" * 300)
    stopping = asyncio.create_task(harness.service.stop(30))
    await turns()
    first.connection_lost(None)
    await turns()
    assert b"421" not in client.received
    second.data_received(b"\r\n.\r\n")
    await harness.until_published(1)
    harness.broker.settle(0)
    await stopping
    assert client.received.index(b"250 2.6.0") < client.received.index(b"421 4.3.2")


@pytest.mark.plain
async def test_reading_stays_paused_between_starttls_and_handshake(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = Harness().prepare().connect(policy(smtp_range="127.0.0.0/8", starttls=True))
    answer = asyncio.get_running_loop().create_future()
    monkeypatch.setattr(harness.service.services.envelopes, "handle_mail", lambda *_: waiting(answer))
    harness.connection.data_received(EHLO + b"MAIL FROM:<>\r\nSTARTTLS\r\n" + b"MAIL FROM:<x@y>\r\n" * 20_000)
    assert not harness.client.reads
    answer.set_result(codes.SENDER_OK)
    while not harness.client.received.endswith(codes.START_TLS.wire):
        await asyncio.sleep(0)
    assert not harness.client.reads
    assert harness.connection.session.buffered_bytes == 0


async def waiting(answer: asyncio.Future[Any]) -> Any:
    """Answer later."""
    return await answer
