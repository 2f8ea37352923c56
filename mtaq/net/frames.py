"""How numbers get from each process to the console: one JSON line a second over a socket in ``run-directory``.

The relay never waits. Without a console it neither counts nor connects; a console that reads too slowly loses frames.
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

from mtaq.net.control_socket import short_path, start_private_server
from mtaq.telemetry.events import EventLog, json_line
from mtaq.telemetry.tally import Tally

SOCKET = "console.sock"

#: Longest frame that is read, and the most that waits for a console before frames are dropped.
FRAME_BYTES = 4 << 20

Frame = dict[str, Any]
"""``node``, ``process``, ``pid``, ``at`` in seconds, what ``Tally.take`` returns, what the process says of itself."""


async def hand_on(events: EventLog, folder: Path, process: str, about: Callable[[], dict[str, Any]] = dict) -> None:
    """Hand on what *events* count, for as long as this runs.

    Args:
        folder: The ``run-directory``.
        process: Its name in the instance, such as ``deliver 1``.
        about: Asked for what else a frame says.
    """
    path = folder / SOCKET
    writer: asyncio.StreamWriter | None = None
    try:
        while True:
            await asyncio.sleep(1 - time.time() % 1)
            if writer is None:
                writer = await _connected(path)
                events.tally = None if writer is None else Tally()
            elif writer.is_closing():
                writer = events.tally = None
            elif events.tally is not None:
                frame = {"node": events.node, "process": process, "pid": os.getpid(), "at": int(time.time())}
                line = json_line(frame | about() | events.tally.take())
                if writer.transport.get_write_buffer_size() + len(line) <= FRAME_BYTES:
                    writer.write(line)
    finally:
        events.tally = None
        if writer is not None:
            writer.close()


async def _connected(path: Path) -> asyncio.StreamWriter | None:
    try:
        with short_path(path) as short:
            async with asyncio.timeout(1):
                reader, writer = await asyncio.open_unix_connection(short)
    except (OSError, TimeoutError):
        return None
    reader.feed_eof()  # nothing is said to us
    return writer


class FrameServer:
    """Takes the frames of all processes of an instance; one such server at a time."""

    def __init__(self, folder: Path, take: Callable[[Frame], None]) -> None:
        """*take* gets each frame; *folder* is the ``run-directory``."""
        self._path = folder / SOCKET
        self._take = take
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        """Listen.

        Raises:
            OSError: The socket cannot be made, or another console has it.
        """
        if (other := await _connected(self._path)) is not None:
            other.close()
            raise OSError(f"another console of this instance runs: it answers at {self._path}")
        self._server = await start_private_server(self._serve, self._path, limit=FRAME_BYTES)

    def close(self) -> None:
        """Listen no more."""
        if self._server is not None:
            self._server.close()
            self._path.unlink(missing_ok=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while line := await reader.readline():
                with contextlib.suppress(orjson.JSONDecodeError):  # cut, because the process died
                    self._take(orjson.loads(line))
        except (OSError, ValueError):  # gone, or a line that is too long
            pass
        except asyncio.CancelledError:  # the loop ends; the library would report that
            pass
        finally:
            writer.close()
