"""Accepting connections: slots, early talkers and the PROXY protocol."""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
import struct
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import trustme

from mtaq.receive import listener
from mtaq.receive.listener import Acceptor, HandshakeOptions
from mtaq.receive.proxy import ProxyHeader
from tests.support.instance import wait_until
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.compiled

PROXY, DIRECT_CLIENT = "127.0.0.2", "127.0.0.1"
V1 = b"PROXY TCP4 192.0.2.1 198.51.100.2 40112 25\r\n"
LOCAL = bytes.fromhex("0d0a0d0a000d0a515549540a20000000")
HEADER = ProxyHeader(source=("192.0.2.1", 40112), destination=("198.51.100.2", 25))


class Slots:
    """A fixed number of connection slots."""

    def __init__(self, count: int) -> None:
        self._free = list(range(count))
        self.held: set[int] = set()

    def acquire(self) -> int | None:
        """Take a slot."""
        if not self._free:
            return None
        self.held.add(slot := self._free.pop())
        return slot

    def release(self, slot: int) -> None:
        """Return a slot; returning it twice is an error."""
        self.held.remove(slot)
        self._free.append(slot)


@dataclass
class Server:
    """An acceptor on its own port.

    It records each client's slot, header and first data (``served``), whether it talked early (``early``), the IPs
    checked before a handshake (``asked``), and the peers closed for a bad header (``refused``).
    """

    slots: Slots
    sock: socket.socket = field(default_factory=socket.socket)
    handshake: HandshakeOptions | None = None
    wait_s: float = 0
    allowed_ips: frozenset[str] = frozenset()
    served: asyncio.Queue[tuple[int | None, ProxyHeader | None, bytes]] = field(default_factory=asyncio.Queue)
    refused: asyncio.Queue[tuple[str, str]] = field(default_factory=asyncio.Queue)
    asked: list[tuple[str, int]] = field(default_factory=list)
    early: asyncio.Queue[bool] = field(default_factory=asyncio.Queue)

    def open(self) -> None:
        """Start accepting."""
        self.sock.bind(("127.0.0.1", 0))
        self.sock.listen()
        self.sock.setblocking(False)
        self.acceptor = Acceptor(
            self.sock, self.greeter, slots=self.slots,
            is_proxy=lambda ip: ip == PROXY, is_allowed=self.admits,
            on_bad_header=lambda ip, _port, reason: self.refused.put_nowait((ip, reason)),
            handshake=(lambda: self.handshake) if self.handshake else None, wait_s=self.wait_s,
        )  # fmt: skip
        self.port = self.sock.getsockname()[1]
        self.acceptor.start()

    def greeter(self, slot: int | None, header: ProxyHeader | None, spoke_early: bool) -> Greeter:
        """Serve a client."""
        self.early.put_nowait(spoke_early)
        return Greeter(self, slot, header)

    def admits(self, ip: str, slot: int) -> bool:
        """Admit the IPs in ``allowed_ips``."""
        self.asked.append((ip, slot))
        return ip in self.allowed_ips

    @contextmanager
    def connect(self, source: str, words: bytes) -> Iterator[socket.socket]:
        """Connect from *source* and send *words* at once."""
        with socket.create_connection(("127.0.0.1", self.port), 20, source_address=(source, 0)) as client:
            client.sendall(words)
            client.setblocking(False)
            yield client


