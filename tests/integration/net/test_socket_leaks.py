"""Abandoned DNS queries, connections and TLS handshakes leak no file descriptors, on either event loop."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest
import trustme
import uvloop

from mtaq.broker.address import parse_addresses
from mtaq.broker.options import BrokerOptions
from mtaq.broker.rabbitmq.link import AmqpLink
from mtaq.model.dns import DnsQuery
from mtaq.model.errors import BrokerUnavailable
from mtaq.net import streams
from mtaq.net.connect import connect
from mtaq.protocols.dns.resolver import Resolver, ResolverOptions
from mtaq.receive.listener import Acceptor, HandshakeOptions
from tests.support.dns_thread import running_dns

#: Attempts abandoned per test and loop. This finds a leak in 1 of 25 attempts; with --long, in 1 of 500.
ABANDONED = 10_000 if os.environ.get("LONG") else 500
CONCURRENCY = 250
#: For slower attempts, such as RabbitMQ connections, which take milliseconds to start.
SLOW_ABANDONED = min(ABANDONED // 2, 1_000)
#: These expire while the socket is created, while it connects, and afterwards.
TIMEOUTS_S = (0.0, 0.0003, 0.001, 0.003, 0.01)
#: Allowance for descriptors of the event loop and of resolver threads.
UNRELATED_FDS = 20

Attempt = Callable[[], Awaitable[object]]


class SilentServer:
    """A loopback port that accepts traffic and never replies."""

    def __init__(self, kind: socket.SocketKind) -> None:
        self._sock = socket.socket(socket.AF_INET, kind)
        self._sock.bind(("127.0.0.1", 0))
        self._sock.setblocking(False)
        if kind is socket.SOCK_STREAM:
            self._sock.listen(2 * CONCURRENCY)
        self.port: int = self._sock.getsockname()[1]

    def drain(self) -> None:
        """Accept and close the connections in the backlog."""
        with contextlib.suppress(BlockingIOError):
            while self._sock.type is socket.SOCK_STREAM:
                self._sock.accept()[0].close()

    def close(self) -> None:
        self._sock.close()


@pytest.fixture
def tcp() -> Iterator[SilentServer]:
    with contextlib.closing(SilentServer(socket.SOCK_STREAM)) as silent:
        yield silent


@pytest.fixture
def udp() -> Iterator[SilentServer]:
    with contextlib.closing(SilentServer(socket.SOCK_DGRAM)) as silent:
        yield silent


@pytest.fixture(params=[uvloop.new_event_loop, asyncio.new_event_loop], ids=["uvloop", "asyncio"])
def runner(request: pytest.FixtureRequest) -> Iterator[asyncio.Runner]:
    """Each of the loops that mtaq runs on."""
    with asyncio.Runner(loop_factory=request.param) as runner:
        yield runner


def open_files() -> int:
    """Return the number of file descriptors that this process has open."""
    return len(os.listdir("/proc/self/fd"))


async def assert_no_fd_leak(
    attempt: Attempt, drain: Callable[[], None] = lambda: None, *, times: int = ABANDONED
) -> None:
    """Cancel *attempt* many times, at varying moments, and wait until its descriptors are closed."""

    async def abandon(timeout_s: float) -> None:
        with contextlib.suppress(OSError, BrokerUnavailable):  # TimeoutError is an OSError
            async with asyncio.timeout(timeout_s):
                await attempt()

    before = open_files()
    for _ in range(times // CONCURRENCY):
        await asyncio.gather(*(abandon(TIMEOUTS_S[n % len(TIMEOUTS_S)]) for n in range(CONCURRENCY)))
        drain()
    async with asyncio.timeout(120):
        while open_files() > before + UNRELATED_FDS:
            await asyncio.sleep(0.05)
            drain()


def make_lookup(nameserver: tuple[str, int]) -> Attempt:
    """Return an attempt that looks up a new name each time, with a very short timeout."""
    numbers = itertools.count()
    resolvers = [
        Resolver(ResolverOptions(nameservers=(nameserver,), attempts=1, interval_s=wait_s, capacity=CONCURRENCY))
        for wait_s in TIMEOUTS_S
    ]

    async def request() -> None:
        number = next(numbers)
        await resolvers[number % len(resolvers)].lookup(DnsQuery(f"a{number}.test", "MX"))

    return request


def test_abandoned_udp_dns_queries_leak_no_sockets(runner: asyncio.Runner, udp: SilentServer) -> None:
    runner.run(assert_no_fd_leak(make_lookup(("127.0.0.1", udp.port))))


def test_abandoned_tcp_dns_queries_leak_no_sockets(runner: asyncio.Runner) -> None:
    names = {f"a{number}.test" for number in range(SLOW_ABANDONED)}
    with running_dns({name: {"MX": []} for name in names}) as server:
        server.truncated, server.tcp = names, "stalls"
        runner.run(assert_no_fd_leak(make_lookup(server.address), times=SLOW_ABANDONED))


@pytest.mark.parametrize("tls", [False, True])
def test_abandoned_outbound_smtp_connections_leak_no_sockets(
    runner: asyncio.Runner, tcp: SilentServer, tls: bool
) -> None:
    context = ssl.create_default_context()

    async def deliver() -> None:
        stream = await connect("127.0.0.1", tcp.port)
        try:
            await (stream.start_tls(context, "mx.test") if tls else stream.read())
        finally:
            stream.abort()

    runner.run(assert_no_fd_leak(deliver, tcp.drain))


@pytest.mark.parametrize("tls", [False, True])
def test_abandoned_tcp_connections_to_filters_and_hooks_leak_no_sockets(
    runner: asyncio.Runner, tcp: SilentServer, tls: bool
) -> None:
    context = ssl.create_default_context() if tls else False

    async def request() -> None:
        async with streams.open_stream("localhost", tcp.port, tls=context, timeout_s=60, address="127.0.0.1") as (
            reader,
            _,
        ):
            await reader.read()

    runner.run(assert_no_fd_leak(request, tcp.drain))


def test_abandoned_udp_exchanges_leak_no_sockets(runner: asyncio.Runner, udp: SilentServer) -> None:
    async def request() -> None:
        await streams.udp_exchange(
            "127.0.0.1", udp.port, b"?", is_response=lambda _: True, retransmit_s=60, timeout_s=60
        )  # fmt: skip

    runner.run(assert_no_fd_leak(request))


@pytest.mark.parametrize("scheme", ["amqp", "amqps"])
def test_abandoned_rabbitmq_connections_leak_no_sockets(runner: asyncio.Runner, tcp: SilentServer, scheme: str) -> None:
    address = parse_addresses(f"{scheme}://guest:guest@127.0.0.1:{tcp.port}/")

    async def open_link() -> None:
        link = AmqpLink(address, BrokerOptions(addresses=address, connect_timeout_s=60), "test")  # type: ignore[arg-type]
        try:
            await link.open()
        finally:
            await link.close()

    runner.run(assert_no_fd_leak(open_link, tcp.drain, times=SLOW_ABANDONED))


class UnlimitedSlots:
    """A slot pool that always has a free slot."""

    def take(self) -> int:
        return 0

    def release(self, slot: int) -> None:
        pass


def test_abandoned_inbound_tls_handshakes_leak_no_sockets(runner: asyncio.Runner, tmp_path: Path) -> None:
    pem = tmp_path / "mx.test.pem"
    trustme.CA().issue_cert("mx.test").private_key_and_cert_chain_pem.write_to_path(str(pem))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)

    async def serve() -> None:
        listening = socket.create_server(("127.0.0.1", 0), backlog=2 * CONCURRENCY)
        listening.setblocking(False)
        acceptor = Acceptor(
            listening, lambda _slot, _header, _early: asyncio.Protocol(), slots=UnlimitedSlots(),
            is_proxy=lambda _ip: False, is_allowed=lambda _ip, _slot: True,
            on_bad_header=lambda _ip, _port, _reason: None,
            handshake=lambda: HandshakeOptions(context, 0.002), wait_s=5,
        )  # fmt: skip
        port = listening.getsockname()[1]
        acceptor.start()

        async def connect_silently() -> None:
            with socket.socket() as sock:
                sock.setblocking(False)
                await asyncio.get_running_loop().sock_connect(sock, ("127.0.0.1", port))
                await asyncio.get_running_loop().sock_recv(sock, 1)

        await assert_no_fd_leak(connect_silently)
        acceptor.stop()

    runner.run(serve())
