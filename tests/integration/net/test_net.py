"""TCP streams, listeners, TLS contexts, IP helpers, connection slots and the monitor server, on loopback sockets."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import ssl
import struct
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trustme
import uvloop

from mtaq.limits.slots import ConnectionSlots
from mtaq.model.errors import ConfigError
from mtaq.net.addresses import can_bind, is_local_ip, is_private, list_host_ips, local_networks
from mtaq.net.connect import READ_LIMIT, SourceUnusable, TcpStream, connect
from mtaq.net.listeners import Listener, listen
from mtaq.net.monitor import MonitorResponse, MonitorServer
from mtaq.net.tls import client_context, server_context, tls_info
from tests.support.ports import free_port
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.compiled

Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


@pytest.fixture(params=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Callable[[Any], Any]:
    """Run a coroutine on asyncio or on uvloop."""
    if request.param == "uvloop":
        return uvloop.run
    return asyncio.run


class Peer:
    """A loopback server that runs *serve* for each connection."""

    def __init__(self, serve: Serve) -> None:
        self._serve = serve

    async def __aenter__(self) -> int:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        return int(self._server.sockets[0].getsockname()[1])

    async def __aexit__(self, *exc: object) -> None:
        self._server.close()


@pytest.fixture(scope="module")
def authority() -> trustme.CA:
    return trustme.CA()


@pytest.fixture(scope="module")
def certificate(authority: trustme.CA, tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("tls") / "mx.pem"
    authority.issue_cert("mx.test").private_key_and_cert_chain_pem.write_to_path(path)
    return path


async def read_exactly(stream: TcpStream, size: int) -> bytes:
    data = b""
    while len(data) < size:
        more = await stream.read()
        assert more
        data += more
    return data


def test_connect_binds_source_ip_and_reports_both_endpoints(run: Callable[[Any], Any]) -> None:
    async def main() -> None:
        seen: list[str] = []

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            seen.append(writer.get_extra_info("peername")[0])
            writer.write(b"220 hello\r\n")
            writer.close()

        async with Peer(serve) as port:
            stream = await connect("127.0.0.1", port, source="127.0.0.2")
            assert (stream.local_ip, stream.remote_ip, stream.tls) == ("127.0.0.2", "127.0.0.1", None)
            assert await stream.read() == b"220 hello\r\n"
            assert await stream.read() == b""
            assert await stream.read() == b""
            stream.abort()
            stream.abort()
        assert seen == ["127.0.0.2"]

    run(main())


def test_stream_read_can_time_out_or_be_cancelled_without_losing_data(run: Callable[[Any], Any]) -> None:
    async def main() -> None:
        may_send = asyncio.Event()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await may_send.wait()
            writer.write(b"220 hello\r\n")
            await reader.read()
            writer.close()

        async with Peer(serve) as port:
            stream = await connect("127.0.0.1", port)
            now = asyncio.get_running_loop().time
            for until in (now() - 1, now(), now() + 0.01):
                with pytest.raises(TimeoutError):
                    await stream.read(until)
            reading = asyncio.ensure_future(stream.read(now() + 60))
            await asyncio.sleep(0)
            reading.cancel()
            await asyncio.wait([reading])
            assert reading.cancelled()
            arrival = stream.wait_readable()
            assert not arrival.done()
            may_send.set()
            await arrival
            assert stream.wait_readable().done()
            assert await stream.read(now() - 1) == b"220 hello\r\n"
            next_arrival = stream.wait_readable()
            assert not next_arrival.done()
            stream.abort()
            await next_arrival
            with pytest.raises(ConnectionAbortedError):
                await stream.read(now() + 60)

    run(main())


def test_idle_tcp_stream_stops_waiting_on_wakeup_incoming_data_or_deadline(run: Callable[[Any], Any]) -> None:
    async def main() -> None:
        loop, may_send = asyncio.get_running_loop(), asyncio.Event()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await may_send.wait()
            writer.write(b"421 closing\r\n")
            await reader.read()

        async with Peer(serve) as port:
            stream = await connect("127.0.0.1", port)
            late_wake, wake = loop.create_future(), loop.create_future()
            assert not await stream.wait_idle(late_wake, loop.time())
            loop.call_soon(wake.set_result, True)
            assert not await stream.wait_idle(wake, loop.time() + 600)

            arrival = stream.wait_readable()
            late_wake.set_result(True)
            await asyncio.sleep(0)
            assert not arrival.done()  # a wakeup after the wait must not look like input

            may_send.set()
            assert await stream.wait_idle(loop.create_future(), loop.time() + 600)
            assert await stream.read() == b"421 closing\r\n"
            stream.abort()

    run(main())


def test_connect_from_non_local_ip_raises_source_unusable(run: Callable[[Any], Any]) -> None:
    """A source IP of the wrong address family raises a plain ``OSError`` instead."""

    async def main() -> None:
        with pytest.raises(SourceUnusable, match=r"192\.0\.2\.77"):
            await connect("127.0.0.1", 9, source="192.0.2.77")
        with pytest.raises(OSError, match="family") as caught:
            await connect("127.0.0.1", 9, source="::1")
        assert not isinstance(caught.value, SourceUnusable)

    run(main())


def test_connect_to_closed_port_raises_connection_refused(run: Callable[[Any], Any]) -> None:
    async def main() -> None:
        [listener] = listen(["127.0.0.1"], [0])
        listener.sock.close()
        with pytest.raises(ConnectionRefusedError):
            await connect("127.0.0.1", listener.port)

    run(main())


def test_stream_applies_backpressure_to_fast_sender(run: Callable[[Any], Any]) -> None:
    sent = os.urandom(8_000_000)

    async def main() -> None:
        finished = asyncio.Event()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(sent)
            await writer.drain()
            writer.close()
            finished.set()

        async with Peer(serve) as port:
            stream = await connect("127.0.0.1", port)
            for _ in range(200):
                await asyncio.sleep(0.001)
            assert not finished.is_set()
            held = len(stream._buffer)
            assert held < READ_LIMIT + 300_000  # the limit plus one read of the event loop
            received = bytearray()
            while data := await stream.read():
                assert len(data) <= READ_LIMIT
                received += data
            assert bytes(received) == sent

    run(main())


def test_stream_drain_blocks_until_peer_reads(run: Callable[[Any], Any]) -> None:
    async def main() -> None:
        proceed = asyncio.Event()
        received: list[int] = []

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await proceed.wait()
            received.append(len(await reader.readexactly(20_000_000)))
            writer.close()

        async with Peer(serve) as port:
            stream = await connect("127.0.0.1", port)
            stream.write(bytes(20_000_000))
            drained = asyncio.create_task(stream.drain())
            for _ in range(50):
                await asyncio.sleep(0.001)
            assert not drained.done()
            proceed.set()
            await drained
            assert await stream.read() == b""
            assert received == [20_000_000]

    run(main())


def test_connection_reset_or_abort_fails_pending_read_and_drain(run: Callable[[Any], Any]) -> None:
    async def main() -> None:
        writers: list[asyncio.StreamWriter] = []

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writers.append(writer)

        async with Peer(serve) as port:
            for local in (False, True):
                stream = await connect("127.0.0.1", port)
                stream.write(bytes(20_000_000))
                waiting = [asyncio.create_task(stream.drain()), asyncio.create_task(stream.read())]
                for _ in range(20):
                    await asyncio.sleep(0.001)
                if local:
                    stream.abort()
                else:
                    writers[0].transport.abort()
                for outcome in await asyncio.gather(*waiting, return_exceptions=True):
                    assert isinstance(outcome, OSError)
                stream.write(b"lost")
                with pytest.raises(OSError):  # noqa: PT011 - the subclass depends on the event loop
                    await stream.drain()
                stream.abort()
            writers[1].transport.abort()

    run(main())


async def starttls_server(context: ssl.SSLContext, before: bytes = b"") -> Peer:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            assert await reader.readexactly(10) == b"STARTTLS\r\n"
            writer.write(b"220 go ahead\r\n" + before)
            await writer.drain()
            await writer.start_tls(context)
            writer.write(b"in secret")
            assert await reader.readexactly(3) == b"yes"
        except (OSError, asyncio.IncompleteReadError):
            pass
        finally:
            writer.transport.abort()

    return Peer(serve)


def test_verified_start_tls_accepts_only_matching_certificate(
    run: Callable[[Any], Any], authority: trustme.CA, certificate: Path, tmp_path: Path
) -> None:
    authorities = tmp_path / "ca.pem"
    authority.cert_pem.write_to_path(authorities)
    verified = client_context(verified=True, ca_file=authorities)

    async def main() -> None:
        async with await starttls_server(server_context(certificate)) as port:
            stream = await connect("127.0.0.1", port)
            stream.write(b"STARTTLS\r\n")
            await read_exactly(stream, 14)
            await stream.start_tls(verified, "mx.test")
            assert stream.tls is not None
            assert tls_info(stream.tls).version == "TLSv1.3"
            assert tls_info(stream.tls).cipher
            assert await read_exactly(stream, 9) == b"in secret"
            stream.write(b"yes")
            await stream.drain()
            stream.abort()

            stream = await connect("127.0.0.1", port)
            stream.write(b"STARTTLS\r\n")
            await read_exactly(stream, 14)
            with pytest.raises(ssl.SSLCertVerificationError):
                await stream.start_tls(verified, "other.test")
            with pytest.raises(OSError):  # noqa: PT011 - any subclass is acceptable
                await stream.read()

    run(main())


def test_unverified_start_tls_accepts_any_certificate(run: Callable[[Any], Any], certificate: Path) -> None:
    async def main() -> None:
        async with await starttls_server(server_context(certificate)) as port:
            for name in ("another.test", "127.0.0.1"):
                stream = await connect("127.0.0.1", port)
                stream.write(b"STARTTLS\r\n")
                await read_exactly(stream, 14)
                await stream.start_tls(client_context(verified=False), name)
                assert await read_exactly(stream, 9) == b"in secret"
                stream.abort()

    run(main())


def test_plaintext_injected_after_starttls_reply_aborts_connection(
    run: Callable[[Any], Any], certificate: Path
) -> None:
    """Data received before the handshake must never be treated as encrypted (RFC 3207 §4.2)."""

    async def main() -> None:
        async with await starttls_server(server_context(certificate), before=b"250 injected\r\n") as port:
            stream = await connect("127.0.0.1", port)
            stream.write(b"STARTTLS\r\n")
            reply = await read_exactly(stream, 28)
            stream.data_received(reply[14:])  # as if the reply to STARTTLS had been read alone
            with pytest.raises(ConnectionAbortedError, match="plaintext"):
                await stream.start_tls(client_context(verified=False), "mx.test")

    run(main())


@pytest.mark.parametrize("name", ["", ".leading", "x" * 300])
def test_start_tls_with_invalid_server_name_raises_os_error(
    run: Callable[[Any], Any], certificate: Path, name: str
) -> None:
    async def main() -> None:
        async with await starttls_server(server_context(certificate)) as port:
            stream = await connect("127.0.0.1", port)
            stream.write(b"STARTTLS\r\n")
            await read_exactly(stream, 14)
            with pytest.raises(OSError):  # noqa: PT011 - the message depends on the event loop
                await stream.start_tls(client_context(verified=True), name)

    run(main())


def test_start_tls_raises_os_error_when_peer_replies_in_plaintext(run: Callable[[Any], Any]) -> None:
    async def main() -> None:
        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.read(100)
            writer.write(b"500 what?\r\n")
            writer.close()

        async with Peer(serve) as port:
            stream = await connect("127.0.0.1", port)
            with pytest.raises(OSError):  # noqa: PT011 - SSLError or a reset, depending on the event loop
                await stream.start_tls(client_context(verified=False), "mx.test")

    run(main())


def test_cancelling_tls_handshake_closes_connection(run: Callable[[Any], Any]) -> None:
    async def main() -> None:
        closed = asyncio.Event()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            while await reader.read(1000):
                pass
            closed.set()
            writer.close()

        async with Peer(serve) as port:
            stream = await connect("127.0.0.1", port)
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.05):
                    await stream.start_tls(client_context(verified=False), "mx.test")
            await asyncio.wait_for(closed.wait(), MAX_WAIT_S)

    run(main())


def test_tls_context_error_names_unusable_certificate_key_or_cipher(certificate: Path, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"missing\.pem"):
        server_context(tmp_path / "missing.pem")
    with pytest.raises(ConfigError, match=r"missing\.key"):
        server_context(certificate, tmp_path / "missing.key")
    invalid_pem = tmp_path / "nonsense.pem"
    invalid_pem.write_text("nothing")
    with pytest.raises(ConfigError, match=r"nonsense\.pem"):
        server_context(invalid_pem)
    with pytest.raises(ConfigError, match="NOPE"):
        server_context(certificate, ciphers="NOPE")
    with pytest.raises(ConfigError, match=r"nonsense\.pem"):
        client_context(verified=True, ca_file=invalid_pem)


def test_minimum_tls_version_defaults_to_1_2(certificate: Path) -> None:
    assert server_context(certificate).minimum_version == ssl.TLSVersion.TLSv1_2
    assert server_context(certificate, min_version="1.3").minimum_version == ssl.TLSVersion.TLSv1_3
    assert client_context(verified=False).minimum_version == ssl.TLSVersion.TLSv1_2


def test_wildcard_listen_uses_separate_ipv4_and_ipv6_only_sockets() -> None:
    listeners = listen([], [0])
    try:
        assert listeners[0].ip == "0.0.0.0"
        for listener in listeners[1:]:
            assert listener.ip == "::"
            assert listener.sock.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
    finally:
        for listener in listeners:
            listener.sock.close()


def test_listener_from_inherited_fd_keeps_address_and_accepts_connections() -> None:
    first, second = listen(["127.0.0.1", "127.0.0.2"], [0], implicit_tls=True)
    inherited_fd = os.dup(first.sock.fileno())
    os.set_inheritable(inherited_fd, True)
    inherited = Listener.from_fd(inherited_fd, implicit_tls=True)
    assert not inherited.sock.get_inheritable()
    assert (inherited.ip, inherited.port, inherited.implicit_tls) == ("127.0.0.1", first.port, True)
    assert str(second) == f"127.0.0.2:{second.port}"
    first.sock.close()
    with socket.create_connection(("127.0.0.1", inherited.port), timeout=MAX_WAIT_S):
        inherited.sock.setblocking(True)
        inherited.sock.accept()[0].close()
    inherited.sock.close()
    second.sock.close()


def test_listen_on_port_in_use_names_address_and_closes_other_sockets() -> None:
    [occupied] = listen(["127.0.0.2"], [free_port()])
    with pytest.raises(OSError, match=rf"cannot listen on 127\.0\.0\.2:{occupied.port}: Address already in use"):
        listen(["127.0.0.1", "127.0.0.2"], [occupied.port])
    [free] = listen(["127.0.0.1"], [occupied.port])
    free.sock.close()
    occupied.sock.close()


FIB_TRIE = """Main:
  +-- 0.0.0.0/0 3 0 5
     |-- 0.0.0.0
        /0 universe UNICAST
           |-- 127.0.0.0
              /8 host LOCAL
        +-- 192.0.2.0/30 2 0 2
           |-- 192.0.2.0
              /24 link UNICAST
           |-- 192.0.2.2
              /32 host LOCAL
        |-- 192.0.2.255
           /32 link BROADCAST
