"""A minimal HTTP/1.1 server for untrusted clients: one small request per connection, whose body is ignored."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import NamedTuple

import h11

from mtaq.net.listeners import BACKLOG, Listener

MAX_REQUEST_BYTES = 16_384
REQUEST_TIMEOUT_S = 5.0
#: Per process. Beyond this, the connection that has waited longest for its request is closed.
MAX_CONNECTIONS = 200


class ServerResponse(NamedTuple):
    """A response. The server adds the headers that describe the connection and the body's length."""

    status: int
    body: bytes = b""
    headers: Mapping[str, str] = {}


Handler = Callable[[str, str, str], Awaitable[ServerResponse]]
"""Takes the method, the path without its query, and the client's IP address. It must not raise."""


class HttpServer:
    """Answers requests with a handler."""

    def __init__(self, handler: Handler) -> None:
        self._handler = handler
        self._servers: list[asyncio.Server] = []
        self._reading: dict[asyncio.StreamWriter, None] = {}  # oldest first
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self, listener: Listener) -> None:
        """Start accepting connections on *listener*."""
        self._servers.append(await asyncio.start_server(self._accept, sock=listener.sock, backlog=BACKLOG))

    async def stop(self) -> None:
        """Stop accepting connections, and finish the requests that have been read."""
        for server in self._servers:
            server.close()
        for writer in list(self._reading):
            writer.close()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._tasks) >= MAX_CONNECTIONS:
            if not self._reading:
                return writer.close()
            oldest = next(iter(self._reading))
            del self._reading[oldest]
            oldest.close()
        self._reading[writer] = None
        task = asyncio.create_task(self._serve(reader, writer))
        self._tasks.add(task)
        return task.add_done_callback(self._tasks.discard)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection, method = h11.Connection(h11.SERVER, MAX_REQUEST_BYTES), ""
        with contextlib.closing(writer), contextlib.suppress(OSError, h11.LocalProtocolError):
            try:
                async with asyncio.timeout(REQUEST_TIMEOUT_S):
                    method, target = await _read_request(connection, reader, writer)
            except h11.RemoteProtocolError as error:
                response = ServerResponse(error.error_status_hint)
            finally:
                self._reading.pop(writer, None)
            if method:
                client_ip = (writer.get_extra_info("peername") or ("",))[0]
                response = await self._handler(method, target.partition("?")[0], client_ip)
            headers = [*response.headers.items(), ("Content-Length", str(len(response.body))), ("Connection", "close")]
            status = HTTPStatus(response.status)
            writer.write(connection.send(h11.Response(status_code=status, reason=status.phrase, headers=headers)))
            if method != "HEAD":
                writer.write(response.body)


async def _read_request(
    connection: h11.Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> tuple[str, str]:
    """Read a whole request, and return its method and target.

    Raises:
        h11.RemoteProtocolError: It is malformed or too large.
        OSError: The client disconnected.
    """
    method, target, size_bytes = "", "", 0
    while not isinstance(event := connection.next_event(), h11.EndOfMessage):
        if isinstance(event, h11.Request):
            method, target = event.method.decode(), event.target.decode()
        elif isinstance(event, h11.ConnectionClosed):
            raise ConnectionResetError
        elif event is h11.NEED_DATA:
            if connection.they_are_waiting_for_100_continue:
                writer.write(connection.send(h11.InformationalResponse(status_code=100, headers=[])))
            data = await reader.read(MAX_REQUEST_BYTES)
            size_bytes += len(data)
            if size_bytes > MAX_REQUEST_BYTES:
                raise h11.RemoteProtocolError("the request is too large", HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
            connection.receive_data(data)
    return method, target
