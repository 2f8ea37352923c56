"""HTTP requests to loopback servers that send valid and malicious responses."""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import itertools
import logging
import ssl
import subprocess
import sys
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass, field

import pytest
import trustme

from mtaq.net import http
from mtaq.net.http import BadResponse, HttpResponse, basic_auth_header, request
from tests.support.waiting import MAX_WAIT_S

OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
EMPTY = OK + b"Content-Length: 0\r\n\r\n"
LIMITS = {"timeout_s": MAX_WAIT_S, "max_response_bytes": 100_000}


@dataclass
class RawServer:
    port: int = 0
    requests: list[bytes] = field(default_factory=list)
    protocols: list[str | None] = field(default_factory=list)

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}/"


@contextlib.asynccontextmanager
async def serve(
    pieces: Iterable[bytes], *, tls: ssl.SSLContext | None = None, tunnel: ssl.SSLContext | None = None
) -> AsyncIterator[RawServer]:
    """Answer each request with *pieces*. With *tunnel*, first accept CONNECT and start TLS as the origin server."""
    server = RawServer()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            if tunnel is not None:
                server.requests.append(await reader.readuntil(b"\r\n\r\n"))
                writer.write(OK + b"\r\n")
                await writer.start_tls(tunnel)
            server.requests.append(await reader.readuntil(b"\r\n\r\n"))
            if tls is not None:
                server.protocols.append(writer.get_extra_info("ssl_object").selected_alpn_protocol())
            for piece in pieces:
                writer.write(piece)
                await writer.drain()
                await asyncio.sleep(0)

    with contextlib.closing(await asyncio.start_server(answer, "127.0.0.1", 0, ssl=tls)) as listener:
        server.port = listener.sockets[0].getsockname()[1]
        yield server


