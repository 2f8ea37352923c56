"""Detect other instances that consume the same outbox but keep their own journal.

Delivery processes announce their journal ID on the cluster exchange. A process that sees another ID touches a marker
file, to inform processes that start later. Without the exchange, or if the peers are too old to announce themselves, no
peer is detected and no message is flagged as a possible duplicate.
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
from mtaq.storage import catalogue

#: A peer seen within this period may have sent a redelivered message. Matches the journal's retention.
PEER_RETENTION_S = 7 * 86400
#: A stopping instance requeues unsent messages, so redeliveries are expected for this long.
SHUTDOWN_WINDOW_S = 60.0
#: Minimum interval between announcements, except in response to a new peer.
ANNOUNCE_INTERVAL_S = 60.0
LEAVE_TIMEOUT_S = 1.0
#: How long after the switch to the shared journal the redeliveries from before it are expected.
UPGRADE_WINDOW_S = 60.0

_JOIN_MESSAGE, _LEAVE_MESSAGE = b"delivery here", b"delivery leaves"
_SHARED_ID_PREFIX = b"shared-"


class PeerInstances:
    """Tracks the other instances known to one delivery process.

    Args:
        directory: The journal directory.
        announce: Broadcasts to all processes; ``None`` without a cluster exchange.
    """

    def __init__(self, directory: Path, announce: Callable[[bytes], Awaitable[None]] | None) -> None:
        self._marker_path = directory / catalogue.OTHER_JOURNAL_SEEN
        self._journal_id = _load_journal_id(directory / catalogue.JOURNAL_ID)
        self._announce = announce
        self._peer_ids: set[bytes] = set()
        self._announced_at = self._peer_left_at = -math.inf
        self._tasks: set[asyncio.Task[None]] = set()

    def handle_announcement(self, body: bytes) -> None:
        """Handle an announcement. An empty *body* signals that the subscription has started."""
        event, _, peer_id = body.rpartition(b" ")
        if not body:
            self._schedule_announcement()
        elif event in (_JOIN_MESSAGE, _LEAVE_MESSAGE) and peer_id != self._journal_id:
            with contextlib.suppress(OSError):  # if the disk is full, this process still knows the peer
                self._marker_path.touch()
            if event == _LEAVE_MESSAGE:
                self._peer_ids.add(peer_id)
                self._peer_left_at = time.monotonic()
            elif peer_id not in self._peer_ids or time.monotonic() - self._announced_at >= ANNOUNCE_INTERVAL_S:
                self._peer_ids.add(peer_id)
                self._schedule_announcement()

    def may_have_sent(self) -> bool:
        """Return whether another instance may have sent a redelivered message that is not in our journal."""
        if time.monotonic() - self._peer_left_at < SHUTDOWN_WINDOW_S:
            return False
        return bool(self._peer_ids) or self._has_recent_marker()

    def _has_recent_marker(self) -> bool:
        try:
            return time.time() - self._marker_path.stat().st_mtime < PEER_RETENTION_S
        except FileNotFoundError:
            return False

    async def announce_shutdown(self) -> None:
        """Announce a clean shutdown, so that peers know our requeued messages were not sent."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEAVE_TIMEOUT_S):
                await self._broadcast(_LEAVE_MESSAGE)

    def _schedule_announcement(self) -> None:
        self._announced_at = time.monotonic()
        task = asyncio.get_running_loop().create_task(self._broadcast(_JOIN_MESSAGE))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _broadcast(self, event: bytes) -> None:
        if self._announce is not None:
            with contextlib.suppress(BrokerError):  # best effort
                await self._announce(event + b" " + self._journal_id)


class UnsharedPeers(PeerInstances):
    """Tracks the instances that keep their own journal while this process uses the shared journal.

    To those instances, this process looks like one with yet another journal, so they flag its redeliveries too.

    Args:
        on_peer: Called with the journal ID of such an instance, and whether it is shutting down cleanly.
    """

    def __init__(
        self,
        directory: Path,
        announce: Callable[[bytes], Awaitable[None]] | None,
        *,
        on_peer: Callable[[bytes, bool], None],
    ) -> None:
        super().__init__(directory, announce)
        self._journal_id = _SHARED_ID_PREFIX + uuid.uuid4().hex.encode()  # peers answer a new ID at once
        self._on_peer = on_peer
        self._upgrade_ends_at: float | None = None

    def start(self) -> None:
        """Start the post-upgrade grace period if this host had peers before it switched to the shared journal."""
        if self._has_recent_marker():
            self._upgrade_ends_at = time.monotonic() + UPGRADE_WINDOW_S

    def handle_announcement(self, body: bytes) -> None:
        """Handle an announcement. An empty *body* signals that the subscription has started."""
        event, _, peer_id = body.rpartition(b" ")
        if not body:
            self._schedule_announcement()
        elif event in (_JOIN_MESSAGE, _LEAVE_MESSAGE) and not peer_id.startswith(_SHARED_ID_PREFIX):
            self._on_peer(peer_id, event == _LEAVE_MESSAGE)
            if event == _LEAVE_MESSAGE:
                self._peer_ids.discard(peer_id)
            elif peer_id not in self._peer_ids:
                self._peer_ids.add(peer_id)
                self._schedule_announcement()

    def may_have_sent(self) -> bool:
        """Return whether a redelivery may come from a peer that stopped before this process could detect it."""
        return self._upgrade_ends_at is not None

    def poll(self) -> None:
        """Prompt the known peers to announce themselves again, and end the grace period when it expires."""
        if self._peer_ids and time.monotonic() - self._announced_at >= ANNOUNCE_INTERVAL_S:
            self._schedule_announcement()
        if self._upgrade_ends_at is not None and time.monotonic() >= self._upgrade_ends_at:
            self._upgrade_ends_at = None
            with contextlib.suppress(OSError):
                self._marker_path.unlink()


def _load_journal_id(path: Path) -> bytes:
    """Read the journal's ID from *path*, creating it if needed."""
    with contextlib.suppress(FileNotFoundError):
        return path.read_bytes()
    temp_path = path.with_name(f"{path.name}.{uuid.uuid4().hex}")  # process IDs repeat across containers
    temp_path.write_bytes(uuid.uuid4().hex.encode())
    with contextlib.suppress(FileExistsError):
        os.link(temp_path, path)
    temp_path.unlink()
    return path.read_bytes()
