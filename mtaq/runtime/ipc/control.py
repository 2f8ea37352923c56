"""The channel between the supervisor and a worker: JSON lines over a socket pair.

Settings are passed this way because command-line arguments are visible in the process list. If the channel closes, the
worker shuts down as on SIGTERM.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
from typing import Any

#: Far larger than even settings with many per-port overrides.
MAX_LINE_BYTES = 4 * 1024 * 1024


class ControlChannel:
    """One end of the control channel between the supervisor and a worker."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @staticmethod
    def pair() -> tuple[int, int]:
        """Create a channel and return its two file descriptors."""
        parent_socket, child_socket = socket.socketpair()
        return parent_socket.detach(), child_socket.detach()

    @classmethod
    async def open(cls, fd: int) -> ControlChannel:
        """Take ownership of *fd*, one end of a socket pair, and make it non-inheritable."""
        sock = socket.socket(fileno=fd)
        sock.setblocking(False)
        os.set_inheritable(fd, False)
        reader, writer = await asyncio.open_connection(sock=sock, limit=MAX_LINE_BYTES)
        return cls(reader, writer)

    def send(self, **message: Any) -> None:
        """Send a message; do nothing if the channel is closed."""
        if not self._writer.is_closing():
            self._writer.write(json.dumps(message).encode() + b"\n")

    async def receive(self) -> dict[str, Any] | None:
        """Return the next message, or ``None`` if the channel is closed."""
        try:
            line = await self._reader.readline()
        except (OSError, ValueError):
            return None
        if not line.endswith(b"\n"):
            return None
        message: dict[str, Any] = json.loads(line)
        return message

    def close(self) -> None:
        """Close the channel."""
        self._writer.close()
