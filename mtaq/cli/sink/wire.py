"""Buffered I/O for scripted sessions, and network-level faults: garbage, slow replies, stalls and disconnects.

Every fault action ends the session by raising ``SessionEnded``. Every wait has a timeout, here or in the caller.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import ssl
import struct

from mtaq.model.message import TlsInfo
from mtaq.net.tls import tls_info

READ_BYTES = 65_536
#: Timeout for the TLS handshake.
HANDSHAKE_TIMEOUT_S = 60.0
#: The maximum duration of a stall or an endless reply; longer than any client should wait.
MAX_STALL_S = 3600.0
#: Timeout for sending the remaining output when closing.
CLOSE_TIMEOUT_S = 5.0
LONG_REPLY_LINES = 10_000

_SUCCESS_CODES = {"connect": b"220", "starttls": b"220", "auth": b"235", "data": b"354", "quit": b"221"}
_CHUNK_BYTES = 1000
_TCP_ESTABLISHED = 1  # TCP_ESTABLISHED of Linux's netinet/tcp.h
#: How often to check whether the client has closed a connection that is not being read.
POLL_INTERVAL_S = 0.1


class SessionEnded(Exception):
    """The session has ended. ``reason`` is logged in the ``reason`` field."""

    def __init__(self, reason: str, *, abort: bool = False) -> None:
        super().__init__(reason)
        self.reason = reason
        self.abort = abort


class SinkWire:
    """A connection with input and output buffers.

    Attributes:
        buffer: Received data that has not been consumed yet.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.buffer = bytearray()
        self.reader = reader
        self.writer = writer
        self._outgoing_chunks: list[bytes] = []

    def consume(self, size: int) -> bytes:
        """Remove and return the first *size* bytes of the input buffer."""
        data = bytes(self.buffer[:size])
        del self.buffer[:size]
        return data

    async def read(self) -> bytes:
        """Read more data from the client. The result is empty at EOF."""
        return await self.reader.read(READ_BYTES)

    async def read_slowly(self, bytes_per_s: int) -> bytes:
        """Read a small amount of data, sleeping as needed to stay within *bytes_per_s*."""
        data = await self.reader.read(max(1, bytes_per_s // 10))
        await asyncio.sleep(len(data) / bytes_per_s)
        return data

    def write(self, data: bytes) -> None:
        """Buffer *data* until the next ``flush``."""
        self._outgoing_chunks.append(data)

    async def flush(self, *, pause_s: float = 0.0) -> None:
        """Send the buffered output in one write (RFC 2920 §3.2), or byte by byte if *pause_s* sets a delay."""
        data = b"".join(self._outgoing_chunks)
        self._outgoing_chunks.clear()
        if pause_s:
            for byte in data:
                self.writer.write(bytes((byte,)))
                await asyncio.sleep(pause_s)
        elif data:
            self.writer.write(data)
            await self.writer.drain()

    def pause_reading(self) -> None:
        """Discard buffered input and stop reading, so that new data stays in the kernel until TLS starts."""
        self.writer.transport.pause_reading()  # type: ignore[attr-defined]  # typed as a write transport
        self.buffer.clear()

    async def start_tls(self, context: ssl.SSLContext) -> None:
        """Perform the server side of the TLS handshake.

        Raises:
            OSError: The handshake failed.
        """
        await self.writer.start_tls(context, ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S)

    @property
    def tls(self) -> TlsInfo | None:
        """The negotiated TLS parameters, or ``None`` for a plaintext connection."""
        ssl_object = self.writer.get_extra_info("ssl_object")
        return tls_info(ssl_object) if ssl_object is not None else None

    async def perform(self, action: str, stage: str) -> None:
        """Simulate a network fault, such as a dropped connection or a stall (see ``Fault.act``).

        Raises:
            SessionEnded: Always, unless the connection fails first.
            OSError: The client disconnected.
        """
        if action == "drop":
            raise SessionEnded(action, abort=True)
        if action == "reset":
            self._reset_on_close()
            raise SessionEnded(action, abort=True)
        if action == "stall" and stage == "content":
            await self._stall_without_reading()
        if action in ("endless", "line"):
            await self._send_endless_reply(action, _SUCCESS_CODES.get(stage, b"250"))
        self.writer.write(_build_garbage(action, _SUCCESS_CODES.get(stage, b"250")))
        await self.stall()

    async def stall(self) -> None:
        """Discard all input without replying until the client disconnects."""
        with contextlib.suppress(RuntimeError):  # it was not paused
            self.writer.transport.resume_reading()  # type: ignore[attr-defined]  # typed as a write transport
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(MAX_STALL_S):
                while await self.read():
                    pass
        raise SessionEnded("stall", abort=True)

    async def close(self, *, abort: bool) -> None:
        """Close the connection. Unless *abort* is true, first wait a limited time for pending output to be sent."""
        if not abort:
            self.writer.close()
            with contextlib.suppress(OSError):
                async with asyncio.timeout(CLOSE_TIMEOUT_S):
                    await self.writer.wait_closed()
        self.writer.transport.abort()

    async def _send_endless_reply(self, action: str, code: bytes) -> None:
        chunk = b"and so on " * (_CHUNK_BYTES // 10)
        if action == "endless":
            chunk = code + b"-" + chunk + b"\r\n"
        else:
            self.writer.write(code + b" ")
        async with asyncio.timeout(MAX_STALL_S):
            while not self.reader.at_eof():
                self.writer.write(chunk)
                await self.writer.drain()
                await asyncio.sleep(0.001)  # yield to other sessions, even if the client reads quickly
        raise SessionEnded("client")

    async def _stall_without_reading(self) -> None:
        """Stop reading, and wait until the client disconnects.

        The EOF cannot be seen while there is unread data before it, so the TCP state is polled instead.
        """
        self.writer.transport.pause_reading()  # type: ignore[attr-defined]  # typed as a write transport
        deadline = asyncio.get_running_loop().time() + MAX_STALL_S
        with self._dup_socket() as sock:
            while sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == _TCP_ESTABLISHED:
                await asyncio.sleep(POLL_INTERVAL_S)
                if asyncio.get_running_loop().time() > deadline:
                    break
        raise SessionEnded("stall", abort=True)

    def _reset_on_close(self) -> None:
        """Configure the socket to send a TCP RST when it is closed."""
        with self._dup_socket() as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    def _dup_socket(self) -> socket.socket:
        """Return a duplicate of the socket, because event loops expose only a restricted wrapper."""
        return socket.socket(fileno=os.dup(self.writer.get_extra_info("socket").fileno()))


def _build_garbage(action: str, code: bytes) -> bytes:
    if action == "noise":
        return bytes(range(256)) * 4 + b"\r\n"
    if action == "nul":
        return b"\0" * _CHUNK_BYTES + b"\r\n"
    if action == "lines":
        return (code + b"-one of many\r\n") * LONG_REPLY_LINES + code + b" the last\r\n"
    return code + b" 2.0.0 this is in clear\r\n" if action == "plaintext" else b""
