"""What is given up leaves no socket behind: look-ups, connections and handshakes, on both event loops."""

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
from mtaq.dns.resolver import Resolver, ResolverOptions
from mtaq.model.dns import DnsQuery
from mtaq.model.errors import BrokerUnavailable
from mtaq.net import streams
from mtaq.net.connect import connect
from mtaq.receive.listener import Acceptor, HandshakeOptions
from tests.support.dns_thread import running_dns

pytestmark = pytest.mark.extended

#: Given up of each kind on each loop, so many at a time. A leak in 1 of 25 is found; with --long, in 1 of 500.
ABANDONED = 10_000 if os.environ.get("LONG") else 500
AT_A_TIME = 250
#: Of connections to RabbitMQ, whose library takes milliseconds to begin one.
FEWER = min(ABANDONED // 2, 1_000)
#: They fall into the making of the socket, into what follows it, and behind it.
TIMEOUTS_S = (0.0, 0.0003, 0.001, 0.003, 0.01)
#: Descriptors that have other reasons: those of the loop, and of threads that look up names.
OTHERS = 20

Attempt = Callable[[], Awaitable[object]]


class Silent:
    """A port of the loopback interface that takes what comes and never says anything."""

    def __init__(self, kind: socket.SocketKind) -> None:
        self._sock = socket.socket(socket.AF_INET, kind)
        self._sock.bind(("127.0.0.1", 0))
        self._sock.setblocking(False)
        if kind is socket.SOCK_STREAM:
            self._sock.listen(2 * AT_A_TIME)
        self.port: int = self._sock.getsockname()[1]

    def forget(self) -> None:
        """Drop those who came and went."""
        with contextlib.suppress(BlockingIOError):
            while self._sock.type is socket.SOCK_STREAM:
                self._sock.accept()[0].close()

    def close(self) -> None:
        """Free the port."""
        self._sock.close()


@pytest.fixture
def tcp() -> Iterator[Silent]:
    """A silent server."""
    with contextlib.closing(Silent(socket.SOCK_STREAM)) as silent:
        yield silent


@pytest.fixture
def udp() -> Iterator[Silent]:
    """A silent one for datagrams."""
    with contextlib.closing(Silent(socket.SOCK_DGRAM)) as silent:
        yield silent


@pytest.fixture(params=[uvloop.new_event_loop, asyncio.new_event_loop], ids=["uvloop", "asyncio"])
def runner(request: pytest.FixtureRequest) -> Iterator[asyncio.Runner]:
    """Each of the loops that mtaq runs on."""
    with asyncio.Runner(loop_factory=request.param) as runner:
        yield runner


def open_files() -> int:
    """How many descriptors has this process?"""
    return len(os.listdir("/proc/self/fd"))


async def nothing_is_left(
    attempt: Attempt, forget: Callable[[], None] = lambda: None, *, times: int = ABANDONED
) -> None:
    """Give up *attempt* many times, at all moments, and see its descriptors go."""

    async def given_up(timeout_s: float) -> None:
        with contextlib.suppress(OSError, BrokerUnavailable):  # TimeoutError is one
            async with asyncio.timeout(timeout_s):
                await attempt()

    before = open_files()
    for _ in range(times // AT_A_TIME):
        await asyncio.gather(*(given_up(TIMEOUTS_S[n % len(TIMEOUTS_S)]) for n in range(AT_A_TIME)))
        forget()
    async with asyncio.timeout(120):
        while open_files() > before + OTHERS:
            await asyncio.sleep(0.05)
            forget()


def asking(name_server: tuple[str, int]) -> Attempt:
    """Return what asks for another name each time, and waits for a moment only."""
    numbers = itertools.count()
    resolvers = [
        Resolver(ResolverOptions(nameservers=(name_server,), attempts=1, interval_s=wait_s, capacity=AT_A_TIME))
        for wait_s in TIMEOUTS_S
    ]

    async def ask() -> None:
        number = next(numbers)
        await resolvers[number % len(resolvers)].lookup(DnsQuery(f"a{number}.test", "MX"))

    return ask


def test_look_ups(runner: asyncio.Runner, udp: Silent) -> None:
    """A question that is given up closes its socket."""
    runner.run(nothing_is_left(asking(("127.0.0.1", udp.port))))


def test_look_ups_over_tcp(runner: asyncio.Runner) -> None:
    """So does one whose answer did not fit into a datagram."""
    names = {f"a{number}.test" for number in range(FEWER)}
    with running_dns({name: {"MX": []} for name in names}) as server:
        server.truncated, server.tcp = names, "stalls"
        runner.run(nothing_is_left(asking(server.address), times=FEWER))


@pytest.mark.parametrize("tls", [False, True])
def test_connections_to_mail_hosts(runner: asyncio.Runner, tcp: Silent, tls: bool) -> None:
    """A mail host that never greets, or never shakes hands."""
    context = ssl.create_default_context()

    async def deliver() -> None:
        stream = await connect("127.0.0.1", tcp.port)
        try:
            await (stream.start_tls(context, "mx.test") if tls else stream.read())
        finally:
            stream.abort()

    runner.run(nothing_is_left(deliver, tcp.forget))


@pytest.mark.parametrize("tls", [False, True])
def test_connections_to_services(runner: asyncio.Runner, tcp: Silent, tls: bool) -> None:
    """The same for spam filters, logins, hooks and policies."""
    context = ssl.create_default_context() if tls else False

    async def ask() -> None:
        async with streams.open_stream("localhost", tcp.port, tls=context, timeout_s=60, address="127.0.0.1") as (
            it,
            _,
        ):
            await it.read()

    runner.run(nothing_is_left(ask, tcp.forget))


def test_datagrams_to_services(runner: asyncio.Runner, udp: Silent) -> None:
    """And for those that are asked over UDP."""

    async def ask() -> None:
        await streams.udp_exchange(
            "127.0.0.1", udp.port, b"?", is_response=lambda _: True, retransmit_s=60, timeout_s=60
        )  # fmt: skip

    runner.run(nothing_is_left(ask))


@pytest.mark.parametrize("scheme", ["amqp", "amqps"])
def test_connections_to_rabbitmq(runner: asyncio.Runner, tcp: Silent, scheme: str) -> None:
    """A broker that stands still."""
    address = parse_addresses(f"{scheme}://guest:guest@127.0.0.1:{tcp.port}/")

    async def open_link() -> None:
        link = AmqpLink(address, BrokerOptions(addresses=address, connect_timeout_s=60), "test")  # type: ignore[arg-type]
        try:
            await link.open()
        finally:
            await link.close()

    runner.run(nothing_is_left(open_link, tcp.forget, times=FEWER))


class OneSlot:
    """There is always one."""

    def take(self) -> int:
        """Take it."""
        return 0

    def release(self, slot: int) -> None:
        """Give it back."""


def test_handshakes_with_clients(runner: asyncio.Runner, tmp_path: Path) -> None:
    """Clients that connect to a port with TLS from the first byte and say nothing, or go away at any time."""
    pem = tmp_path / "mx.test.pem"
    trustme.CA().issue_cert("mx.test").private_key_and_cert_chain_pem.write_to_path(str(pem))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)

    async def serve() -> None:
        listening = socket.create_server(("127.0.0.1", 0), backlog=2 * AT_A_TIME)
        listening.setblocking(False)
        acceptor = Acceptor(
            listening, lambda _slot, _header, _early: asyncio.Protocol(), slots=OneSlot(), is_proxy=lambda _ip: False,
            is_allowed=lambda _ip, _slot: True, on_bad_header=lambda _ip, _port, _reason: None,
            handshake=lambda: HandshakeOptions(context, 0.002), wait_s=5,
        )  # fmt: skip
        port = listening.getsockname()[1]
        acceptor.start()

        async def knock() -> None:
            with socket.socket() as sock:
                sock.setblocking(False)
                await asyncio.get_running_loop().sock_connect(sock, ("127.0.0.1", port))
                await asyncio.get_running_loop().sock_recv(sock, 1)

        await nothing_is_left(knock)
        acceptor.stop()

    runner.run(serve())
