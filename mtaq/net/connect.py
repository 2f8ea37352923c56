# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Outbound streams for delivery: TCP, optionally bound to a source IP, or a Unix socket.

Works with both asyncio and uvloop, with flow control in both directions. Callers are responsible for timeouts. Only
``OSError`` is raised.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
import ssl
from typing import Any, Final, cast

from mtaq.model.errors import SourceUnusable
from mtaq.model.ip import parse_unmapped_ip
from mtaq.net.alarm import DeadlineTimer

#: The maximum size of one read, and the buffer size at which reading pauses.
READ_LIMIT: Final = 65_536
#: The write buffer size at which ``drain`` blocks.
WRITE_LIMIT: Final = 65_536
#: Extra time after a timeout for the event loop to process data that has already arrived.
TIMEOUT_GRACE_S: Final = 0.05
#: Effectively disables the event loop's handshake timeout; the caller sets its own.
_HANDSHAKE_TIMEOUT_S: Final = 3_600.0
#: ``linux/in.h``; Python 3.11 has no name for it.
_IP_BIND_ADDRESS_NO_PORT: Final = 24


class TcpStream(asyncio.Protocol):
    """An open TCP connection.

    Attributes:
        local_ip: The local IP address.
        remote_ip: The peer's IP address.
        bytes_written: The total bytes passed to ``write``, before encryption.
    """

    _transport: asyncio.Transport

    def __init__(self) -> None:
        self.local_ip = self.remote_ip = ""
        self.bytes_written = 0
        self._loop = asyncio.get_running_loop()
        self._buffer = b""
        self._reading_paused = False
        self._writing_paused = False
        self._at_eof = False
        self._is_idle = False
        self._error: OSError | None = None
        self._read_waiter: asyncio.Future[None] | None = None
        self._read_deadline: float | None = None  # deadline of the pending read
        self._timer = DeadlineTimer(self._on_deadline)
        self._drain_waiters: list[asyncio.Future[None]] = []

    @property
    def tls(self) -> ssl.SSLObject | None:
        """The TLS session, or ``None`` for plaintext."""
        return cast("ssl.SSLObject | None", self._transport.get_extra_info("ssl_object"))

    @property
    def can_write_now(self) -> bool:
        """Whether the write buffer has room, and no input, EOF or error is waiting to be read."""
        return not (self._writing_paused or self._is_readable())

    async def read(self, deadline: float | None = None) -> bytes:
        """Read up to 64 KB; return empty bytes at EOF. Supports one reader at a time.

        Args:
            deadline: The event loop time at which to give up; cheaper than cancellation, which also works. Data that
                arrived while this process was stalled is returned even after the deadline.

        Raises:
            TimeoutError: No data arrived before the deadline.
            OSError: The connection failed, and all earlier data has been read.
        """
        while not self._buffer:
            if self._error is not None:
                raise self._error
            if self._at_eof:
                return b""
            self._read_deadline = deadline
            if deadline is not None:
                self._timer.set(deadline)
            try:
                await self.wait_readable()
            finally:
                self._read_deadline = None
        data, self._buffer = self._buffer[:READ_LIMIT], self._buffer[READ_LIMIT:]
        if self._reading_paused and len(self._buffer) < READ_LIMIT:
            self._reading_paused = False
            self._transport.resume_reading()
        return data

    async def wait_idle(self, wake: asyncio.Future[Any], deadline: float) -> bool:
        """Wait for the *wake* future, input or the *deadline*; return whether ``read`` would not block."""
        self._is_idle, self._read_deadline = True, deadline
        self._timer.set(deadline)
        wake.add_done_callback(self._end_idle)
        try:
            await self.wait_readable()
        finally:
            self._is_idle, self._read_deadline = False, None
        return self._is_readable()

    def _end_idle(self, wake: asyncio.Future[Any]) -> None:
        if self._is_idle:
            self._wake_reader()

    def _is_readable(self) -> bool:
        return bool(self._buffer) or self._at_eof or self._error is not None

    def _on_deadline(self, now: float) -> None:
        deadline, waiter = self._read_deadline, self._read_waiter
        if deadline is None or waiter is None:
            return
        if now < deadline:
            self._timer.set(deadline)
        elif self._is_idle:
            self._wake_reader()
        else:  # after a stall the reply may already be here, and missing a 250 would duplicate the mail
            self._loop.call_later(TIMEOUT_GRACE_S, _fail_with_timeout, waiter)

    def wait_readable(self) -> asyncio.Future[None]:
        """Return a future that resolves when ``read`` would not block.

        The future is shared with ``read``, so a pending read that times out or is cancelled also fails or cancels it.
        """
        waiter = self._read_waiter
        if waiter is None or waiter.done():
            waiter = self._read_waiter = self._loop.create_future()
            if self._is_readable():
                waiter.set_result(None)
        return waiter

    def write(self, data: bytes) -> None:
        """Queue *data* for sending. Connection errors are reported by ``drain`` and ``read``."""
        self.bytes_written += len(data)
        if self._error is None:
            self._transport.write(data)

    async def drain(self) -> None:
        """Wait until the write buffer holds less than 64 KB.

        Raises:
            OSError: The connection was lost.
        """
        while self._writing_paused and self._error is None:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._drain_waiters.append(waiter)
            try:
                await waiter
            finally:
                self._drain_waiters.remove(waiter)
        if self._error is not None:
            raise self._error

    async def start_tls(self, context: ssl.SSLContext, server_name: str) -> None:
        """Perform a client TLS handshake.

        Args:
            server_name: The name for SNI, and for hostname verification if *context* enables it.

        Raises:
            OSError: The handshake failed, or possibly injected plaintext followed the STARTTLS reply
                (RFC 3207 §4.2). The connection is aborted.
        """
        try:
            await self._start_tls(context, server_name)
        except BaseException:
            self.abort()
            raise

    async def _start_tls(self, context: ssl.SSLContext, server_name: str) -> None:
        if self._error is not None:
            raise self._error
        if self._buffer:
            raise ConnectionAbortedError(errno.ECONNABORTED, "the peer sent plaintext after its reply to STARTTLS")
        if self._at_eof:
            raise ConnectionResetError(errno.ECONNRESET, "the peer closed the connection before the TLS handshake")
        try:
            transport = await asyncio.get_running_loop().start_tls(
                self._transport,
                self,
                context,
                server_hostname=server_name,
                ssl_handshake_timeout=_HANDSHAKE_TIMEOUT_S,
            )
        except OSError:
            raise
        except Exception as error:  # the loops raise ValueError for a bad name and RuntimeError for a closed transport
            raise OSError(errno.EPROTO, f"TLS handshake: {error}") from error
        if transport is None:
            raise ConnectionResetError(errno.ECONNRESET, "the peer closed the connection during the TLS handshake")
        self._transport = transport
        transport.set_write_buffer_limits(high=WRITE_LIMIT)

    def abort(self) -> None:
        """Close immediately, without flushing. Idempotent; never raises."""
        if self._error is None:
            self._error = ConnectionAbortedError(errno.ECONNABORTED, "connection closed locally")
            self._wake_all()
        self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Record the transport and both IP addresses."""
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=WRITE_LIMIT)
        self.local_ip = _ip_from_sockaddr(transport.get_extra_info("sockname"))
        self.remote_ip = _ip_from_sockaddr(transport.get_extra_info("peername"))

    def data_received(self, data: bytes) -> None:
        """Buffer incoming data, pausing when the buffer is full."""
        self._buffer += data
        if len(self._buffer) >= READ_LIMIT and not self._reading_paused:
            self._reading_paused = True
            self._transport.pause_reading()
        self._wake_reader()

    def eof_received(self) -> bool:
        """Flush and close on EOF; SMTP has no use for half-closed connections."""
        self._at_eof = True
        self._wake_reader()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """Record the error, if any, and wake all waiters."""
        if self._error is None and not (self._at_eof and exc is None):
            self._error = (
                exc if isinstance(exc, OSError) else ConnectionResetError(errno.ECONNRESET, _describe_error(exc))
            )
        elif self._error is None and self._writing_paused:
            self._error = ConnectionResetError(
                errno.ECONNRESET, "the peer closed the connection before everything was sent"
            )
        self._at_eof = True
        self._wake_all()

    def pause_writing(self) -> None:
        """Make ``drain`` block."""
        self._writing_paused = True

    def resume_writing(self) -> None:
        """Unblock ``drain``."""
        self._writing_paused = False
        self._wake_writers()

    def _wake_all(self) -> None:
        self._timer.cancel()
        self._wake_reader()
        self._wake_writers()

    def _wake_reader(self) -> None:
        if self._read_waiter is not None and not self._read_waiter.done():
            self._read_waiter.set_result(None)

    def _wake_writers(self) -> None:
        for waiter in self._drain_waiters:
            if not waiter.done():
                waiter.set_result(None)


async def connect(address: str, port: int, *, source: str | None = None) -> TcpStream:
    """Open a TCP connection to an IP address, optionally from a given source IP. The caller sets the timeout.

    Raises:
        SourceUnusable: *source* cannot be bound.
        OSError: The connection failed, or *source* and *address* are in different address families.
    """
    loop = asyncio.get_running_loop()
    sock = _create_socket(address, source)
    try:
        await loop.sock_connect(sock, (address, port))
        _, stream = await loop.create_connection(TcpStream, sock=sock)
    except BaseException:
        sock.close()
        raise
    return stream


async def connect_to_socket(path: str) -> TcpStream:
    """Connect to a Unix socket; the stream's IP addresses are empty. The caller sets the timeout."""
    _, stream = await asyncio.get_running_loop().create_unix_connection(TcpStream, path)
    return stream


