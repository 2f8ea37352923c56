"""Sharing the ``smtp-memory`` budget between connections."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from mtaq.receive import connection
from mtaq.receive.connection import SmtpConnection
from mtaq.smtp import codes
from tests.unit.receive.fakes import policy
from tests.unit.receive.harness import Client, Scene

pytestmark = pytest.mark.compiled

EHLO = b"EHLO client.test\r\n"
ENVELOPE = b"MAIL FROM:<ada@example.org>%b\r\nRCPT TO:<grace@example.com>\r\n"


def start_data(scene: Scene, content: bytes, parameters: bytes = b"") -> tuple[SmtpConnection, Client]:
    """Connect another client that sends DATA and *content*, without the final dot."""
    scene.connect()
    scene.connection.data_received(EHLO + ENVELOPE % parameters + b"DATA\r\n" + content)
    return scene.connection, scene.client


def held_by(connection: SmtpConnection) -> int:
    """Return the number of content bytes that the connection buffers."""
    return 0 if connection.session.content is None else connection.session.content.size_bytes


async def turns(count: int = 20) -> None:
    """Let all ready tasks run."""
    for _ in range(count):
        await asyncio.sleep(0)


async def test_memory_is_released_when_waiting_content_is_rejected() -> None:
    scene = Scene(memory_bytes=1000).prepare()
    first, _ = start_data(scene, b"x" * 900)
    second, second_client = start_data(scene, b"y" * 300)
    second.data_received(b"a NUL\0\r\n.\r\n")
    assert b"550" not in second_client.received
    first.connection_lost(None)
    await turns()
    assert b"550 5.6.0" in second_client.received
    assert scene.service.memory.used_bytes == 0


async def test_pipelined_content_is_counted_once_it_is_processed() -> None:
    scene = Scene(memory_bytes=1000).prepare()
    first, _ = start_data(scene, b"x\r\n.\r\n" + ENVELOPE % b"" + b"DATA\r\n" + b"y" * 200)
    await scene.until_published(1)
    scene.broker.settle(0)
    await turns()
    assert scene.service.memory.used_bytes == held_by(first) == 200


@pytest.mark.plain
async def test_declared_size_reserves_at_most_one_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a client could declare a large size and starve others."""
    monkeypatch.setattr(connection, "MAX_INITIAL_RESERVATION_BYTES", 100)
    scene = Scene(memory_bytes=1000).prepare()
    first, _ = start_data(scene, b"x" * 1000)
    scene.connect()
    scene.connection.data_received(EHLO + ENVELOPE % b" SIZE=900")
    first.connection_lost(None)
    await turns()
    assert scene.service.memory.used_bytes == 100


async def test_reservation_lasts_until_rset() -> None:
    scene = Scene(memory_bytes=1000).prepare()
    first, _ = start_data(scene, b"x" * 1000)
    scene.connect()
    scene.connection.data_received(EHLO + ENVELOPE % b" SIZE=300")
    first.connection_lost(None)
    await turns()
    for command, reserved in ((b"NOOP\r\n", 300), (b"RSET\r\n", 0)):
        scene.connection.data_received(command)
        assert scene.service.memory.used_bytes == reserved


@pytest.mark.parametrize("chunks", [b"BDAT 400\r\n" + b"y" * 400, b"BDAT 200\r\n" + b"y" * 200 + b"BDAT 200\r\n"])
async def test_bdat_chunks_hold_memory_until_rset(chunks: bytes) -> None:
    scene = Scene(memory_bytes=1000).prepare()
    scene.connect()
    scene.connection.data_received(EHLO + ENVELOPE % b"" + chunks)
    assert scene.service.memory.used_bytes == held_by(scene.connection) > 0
    if scene.connection.session.state == "content":
        scene.connection.data_received(b"y" * 200)
    scene.connection.data_received(b"RSET\r\n")
    assert scene.service.memory.used_bytes == 0


async def test_reading_pauses_while_content_waits_for_memory() -> None:
    scene = Scene(memory_bytes=1000).prepare()
    first, _ = start_data(scene, b"x" * 900)
    second, client = start_data(scene, b"y" * 300)
    for _ in range(10):
        second.data_received(b"y" * 65_536)
    assert not client.reads
    first.connection_lost(None)
    await turns()
    assert client.reads


async def test_shutdown_lets_transaction_waiting_for_memory_finish() -> None:
    scene = Scene(memory_bytes=1000).prepare()
    first, _ = start_data(scene, b"x" * 900)
    second, client = start_data(scene, b"y" * 300)
    stopping = asyncio.create_task(scene.service.stop(30))
    await turns()
    first.connection_lost(None)
    await turns()
    assert b"421" not in client.received
    second.data_received(b"\r\n.\r\n")
    await scene.until_published(1)
    scene.broker.settle(0)
    await stopping
    assert client.received.index(b"250 2.6.0") < client.received.index(b"421 4.3.2")


@pytest.mark.plain
async def test_reading_stays_paused_between_starttls_and_handshake(monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Scene().prepare().connect(policy(smtp_range="127.0.0.0/8", starttls=True))
    answer = asyncio.get_running_loop().create_future()
    monkeypatch.setattr(scene.service.envelopes, "handle_mail", lambda *_: waiting(answer))
    scene.connection.data_received(EHLO + b"MAIL FROM:<>\r\nSTARTTLS\r\n" + b"MAIL FROM:<x@y>\r\n" * 20_000)
    assert not scene.client.reads
    answer.set_result(codes.SENDER_OK)
    while not scene.client.received.endswith(codes.START_TLS.wire):
        await asyncio.sleep(0)
    assert not scene.client.reads
    assert scene.connection.session.buffered_bytes == 0


async def waiting(answer: asyncio.Future[Any]) -> Any:
    """Answer later."""
    return await answer
