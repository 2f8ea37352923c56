"""Read a PROXY header from a raw socket.

Only the header is consumed, so a ClientHello or SMTP command in the same segment stays in the kernel buffer.
"""

from __future__ import annotations

import asyncio
import socket

from mtaq.receive.proxy import MAX_BYTES, HeaderParser, MalformedHeader, ProxyHeader


async def read_header(client: socket.socket, *, timeout_s: float) -> ProxyHeader:
    """Read the header from the non-blocking socket *client* within *timeout_s*.

    Raises:
        MalformedHeader: The header is invalid or the connection closed early.
        TimeoutError: The header did not arrive in time.
        OSError: The connection failed.
    """
    loop, parser = asyncio.get_running_loop(), HeaderParser()
    async with asyncio.timeout(timeout_s):
        while parser.header is None:
            data = await _peek(loop, client)
            if not data:
                raise MalformedHeader(
                    f"connection closed {'during' if parser.has_input else 'before'} the PROXY header"
                )
            # Consume partial headers too, or the socket would stay readable.
            client.recv(parser.feed(data))
    return parser.header


async def _peek(loop: asyncio.AbstractEventLoop, client: socket.socket) -> bytes:
    while True:
        try:
            return client.recv(MAX_BYTES, socket.MSG_PEEK)
        except (BlockingIOError, InterruptedError):
            await _wait_readable(loop, client)


async def _wait_readable(loop: asyncio.AbstractEventLoop, client: socket.socket) -> None:
    readable_future: asyncio.Future[None] = loop.create_future()
    loop.add_reader(client.fileno(), _set_readable, readable_future)
    try:
        await readable_future
    finally:
        loop.remove_reader(client.fileno())


def _set_readable(readable_future: asyncio.Future[None]) -> None:
    if not readable_future.done():  # the callback repeats until the socket is read
        readable_future.set_result(None)