async def connect_by_name(host: str, port: int) -> TcpStream:
    """Connect to the first reachable address of *host*, using the system resolver. The caller sets the timeout.

    Raises:
        OSError: The host has no address, or all connections failed (the last error is raised).
    """
    try:
        address_infos = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except ValueError as error:  # a label that is empty or too long
        raise OSError(errno.EINVAL, f"{host!r} is not a valid hostname") from error
    last_error: OSError = OSError(errno.EADDRNOTAVAIL, f"{host} has no address")
    for address in dict.fromkeys(str(info[4][0]) for info in address_infos):
        try:
            return await connect(address, port)
        except OSError as failure:
            last_error = failure
    raise last_error


def _create_socket(address: str, source: str | None) -> socket.socket:
    family = _get_address_family(address)
    if source is not None and _get_address_family(source) != family:
        raise OSError(errno.EAFNOSUPPORT, f"cannot connect from {source} to {address}: address family mismatch")
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if source is not None:
            _bind(sock, source)
    except BaseException:
        sock.close()
        raise
    return sock


def _bind(sock: socket.socket, source: str) -> None:
    with contextlib.suppress(OSError):  # a kernel before 4.2, or not Linux
        # Defer port selection until connect. The port then only has to be unique per destination, which avoids a limit
        # of about 28,000 connections per source IP.
        sock.setsockopt(socket.SOL_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
    try:
        sock.bind((source, 0))
    except OSError as error:
        raise SourceUnusable(error.errno, f"cannot send from {source}: {error.strerror}") from error


def _get_address_family(ip: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in ip else socket.AF_INET


def _fail_with_timeout(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_exception(TimeoutError())


def _ip_from_sockaddr(sockaddr: Any) -> str:
    """Return the IP of a socket address; empty for a Unix socket, or if the peer has already disconnected."""
    return str(parse_unmapped_ip(sockaddr[0])) if isinstance(sockaddr, tuple) else ""


def _describe_error(error: Exception | None) -> str:
    return "connection lost" if error is None else str(error)
