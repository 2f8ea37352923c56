"""Stream live statistics from each process to the console: one JSON line per second over a Unix socket.

The relay never blocks on this. It drops frames if the console is slow, and counts nothing unless a console is connected
or the frames are relayed to other hosts.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import orjson

from mtaq.runtime.ipc.control_socket import short_path, start_private_server
from mtaq.storage import catalogue
from mtaq.telemetry.events import EventLog, format_json_line
from mtaq.telemetry.tally import Tally

SOCKET_NAME = catalogue.CONSOLE_SOCKET.name

#: The maximum frame size, and the write buffer size beyond which frames are dropped.
MAX_FRAME_BYTES = 4 << 20

Frame = dict[str, Any]
"""``node``, ``process``, ``pid``, ``at`` (whole seconds), the exact interval ``from`` and ``until``, ``Tally.drain``
and the process's status fields. ``relayed`` means that the supervisor broadcasts the frame to other hosts, and
``stopped`` that the process has shut down cleanly.
"""


async def stream_stats(
    events: EventLog,
    directory: Path,
    process: str,
    get_status: Callable[[], dict[str, Any]] = dict,
    relay: Callable[[str], None] | None = None,
) -> None:
    """Send the event counts to the console every second, until cancelled.

    Args:
        directory: The ``run-directory``.
        process: The process name, such as ``deliver 1``.
        get_status: Returns additional fields for each frame.
        relay: Also receives each frame, as JSON.
    """
    path = directory / SOCKET_NAME
    writer: asyncio.StreamWriter | None = None
    counting_since = 0.0
    try:
        while True:
            await asyncio.sleep(1 - time.time() % 1)
            if writer is None:
                writer = await _try_connect(path)
            elif writer.is_closing():
                writer = None
            if writer is None and relay is None:
                events.tally = None
            elif events.tally is None:
                events.tally, counting_since = Tally(), time.time()
            else:
                now = time.time()
                frame = {"node": events.node, "process": process, "pid": os.getpid(), "at": int(now)}
                frame |= {"from": counting_since, "until": now, "relayed": relay is not None}
                counting_since = now
                line = format_json_line(frame | get_status() | events.tally.drain())
                if writer is not None and writer.transport.get_write_buffer_size() + len(line) <= MAX_FRAME_BYTES:
                    writer.write(line)
                if relay is not None and len(line) <= MAX_FRAME_BYTES // 4:  # quoted, it must fit a control message
                    relay(line.decode())
    finally:
        events.tally = None
        if writer is not None:
            writer.close()


async def _try_connect(path: Path) -> asyncio.StreamWriter | None:
    try:
        with short_path(path) as address:
            async with asyncio.timeout(1):
                reader, writer = await asyncio.open_unix_connection(address)
    except (OSError, TimeoutError):
        return None
    reader.feed_eof()  # the console never replies
    return writer


class FrameServer:
    """Receives frames from all processes of an instance. Only one can run at a time."""

    def __init__(self, directory: Path, on_frame: Callable[[Frame], None]) -> None:
        """Create a server in the run directory that calls *on_frame* for each statistics frame it receives."""
        self._path = directory / SOCKET_NAME
        self._on_frame = on_frame
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        """Start listening. Raises ``OSError`` if the socket cannot be created or another console is using it."""
        if (existing_connection := await _try_connect(self._path)) is not None:
            existing_connection.close()
            raise OSError(f"another console is already running for this instance, listening on {self._path}")
        self._server = await start_private_server(self._serve, self._path, limit=MAX_FRAME_BYTES)

    def close(self) -> None:
        """Stop listening and remove the socket."""
        if self._server is not None:
            self._server.close()
            self._path.unlink(missing_ok=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while line := await reader.readline():
                with contextlib.suppress(orjson.JSONDecodeError):  # truncated because the process died
                    self._on_frame(orjson.loads(line))
        except (OSError, ValueError):  # disconnected, or an overlong line
            pass
        except asyncio.CancelledError:  # shutting down; asyncio would log this as an error
            pass
        finally:
            writer.close()
