"""An instance's control socket: one JSON request line and one response line per connection.

It is a Unix socket in ``run-directory``, accessible only to its owner and root. Requests are limited in size, duration
and concurrency. A stale socket is replaced, which is safe because the caller holds the PID file.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

MAX_REQUEST_BYTES = 64 * 1024
MAX_RESPONSE_BYTES = 64 * 1024 * 1024
TIMEOUT_S = 10.0
MAX_CONCURRENT_REQUESTS = 16

RequestHandler = Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]


class ControlSocket:
    """Serves control requests until closed."""

    def __init__(self, path: Path, handler: RequestHandler) -> None:
        self._path = path
        self._handler = handler
        self._server: asyncio.Server | None = None
        self._active_request_count = 0

    async def start(self) -> None:
        """Start listening. Raises ``OSError`` if the socket cannot be created."""
        self._server = await start_private_server(self._serve, self._path, limit=MAX_REQUEST_BYTES)

    async def close(self) -> None:
        """Stop listening and remove the socket."""
        if self._server is not None:
            self._server.close()
            self._path.unlink(missing_ok=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._active_request_count += 1
        try:
            async with asyncio.timeout(TIMEOUT_S):
                writer.write(await self._handle_request(reader) + b"\n")
                await writer.drain()
        except (OSError, TimeoutError):  # the client disconnected or timed out
            pass
        finally:
            self._active_request_count -= 1
            writer.close()

    async def _handle_request(self, reader: asyncio.StreamReader) -> bytes:
        if self._active_request_count > MAX_CONCURRENT_REQUESTS:
            return _encode_response({"error": "too many concurrent requests"})
        try:
            request = json.loads(await reader.readline())
        except ValueError:  # invalid JSON or an overlong line
            return _encode_response({"error": "the request is not a JSON object"})
        if not isinstance(request, dict):
            return _encode_response({"error": "the request is not a JSON object"})
        return _encode_response(await self._handler(request))


async def start_private_server(
    serve: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]], path: Path, *, limit: int
) -> asyncio.Server:
    """Listen on a Unix socket that only its owner can connect to. The caller removes *path* after closing it."""
    # Since Python 3.13, closing a server unlinks the path it was bound to, but the short path is invalid by then.
    options: dict[str, Any] = {"cleanup_socket": False} if sys.version_info >= (3, 13) else {}
    path.unlink(missing_ok=True)  # noqa: ASYNC240 - once, at startup
    previous_umask = os.umask(0o177)
    try:
        with short_path(path) as address:
            return await asyncio.start_unix_server(serve, path=address, limit=limit, **options)
    finally:
        os.umask(previous_umask)


@contextlib.contextmanager
def short_path(path: Path) -> Iterator[str]:
    """Yield an alias for *path* that fits the 108-byte limit on Unix socket addresses."""
    directory_fd = os.open(path.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{directory_fd}/{path.name}"
    finally:
        os.close(directory_fd)


def _encode_response(response: dict[str, Any]) -> bytes:
    return json.dumps(response, ensure_ascii=False).encode()


async def send_control_request(path: Path, **request: Any) -> dict[str, Any]:
    """Send a request to the control socket at *path* and return the response.

    Raises:
        OSError: The instance is not running or gave no valid response.
    """
    try:
        async with asyncio.timeout(TIMEOUT_S):
            with short_path(path) as address:
                reader, writer = await asyncio.open_unix_connection(address, limit=MAX_RESPONSE_BYTES)
            try:
                writer.write(json.dumps(request).encode() + b"\n")
                line = await reader.readline()
            finally:
                writer.close()
                with contextlib.suppress(OSError):
                    await writer.wait_closed()
    except TimeoutError:
        raise OSError(f"{path}: no response within {TIMEOUT_S:g} s") from None
    try:
        response = json.loads(line)
    except ValueError:
        raise OSError(f"{path}: the response is not JSON") from None
    if not isinstance(response, dict):
        raise OSError(f"{path}: the response is not a JSON object")
    return response