class Greeter(asyncio.Protocol):
    """A protocol that records the first data from its client."""

    def __init__(self, smtp_port: Server, slot: int | None, header: ProxyHeader | None) -> None:
        self._smtp_port, self._slot, self._header = smtp_port, slot, header

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport."""
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        """Record the data and close."""
        self._smtp_port.served.put_nowait((self._slot, self._header, data))
        self._transport.close()


@pytest.fixture
async def smtp_port() -> AsyncIterator[Server]:
    """A plain port with two slots."""
    smtp_port = Server(Slots(2))
    smtp_port.open()
    yield smtp_port
    smtp_port.acceptor.stop()


@pytest.fixture
async def secure_port(tmp_path: Path) -> AsyncIterator[Server]:
    """An implicit TLS port that admits only the client named in the PROXY header."""
    authority, pem = trustme.CA(), tmp_path / "mx.test.pem"
    authority.issue_cert("mx.test").private_key_and_cert_chain_pem.write_to_path(str(pem))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    smtp_port = Server(Slots(2), handshake=HandshakeOptions(context, 20), allowed_ips=frozenset(["192.0.2.1"]))
    smtp_port.open()
    yield smtp_port
    smtp_port.acceptor.stop()


async def is_closed(client: socket.socket) -> bool:
    """Wait until the server closes the connection without sending anything."""
    try:
        return await asyncio.wait_for(asyncio.get_running_loop().sock_recv(client, 100), MAX_WAIT_S) == b""
    except ConnectionResetError:
        return True


async def test_proxy_header_is_parsed_and_following_data_reaches_session(smtp_port: Server) -> None:
    with smtp_port.connect(PROXY, V1 + b"EHLO client.test\r\n"):
        assert (await smtp_port.served.get())[1:] == (HEADER, b"EHLO client.test\r\n")


async def test_proxy_header_from_untrusted_peer_is_treated_as_session_data(smtp_port: Server) -> None:
    with smtp_port.connect(DIRECT_CLIENT, b"") as client:
        assert not await smtp_port.early.get()
        client.send(V1)
        assert (await smtp_port.served.get())[1:] == (None, V1)


async def test_data_sent_before_smtp_greeting_is_flagged_and_discarded(smtp_port: Server) -> None:
    with smtp_port.connect(DIRECT_CLIENT, b"EHLO client.test\r\n") as client:
        assert await smtp_port.early.get()
        client.send(b"NOOP\r\n")
        assert (await smtp_port.served.get())[2] == b"NOOP\r\n"


async def test_error_before_session_closes_client_and_releases_slot(smtp_port: Server) -> None:
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: None)
    smtp_port.early = None  # type: ignore[assignment]  # the greeter fails
    with smtp_port.connect(DIRECT_CLIENT, b"") as client:
        assert await is_closed(client)
        assert smtp_port.slots.held == set()


async def test_reset_or_eof_does_not_count_as_early_talking(smtp_port: Server) -> None:
    with smtp_port.connect(DIRECT_CLIENT, b"") as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    with smtp_port.connect(DIRECT_CLIENT, b"") as client:
        client.shutdown(socket.SHUT_WR)
        assert [await smtp_port.early.get(), await smtp_port.early.get()] == [False, False]


async def test_data_sent_with_proxy_header_is_not_early_talking(smtp_port: Server) -> None:
    for header in (V1, LOCAL):
        with smtp_port.connect(PROXY, header + b"EHLO client.test\r\n"):
            assert not await smtp_port.early.get()


@pytest.mark.parametrize("words", [b"EHLO client.test\r\n", b"PROXY TCP4 1.2.3.4\r\n"])
async def test_proxy_with_invalid_header_is_disconnected(smtp_port: Server, words: bytes) -> None:
    with smtp_port.connect(PROXY, words) as client:
        assert await is_closed(client)
        assert (await smtp_port.refused.get())[0] == PROXY
        assert smtp_port.slots.held == set()


@pytest.mark.plain
async def test_proxy_header_timeout_closes_connection(smtp_port: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "PROXY_HEADER_TIMEOUT_S", 0.05)
    with smtp_port.connect(PROXY, V1[:20]) as client:
        assert await is_closed(client)
        assert await smtp_port.refused.get() == (PROXY, "timed out waiting for the PROXY header")
        assert smtp_port.slots.held == set()


async def test_waiting_for_proxy_header_counts_toward_connection_limit(smtp_port: Server) -> None:
    with (
        smtp_port.connect(PROXY, V1[:20]),
        smtp_port.connect(PROXY, b""),
        smtp_port.connect(DIRECT_CLIENT, b"") as client,
    ):
        await smtp_port.early.get()
        client.send(b"x")
        assert (await smtp_port.served.get())[0] is None
        assert len(smtp_port.slots.held) == 2


@pytest.mark.plain
async def test_proxy_header_timeout_is_shorter_for_client_over_connection_limit(
    smtp_port: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "PROXY_HEADER_NO_SLOT_TIMEOUT_S", 0.05)
    with smtp_port.connect(PROXY, b""), smtp_port.connect(PROXY, b""):
        with smtp_port.connect(PROXY, V1 + b"x"):
            assert await smtp_port.served.get() == (None, HEADER, b"x")
        with smtp_port.connect(PROXY, V1[:20]) as client:
            assert await is_closed(client)


async def test_cancellation_while_reading_proxy_header_releases_slot(smtp_port: Server) -> None:
    with smtp_port.connect(PROXY, V1[:20]) as client:
        while not smtp_port.acceptor._setup_tasks:
            await asyncio.sleep(0)
        [opening] = smtp_port.acceptor._setup_tasks
        await asyncio.sleep(0)
        opening.cancel()
        assert await is_closed(client)
        assert smtp_port.slots.held == set()


def test_connection_age_includes_time_in_accept_queue() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        time.sleep(0.3)
        client.sendall(b"EHLO client.test\r\n")
        accepted, _ = server.accept()
        with accepted:
            assert listener.connection_age_s(accepted) >= 0.25


@pytest.fixture
async def full_port() -> AsyncIterator[Server]:
    """A port whose only slot is taken, with a long wait for a slot."""
    smtp_port = Server(Slots(1), wait_s=3600)
    smtp_port.open()
    assert smtp_port.slots.acquire() == 0
    yield smtp_port
    smtp_port.acceptor.stop()


@pytest.mark.plain
async def test_time_spent_waiting_for_a_connection_slot_is_measured_per_client(
    full_port: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    waited = iter((3600.0, 0.0))
    monkeypatch.setattr(listener, "connection_age_s", lambda _client: next(waited))
    with full_port.connect(DIRECT_CLIENT, b"") as first, full_port.connect(DIRECT_CLIENT, b"") as second:
        await full_port.early.get()
        first.send(b"x")
        assert (await full_port.served.get())[0] is None
        while full_port.acceptor._waiting_client is None:
            await asyncio.sleep(0.01)
        full_port.slots.release(0)
        await full_port.early.get()
        second.send(b"y")
        assert await full_port.served.get() == (0, None, b"y")


async def test_client_waiting_for_slot_gets_a_session_at_shutdown(full_port: Server) -> None:
    """The session then tells it that the server is shutting down."""
    with full_port.connect(DIRECT_CLIENT, b"") as client:
        while full_port.acceptor._waiting_client is None:
            await asyncio.sleep(0.01)
        full_port.acceptor.stop()
        await full_port.early.get()
        client.send(b"x")
        assert (await full_port.served.get())[0] is None


async def test_idle_connection_is_closed_when_out_of_file_descriptors(
    smtp_port: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    smtp_port.acceptor._close_idle = lambda: monkeypatch.undo()

    def refuse(_sock: socket.socket) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(socket.socket, "accept", refuse)
    with smtp_port.connect(DIRECT_CLIENT, b"") as client:
        await smtp_port.early.get()
        client.send(b"x")
        assert (await smtp_port.served.get())[2] == b"x"


def begin_tls() -> tuple[ssl.SSLObject, ssl.MemoryBIO, ssl.MemoryBIO]:
    """Return a TLS client that has written its ClientHello."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    session = context.wrap_bio(incoming, outgoing)
    with pytest.raises(ssl.SSLWantReadError):
        session.do_handshake()
    return session, incoming, outgoing


