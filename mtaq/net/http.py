"""A minimal HTTP/1.1 client based on h11 (RFC 9112).

It uses one connection per request, with no redirects, cookies or compression. Responses are limited in size and time,
and all network failures raise ``OSError``.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import ssl
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from urllib.parse import SplitResult, unquote, urlsplit

import h11

from mtaq.net.streams import open_stream, resolve_tls_context, system_context
from mtaq.version import __version__

_DEFAULT_PORTS = {"http": 80, "https": 443}
_MAX_HEADER_BYTES = 65_536
_MAX_INTERIM_RESPONSES = 10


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
    parts = urlsplit(url)
    if parts.scheme not in _DEFAULT_PORTS or not parts.hostname:
        raise ValueError("expected a URL like https://host/path")
    http = h11.Connection(h11.CLIENT, max_incomplete_event_size=_MAX_HEADER_BYTES)
    request_bytes = _encode_request(http, method, parts, headers or {}, body)
    port = parts.port or _DEFAULT_PORTS[parts.scheme]
    tls = _choose_tls_setting(parts, verify)
    if proxy is None:
        stream = open_stream(parts.hostname, port, tls=tls, timeout_s=timeout_s, address=address)
    else:
        stream = _open_tunnel(proxy, parts.hostname, port, tls=tls, timeout_s=timeout_s)
    async with stream as (reader, writer):
        writer.write(request_bytes)
        with contextlib.suppress(ConnectionError):  # a server may answer and close before it has read everything
            await writer.drain()
        return await read_response(reader, http, max_bytes=max_response_bytes)


def find_proxy(url: str) -> str | None:
    """Return the proxy that ``HTTPS_PROXY`` and ``NO_PROXY`` select for *url*; ``None`` also for plain HTTP."""
    from urllib.request import getproxies, proxy_bypass  # slow to import

    parts = urlsplit(url)
    return getproxies().get("https") if parts.scheme == "https" and not proxy_bypass(parts.netloc) else None


@contextlib.asynccontextmanager
async def _open_tunnel(
    proxy: str, host: str, port: int, *, tls: bool | ssl.SSLContext, timeout_s: float
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Like ``open_stream``, but with CONNECT (RFC 9110 §9.3.6). Errors omit *proxy*, which may contain a password."""
    try:
        parts = urlsplit(proxy if "://" in proxy else f"http://{proxy}")
        proxy_host, default_port = parts.hostname or "", _DEFAULT_PORTS[parts.scheme]
        proxy_port = parts.port or default_port
    except (ValueError, KeyError):
        raise OSError("the proxy address is not valid; expected a URL like http://host:3128") from None
    authority = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    headers = [("Host", authority)]
    if parts.username is not None:
        headers += [("Proxy-Authorization", basic_auth_header(unquote(parts.username), unquote(parts.password or "")))]
    http = h11.Connection(h11.CLIENT, max_incomplete_event_size=_MAX_HEADER_BYTES)
    async with open_stream(proxy_host, proxy_port, tls=parts.scheme == "https", timeout_s=timeout_s) as (
        reader,
        writer,
    ):
        writer.write(http.send(h11.Request(method="CONNECT", target=authority, headers=headers)) or b"")
        response = await read_response(reader, http, max_bytes=_MAX_HEADER_BYTES)
        if response.status >= 300:
            raise OSError(f"the proxy refused the connection with HTTP {response.status}")
        if context := await resolve_tls_context(tls):
            await writer.start_tls(context, server_hostname=host)
        yield reader, writer


def _choose_tls_setting(parts: SplitResult, verify: bool | ssl.SSLContext) -> bool | ssl.SSLContext:
    if parts.scheme == "http":
        return False
    return system_context(verified=False) if verify is False else verify


def _encode_request(
    http: h11.Connection, method: str, parts: SplitResult, headers: Mapping[str, str], body: bytes
) -> bytes:
    fields = {
        "Host": parts.netloc.rpartition("@")[2],
        "User-Agent": f"mtaq/{__version__}",
        "Accept-Encoding": "identity",
        "Connection": "close",
    }
    if parts.username is not None:
        fields["Authorization"] = basic_auth_header(unquote(parts.username), unquote(parts.password or ""))
    if body or method not in ("GET", "HEAD"):
        fields["Content-Length"] = str(len(body))
    fields |= headers
    target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    try:
        encoded_headers = [(name.encode("ascii"), value.encode("latin-1")) for name, value in fields.items()]
        request_head = http.send(h11.Request(method=method, target=target, headers=encoded_headers))
        return (request_head or b"") + (http.send(h11.Data(data=body)) or b"") + (http.send(h11.EndOfMessage()) or b"")
    except (h11.LocalProtocolError, UnicodeEncodeError) as error:
        raise ValueError(f"invalid URL or header: {error}") from error


def basic_auth_header(user: str, password: str) -> str:
    """Return the ``Authorization`` header value for Basic credentials, encoded as UTF-8 (RFC 7617 §2.1)."""
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


async def read_response(reader: asyncio.StreamReader, http: h11.Connection, *, max_bytes: int) -> HttpResponse:
    """Read the final response, skipping interim ones (RFC 9110 §15.2). A successful CONNECT ends with its headers.

    Raises:
        BadResponse: The response is malformed, truncated or larger than *max_bytes*.
        OSError: The connection failed.
    """
    response_head: h11.Response | None = None
    body = bytearray()
    interim_count = 0
    while True:
        try:
            event = http.next_event()
            if event is h11.NEED_DATA:
                http.receive_data(await reader.read(_MAX_HEADER_BYTES))
                continue
        except h11.RemoteProtocolError as error:
            raise BadResponse(f"invalid HTTP/1.1 response: {error}") from error
        if isinstance(event, h11.Response):
            response_head = event
        elif isinstance(event, h11.Data):
            body += event.data
            if len(body) > max_bytes:
                raise BadResponse(f"the response is larger than {max_bytes} bytes")
        elif (isinstance(event, h11.EndOfMessage) or event is h11.PAUSED) and response_head is not None:
            return HttpResponse(response_head.status_code, _merge_headers(response_head), bytes(body))
        elif interim_count == _MAX_INTERIM_RESPONSES or not isinstance(event, h11.InformationalResponse):
            raise BadResponse("the server sent no final HTTP response")
        else:
            interim_count += 1


def _merge_headers(response_head: h11.Response) -> dict[str, str]:
    headers: dict[str, str] = {}
    for raw_name, raw_value in response_head.headers:
        name, value = raw_name.decode(), raw_value.decode("latin-1")
        headers[name] = f"{headers[name]}, {value}" if name in headers else value
    return headers