"""


def test_local_networks_lists_host_addresses_but_not_routes_or_broadcasts(tmp_path: Path) -> None:
    (tmp_path / "fib_trie").write_text(FIB_TRIE)
    (tmp_path / "if_inet6").write_text("fd000000000000000000000000000002 04 40 00 82     eth0\n")
    networks = local_networks(tmp_path)
    assert [str(network) for network in networks] == ["127.0.0.0/8", "192.0.2.2/32", "fd00::2/128"]
    assert is_local_ip("192.0.2.2", networks)
    assert is_local_ip("::ffff:192.0.2.2", networks)
    assert is_local_ip("127.9.9.9", networks)
    assert is_local_ip("0.0.0.0", networks)
    assert not is_local_ip("192.0.2.3", networks)
    assert not is_local_ip("192.0.2.255", networks)
    assert local_networks(tmp_path / "none") == ()


def test_host_ips_exclude_link_local_addresses(tmp_path: Path) -> None:
    """Remote servers never see a link-local address, so it cannot be a source IP."""
    (tmp_path / "fib_trie").write_text(FIB_TRIE)
    link_local = "fe8000000000000000fc00fffe000001 02 40 20 80     eth0\n"
    (tmp_path / "if_inet6").write_text(f"fd000000000000000000000000000002 04 40 00 82     eth0\n{link_local}")
    assert list_host_ips(tmp_path) == ["192.0.2.2", "fd00::2"]


def test_loopback_ips_are_local_and_bindable_but_documentation_ips_are_not() -> None:
    assert is_local_ip("127.0.0.1")
    assert not is_local_ip("203.0.113.5")
    assert can_bind("127.0.0.3")
    assert not can_bind("203.0.113.5")
    assert not is_local_ip("203.0.113.5", ())


@pytest.mark.parametrize(
    ("ip", "private"),
    [
        ("127.0.0.1", True), ("10.1.2.3", True), ("172.31.0.1", True), ("192.168.1.1", True), ("169.254.1.1", True),
        ("100.64.0.1", True), ("0.0.0.0", True), ("224.0.0.1", True), ("255.255.255.255", True), ("::1", True),
        ("fd00::1", True), ("fe80::1", True), ("ff02::1", True), ("::ffff:10.0.0.1", True), ("2002:0a00:1::1", True),
        ("64:ff9b::7f00:1", True), ("64:ff9b::808:808", False), ("8.8.8.8", False), ("2606:4700::1", False),
        ("::10.0.0.1", True), ("::ffff:0:10.0.0.1", True), ("64:ff9b:1::a00:1", True), ("fec0::1", True),
    ],
)  # fmt: skip
def test_is_private_detects_unroutable_ips_including_ipv4_embedded_in_ipv6(ip: str, private: bool) -> None:
    assert is_private(ip) is private


HOLDER = """
import sys
from pathlib import Path
from mtaq.limits.slots import ConnectionSlots
slots = ConnectionSlots(Path(sys.argv[1]), int(sys.argv[2]))
held = [slots.acquire() for _ in range(int(sys.argv[3]))]
print(sum(slot is not None for slot in held), flush=True)
sys.stdin.readline()
"""


@pytest.fixture
def holders() -> Iterator[list[subprocess.Popen[str]]]:
    started: list[subprocess.Popen[str]] = []
    yield started
    for process in started:
        process.kill()
        process.wait()
        for pipe in (process.stdin, process.stdout):
            if pipe is not None:
                pipe.close()


def start_slot_holder(holders: list[subprocess.Popen[str]], path: Path, count: int, wanted: int) -> int:
    """Start a process that tries to acquire *wanted* of *count* slots, and return how many it got."""
    arguments = [sys.executable, "-c", HOLDER, str(path), str(count), str(wanted)]
    process = subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    holders.append(process)
    assert process.stdout is not None
    return int(process.stdout.readline())


def test_connection_slot_limit_is_shared_across_processes(tmp_path: Path, holders: list[subprocess.Popen[str]]) -> None:
    path = tmp_path / "slots"
    assert start_slot_holder(holders, path, 10, 4) == 4
    assert start_slot_holder(holders, path, 10, 20) == 6
    slots = ConnectionSlots(path, 10)
    assert slots.acquire() is None


def test_connection_slots_of_killed_process_are_freed_immediately(
    tmp_path: Path, holders: list[subprocess.Popen[str]]
) -> None:
    path = tmp_path / "slots"
    assert start_slot_holder(holders, path, 5, 5) == 5
    slots = ConnectionSlots(path, 5)
    assert slots.acquire() is None
    holders[0].send_signal(signal.SIGKILL)
    holders[0].wait()
    assert sorted(slots.acquire() for _ in range(5)) == [0, 1, 2, 3, 4]  # type: ignore[type-var]
    assert slots.acquire() is None


def test_connection_slots_are_unique_and_reusable_within_one_process(tmp_path: Path) -> None:
    path = tmp_path / "slots"
    slots = ConnectionSlots(path, 3)
    held = {slots.acquire() for _ in range(3)}
    assert held == {0, 1, 2}
    assert slots.held_count == 3
    assert slots.acquire() is None
    slots.release(1)
    slots.release(1)
    assert slots.acquire() == 1
    slots.close()
    slots.close()
    assert slots.held_count == 0
    assert ConnectionSlots(path, 3).acquire() is not None
    assert ConnectionSlots(tmp_path / "none", 0).acquire() is None


def http_get(host: str, port: int, path: str) -> bytes:
    """Return the monitor server's complete response to a GET request."""
    with socket.create_connection((host, port), 30) as client:
        client.sendall(f"GET {path} HTTP/1.0\r\n\r\n".encode())
        with client.makefile("rb") as file:
            return file.read()


