"""Outbound connections through a SOCKS5 proxy (RFC 1928, RFC 1929).

The proxy is only ever given IP addresses, so that DANE and the private-address check apply to the server it reaches.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from dataclasses import dataclass, field

from mtaq.model.errors import is_out_of_files
from mtaq.net.connect import TcpStream, connect_by_name

#: How long a proxy may take to show that it is alive, after a connection through it has timed out or closed.
PROBE_TIMEOUT_S = 5.0
#: A greeting that offers no authentication and username/password. Any SOCKS5 server answers it at once.
_GREETING = b"\x05\x02\x00\x02"


@dataclass(frozen=True, slots=True)
class SocksProxy:
    """A SOCKS5 server and its optional credentials."""

    host: str
    port: int
    username: str | None = None
    password: str | None = field(default=None, repr=False)


class ProxyUnavailable(OSError):
    """The proxy is down or rejected the login, which says nothing about the remote server."""


async def connect_through_proxy(
    proxy: SocksProxy, address: str, port: int, *, public_ip: str, timeout_s: float
) -> TcpStream:
    """Open a connection to an IP address through *proxy*. The stream reports *public_ip* as its local IP.

    Raises:
        ProxyUnavailable: The proxy itself failed.
        OSError: The proxy could not connect to *address*, or no file descriptor is available.
    """
    from python_socks import ProxyError, ProxyType  # slow to import, and few relays use a proxy
    from python_socks.async_.asyncio import Proxy

    client = Proxy(ProxyType.SOCKS5, proxy.host, proxy.port, proxy.username, proxy.password)
    try:
        sock = await client.connect(address, port, timeout=timeout_s)
    except TimeoutError:
        if await _is_responsive(proxy, min(timeout_s, PROBE_TIMEOUT_S)):
            raise
        raise ProxyUnavailable("no answer in time") from None
    except (ProxyError, ConnectionError) as error:
        if isinstance(error, ProxyError) and error.error_code is not None:  # a reply to CONNECT
            raise OSError(f"the proxy replied: {error}") from error
        # Some proxies, such as ``ssh -D``, report a failed CONNECT only by closing the connection.
        # The library does not export its exception for that.
        is_closed = isinstance(error, ConnectionError) or type(error.__cause__).__name__ == "IncompleteReadError"
        if is_closed and await _is_responsive(proxy, min(timeout_s, PROBE_TIMEOUT_S)):
            raise OSError("the proxy closed the connection without a reply") from error
        raise ProxyUnavailable(str(error)) from error
    except OSError as error:
        if is_out_of_files(error):
            raise
        raise ProxyUnavailable(str(error.__cause__ or error)) from error
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        _, stream = await asyncio.get_running_loop().create_connection(TcpStream, sock=sock)
    except BaseException:
        sock.close()
        raise
    stream.local_ip, stream.remote_ip = public_ip, address
    return stream


async def _is_responsive(proxy: SocksProxy, timeout_s: float) -> bool:
    """Return whether the proxy answers a greeting, to tell a broken proxy from an unreachable remote server."""
    with contextlib.suppress(OSError):
        async with asyncio.timeout(timeout_s):
            stream = await connect_by_name(proxy.host, proxy.port)
            try:
                stream.write(_GREETING)
                return (await stream.read()).startswith(_GREETING[:1])
            finally:
                stream.abort()
    return False
