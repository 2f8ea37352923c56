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

from mtaq.model.message import TlsFacts
from mtaq.net.tls import tls_facts

READ_BYTES = 65_536
#: Timeout for the TLS handshake.
HANDSHAKE_TIMEOUT_S = 60.0
#: The maximum duration of a stall or an endless reply; longer than any client should wait.
PATIENCE_S = 3600.0
#: Timeout for sending the remaining output when closing.
CLOSING_S = 5.0
LINES = 10_000

_CODES = {"connect": b"220", "starttls": b"220", "auth": b"235", "data": b"354", "quit": b"221"}
_CHUNK = 1000
_ESTABLISHED = 1  # TCP_ESTABLISHED of Linux's netinet/tcp.h
#: How often to check whether the client has closed a connection that is not being read.
LOOK_S = 0.1


class Over(Exception):
    """The session has ended. ``reason`` is logged in the ``how`` field."""

    def __init__(self, how: str, *, abort: bool = False) -> None:
        super().__init__(how)
        self.how = how
        self.abort = abort


class SinkWire:
    """A connection with input and output buffers.

    Attributes:
        buffer: Received data that has not been consumed yet.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.held = bytearray()
        self.reader = reader
        self.writer = writer
        self._said: list[bytes] = []

    def take(self, size: int) -> bytes:
        """Remove and return the first *size* bytes of the input buffer."""
        taken = bytes(self.held[:size])
        del self.held[:size]
        return taken

    async def read(self) -> bytes:
        """Read the next data; empty at end of file."""
        return await self.reader.read(READ_BYTES)

    async def read_slowly(self, bytes_per_s: int) -> bytes:
        """Read a small amount of data, sleeping as needed to stay within *bytes_per_s*."""
        data = await self.reader.read(max(1, bytes_per_s // 10))
        await asyncio.sleep(len(data) / bytes_per_s)
        return data

    def say(self, octets: bytes) -> None:
        """Buffer *data* until the next ``flush``."""
        self._said.append(octets)

    async def flush(self, *, pause_s: float = 0.0) -> None:
        """Send the buffered output in one write (RFC 2920 §3.2), or with a pause of *pause_s* after each byte."""
        octets = b"".join(self._said)
        self._said.clear()
        if pause_s:
            for octet in octets:
                self.writer.write(bytes((octet,)))
                await asyncio.sleep(pause_s)
        elif octets:
            self.writer.write(octets)
            await self.writer.drain()

    def pause_reading(self) -> None:
        """Discard buffered input and stop reading, so that new data stays in the kernel until TLS starts."""
        self.writer.transport.pause_reading()  # type: ignore[attr-defined]  # typed as a write transport
        self.held.clear()

    async def start_tls(self, context: ssl.SSLContext) -> None:
        """Perform the server side of the TLS handshake.

        Raises:
            OSError: The handshake failed.
        """
        await self.writer.start_tls(context, ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S)

    @property
    def tls(self) -> TlsFacts | None:
        """The negotiated TLS parameters, or ``None`` for a plaintext connection."""
        ssl_object = self.writer.get_extra_info("ssl_object")
        return tls_facts(ssl_object) if ssl_object is not None else None

    async def act(self, act: str, stage: str) -> None:
        """Perform *action* (see ``Fault.act``) at *stage*.

        Raises:
            SessionEnded: Always, unless the connection fails first.
            OSError: The client disconnected.
        """
        if act == "drop":
            raise Over(act, abort=True)
        if act == "reset":
            self._linger_no_more()
            raise Over(act, abort=True)
        if act == "stall" and stage == "content":
            await self._read_no_more()
        if act in ("endless", "line"):
            await self._talk(act, _CODES.get(stage, b"250"))
        self.writer.write(_garbage(act, _CODES.get(stage, b"250")))
        await self.stall()

    async def stall(self) -> None:
        """Discard all input without replying until the client disconnects."""
        with contextlib.suppress(RuntimeError):  # it was not paused
            self.writer.transport.resume_reading()  # type: ignore[attr-defined]  # typed as a write transport
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PATIENCE_S):
                while await self.read():
                    pass
        raise Over("stall", abort=True)

    async def close(self, *, abort: bool) -> None:
        """Close the connection: immediately with *abort*, otherwise after sending pending output or a timeout."""
        if not abort:
            self.writer.close()
            with contextlib.suppress(OSError):
                async with asyncio.timeout(CLOSING_S):
                    await self.writer.wait_closed()
        self.writer.transport.abort()

    async def _talk(self, act: str, code: bytes) -> None:
        piece = b"and so on " * (_CHUNK // 10)
        if act == "endless":
            piece = code + b"-" + piece + b"\r\n"
        else:
            self.writer.write(code + b" ")
        async with asyncio.timeout(PATIENCE_S):
            while not self.reader.at_eof():
                self.writer.write(piece)
                await self.writer.drain()
                await asyncio.sleep(0.001)  # yield to other sessions, even if the client reads quickly
        raise Over("client")

    async def _read_no_more(self) -> None:
        """Stop reading until the client disconnects. Unread data hides the EOF, so the TCP state is polled instead."""
        self.writer.transport.pause_reading()  # type: ignore[attr-defined]  # typed as a write transport
        end = asyncio.get_running_loop().time() + PATIENCE_S
        with self._socket() as sock:
            while sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == _ESTABLISHED:
                await asyncio.sleep(LOOK_S)
                if asyncio.get_running_loop().time() > end:
                    break
        raise Over("stall", abort=True)

    def _linger_no_more(self) -> None:
        """Make closing the connection send a TCP RST."""
        with self._socket() as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    def _socket(self) -> socket.socket:
        """Return a duplicate of the socket, because event loops expose only a restricted wrapper."""
        return socket.socket(fileno=os.dup(self.writer.get_extra_info("socket").fileno()))


def _garbage(act: str, code: bytes) -> bytes:
    if act == "noise":
        return bytes(range(256)) * 4 + b"\r\n"
    if act == "nul":
        return b"\0" * _CHUNK + b"\r\n"
    if act == "lines":
        return (code + b"-one of many\r\n") * LINES + code + b" the last\r\n"
    return code + b" 2.0.0 this is in clear\r\n" if act == "plaintext" else b""
