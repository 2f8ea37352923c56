"""``sendmail -bs``: proxy an SMTP session on standard input and output to the relay."""

from __future__ import annotations

import asyncio
import os
import sys
import threading

from mtaq.cli.sendmail.session import format_connection_error
from mtaq.cli.terminal import print_error
from mtaq.net.connect import TcpStream, connect_by_name
from mtaq.runtime import exits

CONNECT_TIMEOUT_S = 30.0
#: The longest reply timeout in SMTP (RFC 5321 §4.5.3.2.6).
REPLY_TIMEOUT_S = 600.0
_BLOCK_BYTES = 65_536


async def proxy_session(host: str, port: int) -> int:
    """Forward standard input to the server and its replies to standard output, until it disconnects."""
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            stream = await connect_by_name(host, port)
    except OSError as error:
        _write_stdout(f"421 4.3.2 {host}:{port}: {format_connection_error(error)}\r\n".encode())
        return print_error("send", f"{host}:{port}: {format_connection_error(error)}", exits.TEMPORARY)
    loop = asyncio.get_running_loop()
    # A daemon thread, because a read from standard input cannot be cancelled and may outlast the connection.
    threading.Thread(target=_forward_stdin, args=(stream, loop), daemon=True).start()
    try:
        while data := await stream.read(loop.time() + REPLY_TIMEOUT_S):
            _write_stdout(data)
    except OSError as error:
        return print_error("send", f"{host}:{port}: {format_connection_error(error)}", exits.TEMPORARY)
    finally:
        stream.abort()
    return exits.OK


def _forward_stdin(stream: TcpStream, loop: asyncio.AbstractEventLoop) -> None:
    """Forward standard input to the server and send QUIT at end of file."""

    async def send(data: bytes) -> None:
        stream.write(data)
        await stream.drain()

    try:
        while data := os.read(sys.stdin.fileno(), _BLOCK_BYTES):
            asyncio.run_coroutine_threadsafe(send(data), loop).result()
        asyncio.run_coroutine_threadsafe(send(b"QUIT\r\n"), loop).result()
    except (OSError, RuntimeError):  # the server disconnected; the reply loop reports it
        return


def _write_stdout(data: bytes) -> None:
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()
