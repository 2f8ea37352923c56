"""TCP, TLS and UDP clients for authentication, hooks and ``mtaq send``. Mail delivery uses ``mtaq.net.connect``.

Names are resolved by the system, including ``/etc/hosts``. All failures raise ``OSError`` (which includes
``TimeoutError``).
"""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from functools import cache

from mtaq.model.errors import ConfigError
from mtaq.net.tls import client_context

#: The maximum line length, and the buffer size at which reading pauses.
READ_LIMIT = 65_536
_MAX_DATAGRAM_BYTES = 65_535


@asynccontextmanager
async def open_stream(
    host: str, port: int, *, tls: bool | ssl.SSLContext, timeout_s: float, address: str | None = None
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Yield a connected reader and writer, and close them when the block ends.

    Args:
        host: A hostname or IP address, also used for certificate verification.
        tls: ``True`` to verify against the system CAs, ``False`` for plaintext, or a context to use.
        timeout_s: The total timeout for the DNS lookup, the connection, the handshake and the body of the ``with``
            block.
        address: An IP address to connect to instead of resolving *host*.

    Raises:
        OSError: The connection or TLS failed, or the timeout expired.
    """
    async with asyncio.timeout(timeout_s):
        reader, writer = await _open_connection(host, port, await resolve_tls_context(tls), address or host)
        try:
            yield reader, writer
        finally:
            writer.transport.abort()  # a graceful close would wait for the peer


async def _open_connection(
    host: str, port: int, context: ssl.SSLContext | None, address: str
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    try:
        server_hostname = host if context is not None else None
        return await asyncio.open_connection(
            address, port, ssl=context, server_hostname=server_hostname, limit=READ_LIMIT
        )
    except ValueError as error:
        raise _make_invalid_hostname_error(host, error) from error


def _make_invalid_hostname_error(host: str, error: ValueError) -> OSError:
    """Convert an invalid-hostname error to ``OSError``.

    Certificate errors need no conversion, because they are both a ``ValueError`` and an ``OSError``.
    """
    return error if isinstance(error, OSError) else OSError(errno.EINVAL, f"{host!r} is not a valid hostname")


async def resolve_tls_context(tls: bool | ssl.SSLContext) -> ssl.SSLContext | None:
    """Return the context for a *tls* argument as in ``open_stream``; ``None`` means plaintext."""
    if tls is True:
        return await asyncio.to_thread(system_context, verified=True)
    return tls or None


@cache
def system_context(*, verified: bool) -> ssl.SSLContext:
    """Return a cached context that uses the system CAs (honoring ``SSL_CERT_FILE``) or skips verification.

    Raises:
        OSError: The CA certificates cannot be read.
    """
    try:
        return client_context(verified=verified)
    except ConfigError as error:
        raise OSError(errno.EIO, error.problem) from error


async def udp_exchange(
    host: str,
    port: int,
    datagram: bytes,
    *,
    is_response: Callable[[bytes], bool],
    retransmit_s: float,
    timeout_s: float,
) -> bytes:
    """Send *datagram* over UDP, retransmitting until a valid response arrives.

    Args:
        is_response: Validates a response. Other datagrams are dropped, since they may be spoofed.
        retransmit_s: The retransmission interval.

    Raises:
        OSError: The port is closed, or the timeout expired.
    """
    async with asyncio.timeout(timeout_s):
        with await connect_socket(host, port, socket.SOCK_DGRAM) as sock:
            while True:
                await asyncio.get_running_loop().sock_sendall(sock, datagram)
                response = await _receive_response(sock, is_response, retransmit_s)
                if response is not None:
                    return response


async def connect_socket(host: str, port: int, kind: socket.SocketKind = socket.SOCK_STREAM) -> socket.socket:
    """Return a plain socket connected to the first reachable address of *host*. The caller sets the timeout.

    UDP avoids the event loop's datagram endpoints, because uvloop leaks their sockets if cancelled during setup.
    """
    loop = asyncio.get_running_loop()
    try:
        address_infos = await loop.getaddrinfo(host, port, type=kind)
    except ValueError as error:
        raise _make_invalid_hostname_error(host, error) from error
    last_error = OSError(errno.EADDRNOTAVAIL, f"{host} has no address")
    for family, socket_type, protocol, _, address in address_infos:
        try:
            with ExitStack() as cleanup:
                sock = cleanup.enter_context(socket.socket(family, socket_type, protocol))
                sock.setblocking(False)
                await loop.sock_connect(sock, address)
                cleanup.pop_all()
                return sock
        except OSError as error:
            last_error = error
    raise last_error


async def _receive_response(
    sock: socket.socket, is_response: Callable[[bytes], bool], timeout_s: float
) -> bytes | None:
    try:
        async with asyncio.timeout(timeout_s):
            while True:
                datagram = await asyncio.get_running_loop().sock_recv(sock, _MAX_DATAGRAM_BYTES)
                if is_response(datagram):
                    return datagram
    except TimeoutError:
        return None
