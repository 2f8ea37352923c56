"""HTTP/1.1 requests with httpcore2, the protocol layer of httpx2.

Each request has its own connection, with no redirects, cookies or decompression. Responses are limited in size and
time, and all network failures raise ``OSError``.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import logging
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Self
from urllib.parse import SplitResult, quote, unquote, urlsplit

from mtaq.net.streams import open_stream, resolve_tls_context, system_context
from mtaq.version import __version__

if TYPE_CHECKING:
    import h11

_DEFAULT_PORTS = {"http": 80, "https": 443}
#: The limit for everything that precedes the body, including interim responses.
_MAX_HEADER_BYTES = 65_536
#: httpcore2 enables ALPN on the TLS context that it is given, so it never gets one that other protocols share.
_UNUSED_CONTEXT = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

logging.getLogger("httpcore2").setLevel(logging.WARNING)  # its debug messages quote responses


class BadResponse(OSError):
    """The response is malformed or too large."""


@dataclass(frozen=True)
class HttpResponse:
    """An HTTP response.

    Attributes:
        status: The final status code, 200 or higher.
        headers: Keyed by lowercase name; repeated headers are joined with ``, ``.
        body: The body, with chunked encoding removed.
    """

    status: int
    headers: Mapping[str, str]
    body: bytes


async def request(
    method: str,
    url: str,
    *,
    headers: Mapping[str, str] | None = None,
    body: bytes = b"",
    timeout_s: float,
    max_response_bytes: int,
    verify: bool | ssl.SSLContext = True,
    address: str | None = None,
    proxy: str | None = None,
) -> HttpResponse:
    """Send one request and read its response.

    Args:
        url: An HTTP(S) URL. Credentials in it are sent with Basic authentication (RFC 7617).
        headers: Added to Host, Content-Length, Connection, User-Agent and Accept-Encoding.
        timeout_s: The total timeout.
        max_response_bytes: The maximum body size.
        verify: Whether to verify the certificate, or a TLS context to use.
        address: An IP address to connect to instead of resolving the host.
        proxy: The URL of a proxy to tunnel through; see ``find_proxy``.

    Raises:
        OSError: The connection or TLS failed, the request timed out, or the response is malformed or too large.
        ValueError: *url* or *headers* is invalid.
    """
    import httpcore2  # slow to import, and most workers make no requests

    parts = urlsplit(url)
    if parts.scheme not in _DEFAULT_PORTS or not parts.hostname:
        raise ValueError("expected a URL like https://host/path")
    head = _build_request_head(method, parts, headers or {})
    host, port = parts.hostname, parts.port or _DEFAULT_PORTS[parts.scheme]
    tls = parts.scheme == "https" and (verify or system_context(verified=False))
    if proxy is None:
        stream, tunnel = open_stream(host, port, tls=tls, timeout_s=timeout_s, address=address), None
    else:
        proxy_host, proxy_port, proxy_tls, proxy_headers = _parse_proxy(proxy)
        stream = open_stream(proxy_host, proxy_port, tls=proxy_tls, timeout_s=timeout_s)
        tunnel = httpcore2.Proxy("http://proxy", headers=proxy_headers)  # the stream determines the real address
    url_host = f"[{host}]" if ":" in host else quote(host)
    target = httpcore2.URL(scheme=parts.scheme, host=url_host, port=port, target=head.target)
    content = body if body or method not in ("GET", "HEAD") else None
    try:
        async with stream as (reader, writer):
            backend: Any = _NetworkBackend(reader, writer, host, tunnel_tls=proxy is not None and tls)
            pool = httpcore2.AsyncConnectionPool(_UNUSED_CONTEXT, tunnel, network_backend=backend)
            async with pool.stream(method, target, headers=head.headers.raw_items(), content=content) as response:
                backend.is_reading_body = True
                received = bytearray()
                async with contextlib.aclosing(response.aiter_stream()) as blocks:
                    async for block in blocks:
                        received += block
                        if len(received) > max_response_bytes:
                            raise BadResponse(f"the response is larger than {max_response_bytes} bytes")
                return HttpResponse(response.status, _merge_headers(response.headers), bytes(received))
    except httpcore2.RemoteProtocolError as error:
        raise BadResponse(f"invalid HTTP/1.1 response: {error}") from error
    except httpcore2.ProxyError as error:  # the status code, then a reason phrase that could echo the password
        raise OSError(f"the proxy refused the connection with HTTP {str(error)[:3]}") from None


def find_proxy(url: str) -> str | None:
    """Return the proxy that ``HTTPS_PROXY`` and ``NO_PROXY`` select for *url*; ``None`` also for plain HTTP."""
    from urllib.request import getproxies, proxy_bypass  # slow to import

    parts = urlsplit(url)
    return getproxies().get("https") if parts.scheme == "https" and not proxy_bypass(parts.netloc) else None


def basic_auth_header(user: str, password: str) -> str:
    """Return the ``Authorization`` header value for Basic credentials, encoded as UTF-8 (RFC 7617 §2.1)."""
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


def _parse_proxy(proxy: str) -> tuple[str, int, bool, list[tuple[bytes, bytes]]]:
    """Return the host, port, use of TLS and CONNECT headers. Errors omit *proxy*, which may contain a password."""
    try:
        parts = urlsplit(proxy if "://" in proxy else f"http://{proxy}")
        default_port = _DEFAULT_PORTS[parts.scheme]
        port = parts.port or default_port
    except (ValueError, KeyError):
        raise OSError("the proxy address is not valid; expected a URL like http://host:3128") from None
    headers = [] if parts.username is None else [(b"Proxy-Authorization", _encode_credentials(parts).encode())]
    return parts.hostname or "", port, parts.scheme == "https", headers


def _encode_credentials(parts: SplitResult) -> str:
    return basic_auth_header(unquote(parts.username or ""), unquote(parts.password or ""))


def _build_request_head(method: str, parts: SplitResult, headers: Mapping[str, str]) -> h11.Request:
    """Validate the request before connecting, which httpcore2 would do afterwards."""
    import h11

    fields = {
        "Host": parts.netloc.rpartition("@")[2],
        "User-Agent": f"mtaq/{__version__}",
        "Accept-Encoding": "identity",
        "Connection": "close",
    }
    if parts.username is not None:
        fields["Authorization"] = _encode_credentials(parts)
    fields |= headers
    target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    try:
        encoded_headers = [(name.encode("ascii"), value.encode("latin-1")) for name, value in fields.items()]
        return h11.Request(method=method, target=target, headers=encoded_headers)
    except (h11.LocalProtocolError, UnicodeEncodeError):  # their text quotes the value, which may be a secret
        raise ValueError("invalid character in the URL or a header") from None


def _merge_headers(fields: list[tuple[bytes, bytes]]) -> dict[str, str]:
    headers: dict[str, str] = {}
    for raw_name, raw_value in fields:
        name, value = raw_name.decode().lower(), raw_value.decode("latin-1")
        headers[name] = f"{headers[name]}, {value}" if name in headers else value
    return headers


class _NetworkBackend:
    """Gives httpcore2 a connection from ``open_stream``; see its pitfalls in docs/develop/dependencies.md."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, host: str, tunnel_tls: bool | ssl.SSLContext
    ) -> None:
        self.is_reading_body = False
        self._reader, self._writer, self._host, self._tunnel_tls = reader, writer, host, tunnel_tls
        self._bytes_read = 0

    async def connect_tcp(self, **_: object) -> Self:
        return self

    async def start_tls(self, *_: object, **__: object) -> Self:
        """Start TLS inside a proxy's tunnel. A direct connection has already completed its handshake."""
        if context := await resolve_tls_context(self._tunnel_tls):
            await self._writer.start_tls(context, server_hostname=self._host)
        return self

    async def write(self, buffer: bytes, timeout: None = None) -> None:
        if not self._writer.is_closing():  # a server may answer and close before it has read everything
            self._writer.write(buffer)

    async def read(self, max_bytes: int, timeout: None = None) -> bytes:
        if self._bytes_read > _MAX_HEADER_BYTES and not self.is_reading_body:
            raise BadResponse(f"the response headers are larger than {_MAX_HEADER_BYTES} bytes")
        data = await self._reader.read(max_bytes)
        self._bytes_read += len(data)
        return data

    async def aclose(self) -> None:
        """Leave closing to ``open_stream``."""

    def get_extra_info(self, info: str) -> None:
        return None