async def test_proxy_header_and_client_hello_can_share_a_segment(secure_port: Server) -> None:
    session, incoming, outgoing = begin_tls()
    loop = asyncio.get_running_loop()
    with secure_port.connect(PROXY, V1 + outgoing.read()) as client:
        while True:
            incoming.write(await asyncio.wait_for(loop.sock_recv(client, 65536), MAX_WAIT_S))
            try:
                session.do_handshake()
                break
            except ssl.SSLWantReadError:
                continue
        session.write(b"EHLO client.test\r\n")
        await loop.sock_sendall(client, outgoing.read())
        slot, header, words = await secure_port.served.get()
        assert (header, words) == (HEADER, b"EHLO client.test\r\n")
        assert not secure_port.early.get_nowait()
        assert secure_port.asked == [("192.0.2.1", slot)]


async def test_disallowed_client_behind_proxy_is_closed_before_tls_handshake(secure_port: Server) -> None:
    _, _, outgoing = begin_tls()
    with secure_port.connect(PROXY, V1.replace(b"192.0.2.1", b"192.0.2.9") + outgoing.read()) as client:
        assert await is_closed(client)
        assert [ip for ip, _ in secure_port.asked] == ["192.0.2.9"]
        assert secure_port.slots.held == set()
        assert secure_port.refused.empty()


async def test_proxy_local_command_skips_client_ip_check(secure_port: Server) -> None:
    session, incoming, outgoing = begin_tls()
    with secure_port.connect(PROXY, LOCAL + outgoing.read()) as client:
        incoming.write(await asyncio.wait_for(asyncio.get_running_loop().sock_recv(client, 65536), MAX_WAIT_S))
        session.do_handshake()
    assert secure_port.asked == []


async def test_accept_burst_leaves_part_of_backlog_to_other_processes(smtp_port: Server) -> None:
    smtp_port.slots._free = list(range(10))
    with ExitStack() as clients:
        for _ in range(10):
            clients.enter_context(smtp_port.connect(DIRECT_CLIENT, b""))
        wait_until(lambda: listener.backlog_length(smtp_port.sock) == 10, "all to be connected")
        smtp_port.acceptor._on_readable()
        assert (len(smtp_port.slots.held), listener.backlog_length(smtp_port.sock)) == (6, 4)
        for _ in range(10):
            await smtp_port.early.get()
