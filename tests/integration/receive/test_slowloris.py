"""Slowloris clients neither block other clients nor use much memory, and are disconnected after ``smtp-timeout``."""

from __future__ import annotations

import asyncio
import contextlib
import resource
import statistics
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from tests.support.instance import Relay
from tests.support.load import read_reply
from tests.support.waiting import MAX_WAIT_S

SLOW_CLIENTS = 2000
#: The slow clients are spread over this many IPs, to stay below the default limit of 100 connections per IP.
SOURCE_IPS = 40
#: The number of normal clients, and how many of them send at once.
NORMAL_CLIENTS, CONCURRENCY = 60, 4
#: The most memory that one connection may add to the workers.
BYTES_PER_CONNECTION = 32 * 1024


class SlowClient(asyncio.Protocol):
    """A client that sends an endless command or message body, one byte at a time.

    Attributes:
        ready: Done when the client has reached the point where it starts to trickle.
        closed: Done when the server has closed the connection.
        received: Everything that the server has sent.
    """

    def __init__(self, *, in_content: bool) -> None:
        loop = asyncio.get_running_loop()
        self.ready: asyncio.Future[None] = loop.create_future()
        self.closed: asyncio.Future[None] = loop.create_future()
        self.received = b""
        self._steps = [b"EHLO slow.test\r\n"]
        if in_content:
            self._steps.append(b"MAIL FROM:<eve@example.net>\r\nRCPT TO:<grace@example.com>\r\nDATA\r\n")
        self._awaited = [b"220 ", b"\r\n250 ", b"\r\n354 "]

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        """Advance the dialog to the point where trickling starts."""
        self.received += data
        while self._awaited and self._awaited[0] in self.received:
            del self._awaited[0]
            if self._steps:
                self._transport.write(self._steps.pop(0))
            elif not self.ready.done():
                self.ready.set_result(None)

    def connection_lost(self, error: Exception | None) -> None:
        for future in (self.ready, self.closed):
            if not future.done():
                future.set_result(None)

    def trickle(self) -> None:
        """Send one byte, if the client is ready."""
        if self.ready.done():
            self._transport.write(b"x")

    def close(self) -> None:
        self._transport.abort()


@asynccontextmanager
async def trickling(port: int, count: int) -> AsyncIterator[list[SlowClient]]:
    """Run *count* clients that send one byte per second, half of them inside DATA."""
    loop, connect_limit = asyncio.get_running_loop(), asyncio.Semaphore(50)
    slow: list[SlowClient] = []

    async def connect(number: int) -> None:
        source = f"127.0.1.{number % SOURCE_IPS + 1}", 0
        async with connect_limit:
            _, client = await loop.create_connection(
                lambda: SlowClient(in_content=number % 2 == 0), "127.0.0.1", port, local_addr=source
            )
            slow.append(client)
            await asyncio.wait_for(client.ready, MAX_WAIT_S)

    async def trickle() -> None:
        for part in range(1_000_000):
            for client in slow[part % 10 :: 10]:
                client.trickle()
            await asyncio.sleep(0.1)

    ticker = asyncio.create_task(trickle())
    try:
        await asyncio.gather(*(connect(number) for number in range(count)))
        yield slow
    finally:
        ticker.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await ticker
        for client in slow:
            client.close()


async def send_message(port: int) -> float:
    """Send a message at normal speed, and return the time from connecting to the final 250."""
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        assert (await read_reply(reader)).startswith("220")
        for command, expected_code in (
            ("EHLO client.test", "250"), ("MAIL FROM:<ada@example.org>", "250"), ("RCPT TO:<grace@example.com>", "250"),
            ("DATA", "354"), ("Subject: hello\r\n\r\nhello\r\n.", "250"),
        ):  # fmt: skip
            writer.write(command.encode() + b"\r\n")
            assert (await read_reply(reader)).startswith(expected_code)
        return loop.time() - started_at
    finally:
        writer.transport.abort()


async def send_from_normal_clients(port: int) -> list[float]:
    """Send one message per normal client, and return the durations."""
    durations: list[float] = []

    async def send_sequentially() -> None:
        for _ in range(NORMAL_CLIENTS // CONCURRENCY):
            durations.append(await send_message(port))
            await asyncio.sleep(0.1)

    await asyncio.gather(*(send_sequentially() for _ in range(CONCURRENCY)))
    return durations


def memory_bytes(relay: Relay) -> int:
    """Return the total resident memory of the SMTP workers."""
    statuses = [Path(f"/proc/{pid}/status").read_text() for pid in relay.worker_pids("receive")]
    return sum(int(status.partition("VmRSS:")[2].split()[0]) * 1024 for status in statuses)


@asynccontextmanager
async def running(directory: Path, **options: object) -> AsyncIterator[Relay]:
    """Run an SMTP server."""
    relay = Relay(directory, f"embedded://{directory / 'queue'}", command="receive", **options, smtp_threads=2)
    try:
        relay.start()
        await asyncio.to_thread(relay.wait_ready)
        yield relay
    finally:
        await asyncio.to_thread(relay.cleanup)


@pytest.fixture
def _high_file_limit() -> None:
    """Raise the open file limit for this process and its children."""
    needed = SLOW_CLIENTS + 1000
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < needed:
        pytest.skip(f"{needed} open files are needed, and the limit is {hard} (ulimit -Hn)")
    if soft != resource.RLIM_INFINITY and soft < needed:
        resource.setrlimit(resource.RLIMIT_NOFILE, (needed, hard))


@pytest.mark.usefixtures("_high_file_limit")
async def test_two_thousand_slow_clients_neither_block_others_nor_use_much_memory(tmp_path: Path) -> None:
    """Every normal client's message is accepted while all the slow clients are still connected."""
    async with running(tmp_path, smtp_connections=SLOW_CLIENTS + 500) as relay:
        await send_from_normal_clients(relay.port)
        before = memory_bytes(relay)
        async with trickling(relay.port, SLOW_CLIENTS) as slow:
            first = await send_from_normal_clients(relay.port)
            grown = memory_bytes(relay) - before
            second = await send_from_normal_clients(relay.port)
            later = memory_bytes(relay) - before
            assert not any(client.closed.done() for client in slow)
        durations = first + second
        print(
            f"\n{len(durations)} normal clients alongside {SLOW_CLIENTS} slow ones: "
            f"median {statistics.median(durations) * 1000:.0f} ms, "
            f"longest {max(durations) * 1000:.0f} ms; memory {grown / SLOW_CLIENTS / 1024:.1f} KB a connection, "
            f"{later / SLOW_CLIENTS / 1024:.1f} KB some seconds later"
        )
        assert len(durations) == 2 * NORMAL_CLIENTS
        assert max(grown, later) < SLOW_CLIENTS * BYTES_PER_CONNECTION
        assert relay.events("worker.died") == []


async def test_client_sending_one_byte_per_second_gets_421_but_one_command_per_second_does_not(tmp_path: Path) -> None:
    async with running(tmp_path, smtp_timeout=5) as relay, trickling(relay.port, 100) as slow:
        reader, writer = await asyncio.open_connection("127.0.0.1", relay.port)
        await read_reply(reader)
        while not all(client.closed.done() for client in slow):
            writer.write(b"NOOP\r\n")
            assert (await read_reply(reader)).startswith("250")
            await asyncio.wait([client.closed for client in slow], timeout=1)
        assert {client.received.splitlines()[-1][:9] for client in slow} == {b"421 4.4.2"}
        writer.transport.abort()
        reasons = [event.get("reason") for event in relay.events("session.closed")]
        assert reasons.count("client is sending too slowly") == len(slow)
