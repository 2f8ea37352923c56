"""Instance-wide inbound and outbound connection limits, shared by four worker processes."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import random
import signal
import struct
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from mtaq.config.process import cpu_count
from mtaq.limits.slots import MAX_SLOTS
from tests.support.instance import Relay, wait_until
from tests.support.load import read_reply

TOTAL, IN, OUT = 100, 50, 75
FLOOD_S = 30 if os.environ.get("LONG") else 3
CONNECTS_PER_S = 1000
#: How long a flood client waits for the greeting.
MAX_WAIT_S = 2.0

_FLOCK = struct.Struct("@hhqqi")


class ConnectionCounter:
    """Counts open connections. Each is counted only while the relay certainly holds its slot."""

    def __init__(self) -> None:
        self.clients = self.deliveries = 0
        self.most_clients = self.most_deliveries = self.most_together = 0

    def count(self, *, clients: int = 0, deliveries: int = 0) -> None:
        """Update the current and peak counts."""
        self.clients += clients
        self.deliveries += deliveries
        self.most_clients = max(self.most_clients, self.clients)
        self.most_deliveries = max(self.most_deliveries, self.deliveries)
        self.most_together = max(self.most_together, self.clients + self.deliveries)


class SlowSink:
    """An SMTP server that accepts everything, but delays its reply to the content until ``answers`` is set."""

    def __init__(self, tally: ConnectionCounter) -> None:
        self.answers = asyncio.Event()
        self._tally = tally
        self._server: asyncio.Server | None = None

    async def start(self) -> int:
        """Listen; return the port."""
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0, backlog=1000)
        port: int = self._server.sockets[0].getsockname()[1]
        return port

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tally.count(deliveries=1)
        try:
            writer.write(b"220 sink.test\r\n")
            with contextlib.suppress(OSError):
                await self._talk(reader, writer)
        finally:
            self._tally.count(deliveries=-1)
            writer.close()

    async def _talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while line := await reader.readline():
            if line.startswith(b"DATA"):
                writer.write(b"354 go on\r\n")
                while await reader.readline() not in (b".\r\n", b""):
                    pass
                await self.answers.wait()
                await asyncio.sleep(random.uniform(0, 0.5))
            elif line.startswith(b"QUIT"):
                return  # stop counting the connection before the relay sees it close
            writer.write(b"250 ok\r\n")


class Client:
    """An SMTP client that keeps its connection to the relay open."""

    def __init__(self, port: int, tally: ConnectionCounter) -> None:
        self._port = port
        self._tally = tally
        self.greeting = ""

    async def open(self) -> Client:
        """Connect and read the greeting."""
        self.reader, self.writer = await asyncio.open_connection("127.0.0.1", self._port)
        self.greeting = await read_reply(self.reader)
        if self.greeting.startswith("220"):
            self._tally.count(clients=1)
        return self

    async def say(self, line: str) -> str:
        """Send a line; return the reply."""
        self.writer.write(line.encode() + b"\r\n")
        return await read_reply(self.reader)

    def close(self) -> None:
        if self.greeting.startswith("220"):
            self._tally.count(clients=-1)
        self.greeting = ""
        self.writer.transport.abort()

    async def send(self, recipients: list[str]) -> None:
        """Send one message."""
        await self.say("EHLO client.test")
        assert (await self.say("MAIL FROM:<ada@example.org>")).startswith("250")
        for recipient in recipients:
            assert (await self.say(f"RCPT TO:<{recipient}>")).startswith("250")
        assert (await self.say("DATA")).startswith("354")
        assert (await self.say("Subject: hello\r\n\r\nhello\r\n.")).startswith("250")


class LockTable:
    """Reads the state of the connection slots from the kernel's file locks."""

    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)

    def held(self, base: int = 0) -> int:
        """Count the held slots: total, inbound or outbound, depending on *base*."""
        return sum(self._is_locked(base + slot) for slot in range(TOTAL + 100))

    def _is_locked(self, offset: int) -> bool:
        request = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, offset, 1, 0)
        return bool(_FLOCK.unpack(fcntl.fcntl(self._fd, fcntl.F_GETLK, request))[0] != fcntl.F_UNLCK)

    def close(self) -> None:
        os.close(self._fd)


@pytest.fixture
def tally() -> ConnectionCounter:
    return ConnectionCounter()


@pytest.fixture
async def sink(tally: ConnectionCounter) -> SlowSink:
    return SlowSink(tally)


@pytest.fixture
async def relay(tmp_path: Path, sink: SlowSink) -> AsyncIterator[Relay]:
    """A four-process relay that delivers everything to the sink, with one site per domain."""
    relay = Relay(
        tmp_path, f"embedded://{tmp_path / 'queue'}", smtp_threads=2,
        smtp_connections=TOTAL, smtp_connections_in=IN, smtp_connections_out=OUT, smtp_connections_wait=4,
        rabbitmq_inbox="outbox", delivery_security="optional", delivery_idle=1,
        smtp_sink_address="127.0.0.1", smtp_sink_port=await sink.start(),
    )  # fmt: skip
    relay.start()
    try:
        await asyncio.to_thread(relay.wait_ready)
        assert len(relay.worker_pids("receive")) + len(relay.worker_pids("deliver")) == 2 * min(2, cpu_count())
        yield relay
    finally:
        sink.answers.set()
        await asyncio.to_thread(relay.cleanup)


