"""Do other instances deliver from our outbox? What they did with a message is in their journals, and not in ours.

Delivery processes announce whose journal they keep, over the exchange that also announces changes. Hearing of
another journal is noted beside ours, for processes that start later. Without that exchange, or from a version that
says nothing, nobody is heard of, and then no message is taken for one that another instance may have sent.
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

#: Whoever was heard of this long ago may still have had what is handed out again: as long as journals remember.
REMEMBER_S = 7 * 86400
#: An instance that stops gives back what it had not begun; so long nobody wonders about that.
LEAVING_S = 60.0
#: Who has said so lately need not say again that he is there, but to newcomers.
SAID_S = 60.0
LEAVE_TIMEOUT_S = 1.0

_HERE, _LEAVES = b"delivery here", b"delivery leaves"


class Neighbours:
    """What one delivery process knows of other instances.

    Args:
        folder: That of the journal.
        announce: Reaches every process; ``None`` when there is no way.
    """

    def __init__(self, folder: Path, announce: Callable[[bytes], Awaitable[None]] | None) -> None:
        self._note = folder / "neighbours"
        self._own = _identity(folder / "identity")
        self._announce = announce
        self._known: set[bytes] = set()
        self._said_at = self._left_at = -math.inf
        self._tasks: set[asyncio.Task[None]] = set()

    def notice(self, body: bytes) -> None:
        """Hear what somebody said; nothing when hearing begins."""
        what, _, identity = body.rpartition(b" ")
        if not body:
            self._say_soon()
        elif what in (_HERE, _LEAVES) and identity != self._own:
            with contextlib.suppress(OSError):  # a full disk: we know it ourselves
                self._note.touch()
            if what == _LEAVES:
                self._known.add(identity)
                self._left_at = time.monotonic()
            elif identity not in self._known or time.monotonic() - self._said_at >= SAID_S:
                self._known.add(identity)
                self._say_soon()

    def may_have_sent(self) -> bool:
        """May a message that we never had, and that was handed out before, have been sent by another instance?"""
        if time.monotonic() - self._left_at < LEAVING_S:
            return False
        try:
            return bool(self._known) or time.time() - self._note.stat().st_mtime < REMEMBER_S
        except FileNotFoundError:
            return False

    async def leave(self) -> None:
        """Say that what comes back from us was not begun."""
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
            with contextlib.suppress(BrokerError):  # a hint
                await self._announce(what + b" " + self._own)


def _identity(path: Path) -> bytes:
    """Return the name of the journal beside *path*, made by the first process."""
    with contextlib.suppress(FileNotFoundError):
        return path.read_bytes()
    draft = path.with_name(f"{path.name}.{uuid.uuid4().hex}")  # process IDs repeat across containers
    draft.write_bytes(uuid.uuid4().hex.encode())
    with contextlib.suppress(FileExistsError):
        os.link(draft, path)
    draft.unlink()
    return path.read_bytes()