def test_metrics_server_prints_no_traceback_when_client_resets_connection(capfd: pytest.CaptureFixture[str]) -> None:
    started, proceed = threading.Event(), threading.Event()

    def slow_page() -> MonitorResponse:
        started.set()
        proceed.wait(MAX_WAIT_S)
        return MonitorResponse(200, "text/plain", b"x" * 10_000_000)

    monitor = MonitorServer(
        "127.0.0.1", 0, {"/slow": slow_page, "/live": lambda: MonitorResponse(200, "text/plain", b"alive")}
    )
    client = socket.create_connection(("127.0.0.1", monitor.port), 30)
    client.sendall(b"GET /slow HTTP/1.0\r\n\r\n")
    started.wait(MAX_WAIT_S)
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.close()
    proceed.set()
    assert http_get("127.0.0.1", monitor.port, "/live").endswith(b"alive")
    monitor.close()
    assert capfd.readouterr().err == ""


def test_metrics_server_returns_500_without_traceback_when_page_fails(capfd: pytest.CaptureFixture[str]) -> None:
    """This happens when a worker exits and its metrics file disappears while ``/metrics`` is being rendered."""

    def missing_page() -> MonitorResponse:
        raise FileNotFoundError("gone")

    monitor = MonitorServer("127.0.0.1", 0, {"/metrics": missing_page})
    assert b" 500 " in http_get("127.0.0.1", monitor.port, "/metrics")
    monitor.close()
    assert capfd.readouterr().err == ""


def test_metrics_server_listens_on_ipv6() -> None:
    monitor = MonitorServer("::1", 0, {"/live": lambda: MonitorResponse(200, "text/plain", b"alive")})
    assert http_get("::1", monitor.port, "/live").endswith(b"alive")
    monitor.close()


@pytest.mark.parametrize("ip", ["127.0.0.1", "::1"])
def test_asterisk_listens_on_both_ip_versions(ip: str) -> None:
    monitor = MonitorServer("*", 0, {"/live": lambda: MonitorResponse(200, "text/plain", b"alive")})
    assert http_get(ip, monitor.port, "/live").endswith(b"alive")
    monitor.close()
    listeners = listen(["*"], [monitor.port])
    socket.create_connection((ip, monitor.port), MAX_WAIT_S).close()
    for listener in listeners:
        listener.sock.close()


def test_metrics_server_error_names_port_in_use() -> None:
    with socket.socket() as occupied:
        occupied.bind(("127.0.0.1", 0))
        occupied.listen()
        port = occupied.getsockname()[1]
        with pytest.raises(OSError, match=f"cannot listen on 127.0.0.1:{port}: "):
            MonitorServer("127.0.0.1", port, {})
