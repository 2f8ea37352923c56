"""Detect other instances that consume the same outbox but keep their own journal.

Delivery processes announce their journal ID on the cluster exchange. Seeing another ID touches a marker file for
processes that start later. Without the exchange, or if the peers are too old to announce themselves, no peer is
detected and no message is flagged as a possible duplicate.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import time
import uuid
from collections.abc import Awaitable, Callable
from pathlib import Path

from mtaq.model.errors import BrokerError

#: A peer seen within this period may have sent a redelivered message. Matches the journal's retention.
REMEMBER_S = 7 * 86400
#: A stopping instance requeues unsent messages, so redeliveries are expected for this long.
LEAVING_S = 60.0
#: Minimum interval between announcements, except in response to a new peer.
SAID_S = 60.0
LEAVE_TIMEOUT_S = 1.0

_HERE, _LEAVES = b"delivery here", b"delivery leaves"


class Neighbours:
    """Tracks the other instances known to one delivery process.

    Args:
        directory: The journal directory.
        announce: Broadcasts to all processes; ``None`` without a cluster exchange.
    """

    def __init__(self, folder: Path, announce: Callable[[bytes], Awaitable[None]] | None) -> None:
        self._note = folder / "neighbours"
        self._own = _identity(folder / "identity")
        self._announce = announce
        self._known: set[bytes] = set()
        self._said_at = self._left_at = -math.inf
        self._tasks: set[asyncio.Task[None]] = set()

    def notice(self, body: bytes) -> None:
        """Handle an announcement. An empty *body* signals that the subscription has started."""
        what, _, identity = body.rpartition(b" ")
        if not body:
            self._say_soon()
        elif what in (_HERE, _LEAVES) and identity != self._own:
            with contextlib.suppress(OSError):  # if the disk is full, this process still knows the peer
                self._note.touch()
            if what == _LEAVES:
                self._known.add(identity)
                self._left_at = time.monotonic()
            elif identity not in self._known or time.monotonic() - self._said_at >= SAID_S:
                self._known.add(identity)
                self._say_soon()

    def may_have_sent(self) -> bool:
        """Return whether another instance may have sent a redelivered message that is not in our journal."""
        if time.monotonic() - self._left_at < LEAVING_S:
            return False
        try:
            return bool(self._known) or time.time() - self._note.stat().st_mtime < REMEMBER_S
        except FileNotFoundError:
            return False

    async def leave(self) -> None:
        """Announce a clean shutdown, so that peers know our requeued messages were not sent."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEAVE_TIMEOUT_S):
                await self._say(_LEAVES)

    def _say_soon(self) -> None:
        self._said_at = time.monotonic()
        task = asyncio.get_running_loop().create_task(self._say(_HERE))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _say(self, what: bytes) -> None:
        if self._announce is not None:
            with contextlib.suppress(BrokerError):  # best effort
                await self._announce(what + b" " + self._own)


def _identity(path: Path) -> bytes:
    """Read the journal's ID from *path*, creating it if needed."""
    with contextlib.suppress(FileNotFoundError):
        return path.read_bytes()
    draft = path.with_name(f"{path.name}.{uuid.uuid4().hex}")  # process IDs repeat across containers
    draft.write_bytes(uuid.uuid4().hex.encode())
    with contextlib.suppress(FileExistsError):
        os.link(draft, path)
    draft.unlink()
    return path.read_bytes()
