"""The TCP, UDP and HTTP clients used for configured servers, on both event loops."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import ssl
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest
import trustme
import uvloop

from mtaq.net.http import BadResponse, request
from mtaq.net.streams import open_stream, udp_exchange
from tests.support.login_servers import free_port


def on_both_loops(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run an async test on both asyncio's event loop and uvloop."""

    @functools.wraps(test)
    def wrapper(*args: Any, run: Callable[[Any], None], **kwargs: Any) -> None:
        run(test(*args, **kwargs))

    signature = inspect.signature(test)
    run = inspect.Parameter("run", inspect.Parameter.KEYWORD_ONLY)
    wrapper.__signature__ = signature.replace(  # type: ignore[attr-defined]  # where pytest looks for arguments
        parameters=[*signature.parameters.values(), run]
    )
    return pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])(wrapper)


@contextlib.asynccontextmanager
async def server(serve: Any, **options: Any) -> AsyncIterator[int]:
    """Run a server and yield its port."""
    listening = await asyncio.start_server(serve, "127.0.0.1", 0, **options)
    try:
        yield listening.sockets[0].getsockname()[1]
    finally:
        listening.close()


async def hang(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Send nothing until the client disconnects."""
    with contextlib.suppress(OSError):
        await reader.read()
    writer.close()


async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Echo the first line."""
    writer.write(await reader.readline())
    writer.close()


class TestOpenStream:
    """TCP and TLS."""

    @on_both_loops
    async def test_open_stream_exchanges_data_in_plaintext(self) -> None:
        async with server(echo) as port, open_stream("localhost", port, tls=False, timeout_s=10) as (reader, writer):
            writer.write(b"hello\n")
            assert await reader.read() == b"hello\n"

    @on_both_loops
    async def test_open_stream_rejects_wrong_hostname_and_untrusted_certificate(self) -> None:
        authority = trustme.CA()
        client_context, server_context = ssl.create_default_context(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        authority.configure_trust(client_context)
        authority.issue_cert("localhost").configure_cert(server_context)
        async with server(echo, ssl=server_context) as port:
            async with open_stream("localhost", port, tls=client_context, timeout_s=10) as (reader, writer):
                writer.write(b"hello\n")
                assert await reader.read() == b"hello\n"
            for host, trust in [("127.0.0.1", client_context), ("localhost", True)]:
                with pytest.raises(ssl.SSLCertVerificationError):
                    async with open_stream(host, port, tls=trust, timeout_s=10):
                        pass

    @on_both_loops
    async def test_open_stream_times_out_on_silent_server_during_read_or_handshake(self) -> None:
        async with server(hang) as port:
            with pytest.raises(TimeoutError):
                async with open_stream("127.0.0.1", port, tls=False, timeout_s=0.05) as (reader, _):
                    await reader.read()
            with pytest.raises(TimeoutError):
                async with open_stream("127.0.0.1", port, tls=True, timeout_s=0.3):
                    pass

    @pytest.mark.parametrize("host", ["127.0.0.1", "x" * 300, "a\0b", "ü" * 70])
    @on_both_loops
    async def test_open_stream_raises_os_error_for_closed_port_or_invalid_hostname(self, host: str) -> None:
        with pytest.raises(OSError):  # noqa: PT011 - any subclass is acceptable
            async with open_stream(host, free_port(), tls=False, timeout_s=10):
                pass


class Lossy(asyncio.DatagramProtocol):
    """Ignores two datagrams, and answers the third with two invalid responses and a valid one."""

    def __init__(self) -> None:
        self.seen: list[bytes] = []

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self.seen.append(data)
        if len(self.seen) == 3:
            for answer in (b"", b"no", b"yes"):
                self.transport.sendto(answer, addr)


class TestUdpExchange:
    """UDP."""

    @on_both_loops
    async def test_udp_exchange_retransmits_until_valid_response(self) -> None:
        loop = asyncio.get_running_loop()
        transport, protocol = await loop.create_datagram_endpoint(Lossy, ("127.0.0.1", 0))
        port = transport.get_extra_info("sockname")[1]
        answer = await udp_exchange(
            "127.0.0.1", port, b"?", is_response=lambda data: data == b"yes", retransmit_s=0.02, timeout_s=10
        )
        assert answer == b"yes"
        assert set(protocol.seen) == {b"?"}
        transport.close()

    @on_both_loops
    async def test_udp_exchange_with_closed_port_raises_connection_refused(self) -> None:
        with pytest.raises(ConnectionRefusedError):
            await udp_exchange("127.0.0.1", free_port(), b"?", is_response=bool, retransmit_s=30, timeout_s=30)

    @on_both_loops
    async def test_udp_exchange_times_out_on_silent_server(self) -> None:
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_datagram_endpoint(asyncio.DatagramProtocol, ("127.0.0.1", 0))
        port = transport.get_extra_info("sockname")[1]
        with pytest.raises(TimeoutError):
            await udp_exchange("127.0.0.1", port, b"?", is_response=bool, retransmit_s=0.02, timeout_s=0.1)
        transport.close()

    @on_both_loops
    async def test_udp_exchange_with_invalid_hostname_raises_os_error(self) -> None:
        with pytest.raises(OSError):  # noqa: PT011 - any subclass is acceptable
            await udp_exchange("x" * 300, 1812, b"?", is_response=bool, retransmit_s=1, timeout_s=10)


@pytest.fixture
def web() -> Iterator[tuple[int, list[tuple[str, str, dict[str, str], bytes]]]]:
    """A web server that records requests and echoes their bodies."""
    seen: list[tuple[str, str, dict[str, str], bytes]] = []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            seen.append((self.command, self.path, {k.lower(): v for k, v in self.headers.items()}, body))
            self.send_response(200)
            self.send_header("Transfer-Encoding", "chunked")
            self.end_headers()
            for start in range(0, len(body), 10_000):
                piece = body[start : start + 10_000]
                self.wfile.write(b"%x\r\n%b\r\n" % (len(piece), piece))
            self.wfile.write(b"0\r\n\r\n")

        do_GET = do_POST

        def log_message(self, format: str, *args: object) -> None:
            pass

    running = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=running.serve_forever, daemon=True)
    thread.start()
    yield running.server_port, seen
    running.shutdown()
    running.server_close()
    thread.join()


LIMITS: dict[str, Any] = {"timeout_s": 10, "max_response_bytes": 1_000_000}


class TestHttpRequest:
    """HTTP."""

    @on_both_loops
    async def test_http_post_sends_headers_and_large_body_and_reads_chunked_response(self, web: Any) -> None:
        port, seen = web
        body = bytes(range(256)) * 2000
        url = f"http://127.0.0.1:{port}/hook?x=1"
        response = await request("POST", url, headers={"Content-Type": "application/json"}, body=body, **LIMITS)
        assert (response.status, response.body) == (200, body)
        method, path, headers, arrived = seen[0]
        assert (method, path, arrived) == ("POST", "/hook?x=1", body)
        assert headers["host"] == f"127.0.0.1:{port}"
        assert headers["content-type"] == "application/json"

    @on_both_loops
    async def test_http_url_credentials_are_sent_as_basic_auth(self, web: Any) -> None:
        port, seen = web
        await request("GET", f"http://Aladdin:open%20sesame@127.0.0.1:{port}", **LIMITS)
        _, path, headers, _ = seen[0]
        assert (path, headers["authorization"]) == ("/", "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==")
        assert headers["host"] == f"127.0.0.1:{port}"

    @on_both_loops
    async def test_http_response_over_size_limit_is_rejected(self, web: Any) -> None:
        with pytest.raises(BadResponse, match="than 99 bytes"):
            await request("POST", f"http://127.0.0.1:{web[0]}/", body=b"x" * 100, timeout_s=10, max_response_bytes=99)

    @on_both_loops
    async def test_http_response_sent_before_request_body_was_read_is_returned(self) -> None:
        async def reject(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n")
            await writer.drain()
            await hang(reader, writer)

        async with server(reject) as port:
            response = await request("POST", f"http://127.0.0.1:{port}/", body=b"x" * 3_000_000, **LIMITS)
        assert response.status == 413

    @on_both_loops
    async def test_http_request_times_out_on_silent_server(self) -> None:
        async with server(hang) as port:
            with pytest.raises(TimeoutError):
                await request("GET", f"http://127.0.0.1:{port}/", timeout_s=0.05, max_response_bytes=1)

    @pytest.mark.parametrize(
        ("url", "headers"),
        [("ftp://h/", {}), ("http:///x", {}), ("http://h/a b", {}), ("http://h/\u00e9", {}), ("http://h:x/", {}),
         ("http://h/", {"A": "b\r\nC: d"}), ("http://h/", {"A\r\nC": "d"}), ("http://h/", {"A": "\u20ac"})],
    )  # fmt: skip
    @on_both_loops
    async def test_http_request_rejects_invalid_url_and_header_injection(
        self, url: str, headers: dict[str, str]
    ) -> None:
        with pytest.raises(ValueError, match=r"URL|header|[Pp]ort"):
            await request("GET", url, headers=headers, **LIMITS)