def make_contexts(*names: str) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return a client context, and a server context that it trusts for *names*."""
    authority = trustme.CA()
    client, server = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.configure_trust(client)
    authority.issue_cert(*names).configure_cert(server)
    return client, server


async def read(data: bytes, *, method: str = "GET", max_bytes: int = 100, bytewise: bool = False) -> HttpResponse:
    """Read a response that arrives whole, or byte by byte."""
    pieces = (data[n : n + 1] for n in range(len(data))) if bytewise else [data]
    async with serve(pieces) as server:
        return await request(method, server.url, timeout_s=MAX_WAIT_S, max_response_bytes=max_bytes)


@pytest.mark.parametrize("bytewise", [False, True])
@pytest.mark.parametrize(
    ("data", "status", "body"),
    [
        (OK + b"Content-Length: 5\r\n\r\nhello", 200, b"hello"),
        (OK + b"Content-Length: 5, 5\r\n\r\nhello", 200, b"hello"),
        (OK + b"content-length:\t5 \r\nContent-Length: 5\r\n\r\nhello and more", 200, b"hello"),
        (OK + b"\r\nto the end", 200, b"to the end"),
        (CHUNKED + b"5\r\nhello\r\n6;x=y\r\n world\r\n0\r\nTrailer: x\r\n\r\n", 200, b"hello world"),
        (OK + b"Transfer-Encoding: chunked\r\nContent-Length: 5\r\n\r\n2\r\nhi\r\n0\r\n\r\n", 200, b"hi"),
        (OK + b"A: b\r\n folded\r\n\r\n", 200, b""),
        (b"HTTP/1.0 204 No Content\r\n\r\n", 204, b""),
        (b"HTTP/1.1 304\r\nContent-Length: 5\r\n\r\n", 304, b""),
        (b"HTTP/1.1 401 No\nContent-Length: 0\n\n", 401, b""),
        (b"HTTP/1.1 100 Go\r\n\r\nHTTP/1.1 103 Hints\r\nA: b\r\n\r\n" + OK + b"Content-Length: 0\r\n\r\n", 200, b""),
    ],
)  # fmt: skip
async def test_body_is_read_with_any_framing(data, status, body, bytewise):
    response = await read(data, bytewise=bytewise)
    assert (response.status, response.body) == (status, body)


async def test_header_names_are_lowercased_and_repeats_joined():
    response = await read(
        OK + b"X-A: 1 \r\nx-a:2\r\nX-\xc3: ok\r\n".replace(b"X-\xc3", b"X-B") + b"Content-Length: 0\r\n\r\n"
    )
    assert response.headers == {"x-a": "1, 2", "x-b": "ok", "content-length": "0"}


async def test_head_response_has_no_body():
    assert (await read(OK + b"Content-Length: 5\r\n\r\n", method="HEAD")).body == b""


@pytest.mark.parametrize("bytewise", [False, True])
@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"HTTP/1.1",
        b"HTTP/1.1 200 OK\r\nConte",
        b"HTTP/2 200\r\n\r\n",
        b"HTTP/1.1 20\r\n\r\n",
        b"HTTP/1.1 099 x\r\n\r\n",
        b"HTTP/1.1 2000 x\r\n\r\n",
        b"220 mail.example ESMTP\r\n",
        b"\r\n" + OK + b"\r\n",
        b"HTTP/1.1 101 Switch\r\n\r\n",
        OK + b"no colon\r\n\r\n",
        OK + b"a b: c\r\n\r\n",
        OK + b": c\r\n\r\n",
        OK + b"Content-Length: 5\r\n\r\nhell",
        OK + b"Content-Length: -1\r\n\r\n",
        OK + b"Content-Length: 5, 6\r\n\r\nhello",
        OK + b"Content-Length: +5\r\n\r\nhello",
        OK + b"Content-Length: 5x\r\n\r\nhello",
        OK + b"Content-Length:\r\n\r\n",
        OK + b"Content-Length: 101\r\n\r\n",
        OK + b"Content-Length: 99999999999999999999\r\n\r\n",
        OK + b"\r\n" + b"x" * 101,
        OK + b"Transfer-Encoding: gzip\r\n\r\n",
        OK + b"Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
        CHUNKED + b"5\r\nhello",
        CHUNKED + b"5\r\nhello!\r\n0\r\n\r\n",
        CHUNKED + b"-5\r\nhello\r\n0\r\n\r\n",
        CHUNKED + b"\r\n",
        CHUNKED + b"65\r\n" + b"x" * 101 + b"\r\n0\r\n\r\n",
        CHUNKED + b"20\r\n" + b"x" * 32 + b"\r\n" + b"50\r\n" + b"x" * 80 + b"\r\n0\r\n\r\n",
        CHUNKED + b"ffffffffffffff\r\n",
        b"HTTP/1.1 100 Continue\r\n\r\n" * 11,
    ],
)
async def test_malformed_truncated_or_oversized_response_is_rejected(data, bytewise):
    with pytest.raises(BadResponse):
        await read(data, bytewise=bytewise)


@pytest.mark.parametrize("data", [b"x" * 200_000, OK + b"A: " + b"x" * 200_000, OK + b"A: b\r\n" * 20_000])
async def test_oversized_headers_are_rejected(data):
    with pytest.raises(BadResponse):
        await read(data)


@pytest.mark.parametrize(
    ("start", "repeated"),
    [
        (OK, b"A: b\r\n"),
        (b"", b"HTTP/1.1 100 Continue\r\n\r\n"),
        (OK + b"\r\n", b"body"),
        (CHUNKED + b"0\r\n", b"Trailer: x\r\n"),
    ],
    ids=["headers", "interim responses", "body", "trailers"],
)
async def test_endless_response_is_rejected_before_timeout(start, repeated):
    async with serve(itertools.chain([start], itertools.repeat(repeated * 1000))) as server:
        with pytest.raises(BadResponse):
            await request("GET", server.url, **LIMITS)


async def test_timeout_covers_a_response_that_keeps_arriving():
    async with serve(itertools.chain([OK + b"\r\n"], itertools.repeat(b"x"))) as server:
        with pytest.raises(TimeoutError):
            await request("GET", server.url, timeout_s=0.1, max_response_bytes=10**9)


async def test_compressed_body_is_not_expanded():
    body = gzip.compress(bytes(1_000_000))
    assert (await read(OK + b"Content-Encoding: gzip\r\n\r\n" + body, max_bytes=10_000)).body == body


async def test_redirect_is_not_followed():
    assert (await read(b"HTTP/1.1 302 Found\r\nLocation: /other\r\n\r\n")).status == 302


async def test_proxy_variables_and_netrc_are_ignored(monkeypatch, tmp_path):
    (tmp_path / ".netrc").write_text("default login me password secret\n")
    monkeypatch.setenv("HOME", str(tmp_path))
    async with serve([EMPTY]) as server, serve([EMPTY]) as proxy:
        for name, value in {"http_proxy": proxy.url, "all_proxy": proxy.url, "no_proxy": ""}.items():
            monkeypatch.setenv(name, value)
        await request("GET", server.url, **LIMITS)
    assert (len(server.requests), proxy.requests) == (1, [])
    assert b"authorization" not in server.requests[0].lower()


async def test_given_address_is_used_without_lookup_and_certificate_must_match_hostname():
    """The caller has checked the address, so resolving the name again would allow DNS rebinding."""
    client, tls = make_contexts("policy.invalid")
    options = {"verify": client, "address": "127.0.0.1", **LIMITS}
    async with serve([EMPTY], tls=tls) as server:
        assert (await request("GET", f"https://policy.invalid:{server.port}/", **options)).status == 200
        with pytest.raises(ssl.SSLCertVerificationError):
            await request("GET", f"https://other.invalid:{server.port}/", **options)
    assert len(server.requests) == 1


async def test_untrusted_certificate_is_accepted_only_without_verification():
    async with serve([EMPTY], tls=make_contexts("127.0.0.1")[1]) as server:
        url = f"https://127.0.0.1:{server.port}/"
        with pytest.raises(ssl.SSLCertVerificationError):
            await request("GET", url, **LIMITS)
        assert (await request("GET", url, verify=False, **LIMITS)).status == 200


async def test_request_does_not_enable_alpn_on_shared_tls_context():
    client, tls = make_contexts("127.0.0.1")
    tls.set_alpn_protocols(["http/1.1"])
    async with serve([EMPTY], tls=tls) as server:
        for _ in range(2):
            await request("GET", f"https://127.0.0.1:{server.port}/", verify=client, **LIMITS)
    assert server.protocols == [None, None]


@pytest.mark.parametrize("host", ["origin.invalid", "[::1]"])
async def test_proxy_tunnel_gets_proxy_credentials_and_verifies_origin(host):
    client, tunnel = make_contexts(host.strip("[]"))
    async with serve([EMPTY], tunnel=tunnel) as server:
        options = {"verify": client, "proxy": f"me:p%C3%A4ss@127.0.0.1:{server.port}", **LIMITS}
        assert (await request("GET", f"https://{host}/path", **options)).status == 200
        with pytest.raises(ssl.SSLCertVerificationError):
            await request("GET", "https://other.invalid/", **options)
    connect, tunnelled, _ = (each.decode() for each in server.requests)
    assert connect.startswith(f"CONNECT {host}:443 ")
    assert tunnelled.startswith("GET /path ")
    assert [basic_auth_header("me", "päss") in each for each in (connect, tunnelled)] == [True, False]


async def test_https_proxy_must_have_trusted_certificate():
    async with serve([EMPTY], tls=make_contexts("127.0.0.1")[1]) as server:
        with pytest.raises(ssl.SSLCertVerificationError):
            await request("GET", "https://a.invalid/", verify=False, proxy=f"https://127.0.0.1:{server.port}", **LIMITS)


async def test_errors_and_debug_log_contain_no_secrets(caplog):
    caplog.set_level(logging.DEBUG)
    async with serve([b"HTTP/1.1 407 hunter2\r\nSet-Cookie: hunter2\r\n\r\n"]) as server:
        await request("GET", f"{server.url}?key=hunter2", **LIMITS)
        with pytest.raises(OSError, match="407") as refused:
            await request("GET", "https://a.invalid/", proxy=server.url, **LIMITS)
        with pytest.raises(ValueError, match="header") as invalid:
            await request("GET", server.url, headers={"Authorization": "hunter2\n"}, **LIMITS)
    assert "hunter2" not in f"{refused.value} {invalid.value} {caplog.text}"


def test_library_is_not_imported_before_first_request():
    program = f"import sys, {http.__name__}; sys.exit('httpcore2' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


def test_basic_auth_header_matches_rfc_examples():
    """See RFC 7617 §2.1."""
    assert basic_auth_header("Aladdin", "open sesame") == "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ=="
    assert basic_auth_header("test", "123£") == "Basic dGVzdDoxMjPCow=="