@pytest.fixture
def locks(relay: Relay) -> Iterator[LockTable]:
    table = LockTable(relay.directory / "instance" / "slots")
    yield table
    table.close()


async def until(condition: object, what: str) -> None:
    """Wait for a condition without blocking the event loop."""
    await asyncio.to_thread(wait_until, condition, what)


async def fill_inbound_slots(relay: Relay, tally: ConnectionCounter, *, sites: int) -> list[Client]:
    """Open the maximum number of inbound connections, and submit mail for *sites* sites."""
    clients = [await Client(relay.port, tally).open() for _ in range(IN)]
    assert {client.greeting[:3] for client in clients} == {"220"}
    await clients[0].send([f"grace@site{number}.test" for number in range(sites)])
    return clients


async def test_inbound_and_outbound_connections_share_total_limit(
    relay: Relay, tally: ConnectionCounter, locks: LockTable
) -> None:
    """A client over the inbound limit waits for a free slot or gets 421; delivery uses the remaining slots."""
    clients = await fill_inbound_slots(relay, tally, sites=TOTAL - IN)
    await until(lambda: tally.deliveries == TOTAL - IN, "delivery to open its connections")
    waiting = asyncio.create_task(Client(relay.port, tally).open())
    await asyncio.sleep(0.2)
    assert not waiting.done()
    clients.pop().close()
    clients.append(await waiting)
    assert clients[-1].greeting.startswith("220")
    assert (await Client(relay.port, tally).open()).greeting.startswith("421 4.7.0")
    await clients[0].send([f"grace@further{number}.test" for number in range(50)])
    await until(lambda: relay.events("delivery.waiting"), "delivery to log that it is out of slots")
    assert (locks.held(), locks.held(MAX_SLOTS), locks.held(2 * MAX_SLOTS)) == (TOTAL, IN, TOTAL - IN)
    for client in clients[:30]:
        client.close()
    await until(lambda: tally.deliveries == OUT, "delivery to fill the freed slots")
    assert (locks.held(), locks.held(MAX_SLOTS), locks.held(2 * MAX_SLOTS)) == (IN - 30 + OUT, IN - 30, OUT)
    assert tally.most_together <= TOTAL


async def test_connection_slots_of_killed_workers_are_reusable_immediately(
    relay: Relay, tally: ConnectionCounter, locks: LockTable
) -> None:
    clients = await fill_inbound_slots(relay, tally, sites=TOTAL - IN)
    await until(lambda: tally.deliveries == TOTAL - IN, "delivery to open its connections")
    for role in ("receive", "deliver"):
        pid = relay.worker_pids(role)[0]
        os.kill(pid, signal.SIGKILL)
        await until(lambda role=role, pid=pid: pid not in relay.worker_pids(role), "the worker to exit")
    missing = IN - locks.held(MAX_SLOTS)
    assert 0 < missing < IN
    clients += [await Client(relay.port, tally).open() for _ in range(missing)]
    assert {client.greeting[:3] for client in clients} == {"220"}
    await until(lambda: locks.held(2 * MAX_SLOTS) == TOTAL - IN, "delivery to have its connections again")
    assert (locks.held(), locks.held(MAX_SLOTS)) == (TOTAL, IN)


async def test_connection_flood_never_exceeds_limits_and_all_slots_are_released(
    relay: Relay, tally: ConnectionCounter, sink: SlowSink, locks: LockTable
) -> None:
    clients = await fill_inbound_slots(relay, tally, sites=120)
    await until(lambda: tally.deliveries == TOTAL - IN, "delivery to open its connections")
    for client in clients:
        client.close()
    sink.answers.set()
    outcomes: dict[str, int] = {}
    tasks: set[asyncio.Task[None]] = set()
    loop = asyncio.get_running_loop()
    begin = loop.time()
    for number in range(FLOOD_S * CONNECTS_PER_S):
        await asyncio.sleep(begin + number / CONNECTS_PER_S - loop.time())
        task = asyncio.create_task(run_flood_client(relay.port, tally, outcomes, sends=number % 50 == 0))
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        if number % 500 == 0:
            assert locks.held() <= TOTAL
            assert locks.held(MAX_SLOTS) <= IN
            assert locks.held(2 * MAX_SLOTS) <= OUT
    await asyncio.gather(*tasks)
    assert outcomes["220"] > IN
    assert tally.most_clients <= IN
    assert tally.most_deliveries <= OUT
    assert tally.most_together <= TOTAL
    assert relay.events("worker.died") == []
    await until(lambda: locks.held() == locks.held(MAX_SLOTS) == locks.held(2 * MAX_SLOTS) == 0, "all slots to be free")


async def run_flood_client(port: int, tally: ConnectionCounter, outcomes: dict[str, int], *, sends: bool) -> None:
    client = Client(port, tally)
    outcome = "none"
    try:
        async with asyncio.timeout(MAX_WAIT_S):
            await client.open()
        outcome = client.greeting[:3]
        if outcome == "220" and sends:
            async with asyncio.timeout(MAX_WAIT_S):
                await client.send([f"grace@site{random.randrange(200)}.test" for _ in range(5)])
        elif outcome == "220":
            await asyncio.sleep(random.uniform(0, 0.1))
    except (TimeoutError, OSError, EOFError):
        pass
    finally:
        outcomes[outcome] = outcomes.get(outcome, 0) + 1
        if hasattr(client, "writer"):
            client.close()
