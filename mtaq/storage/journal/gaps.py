"""Tracks gaps in the shared journal: periods in which a process delivered mail without recording it there.

While any gap is open, a redelivered message without a row may still have been sent. A process that cannot reach
the database therefore announces its gap over the broker before it sends anything, and its peers store the announcement.
It closes the gap once it has copied its local journal. If it dies first, the gap expires.

After a database restart, there may be no peer left to store an announcement. Every process that has not reported since
then is assumed to have a gap, unless a peer that was listening throughout vouches for it.
"""

from __future__ import annotations

import asyncio
import math
import re
import time
from datetime import datetime

from mtaq.broker.port import Broker
from mtaq.model.errors import BrokerError, BrokerUnavailable
from mtaq.model.queue_message import BrokerState
from mtaq.storage import catalogue
from mtaq.storage.postgresql.database import DatabaseUnavailable, SharedDatabase

#: How long a gap outlasts its process. Redelivered messages go to the head of the outbox, so they are consumed by then.
GAP_RETENTION_S = 900.0
REPORT_INTERVAL_S = 5.0
#: Announcements are repeated for peers that have just started or reconnected.
ANNOUNCE_INTERVAL_S = 2.0
ANNOUNCE_TIMEOUT_S = 2.0

_parse_announcement = re.compile(rb"journal gap (\d{1,19}) (\d{1,9})").fullmatch

_REPORT = """
INSERT INTO mtaq_journal_gaps AS old
VALUES (%(writer)s, %(opened)s, %(closed)s, CASE WHEN %(is_running)s THEN pg_postmaster_start_time() END, now())
ON CONFLICT (writer) DO UPDATE
SET opened = excluded.opened, closed = excluded.closed, server_started_at = excluded.server_started_at, seen_at = now()
RETURNING server_started_at"""
_STORE_PEER_GAP = """
INSERT INTO mtaq_journal_gaps AS old VALUES (%s, %s, 0, NULL, now())
ON CONFLICT (writer) DO UPDATE SET opened = greatest(old.opened, excluded.opened), seen_at = now()"""
_DELETE = "DELETE FROM mtaq_journal_gaps WHERE writer = %s"
_ACKNOWLEDGE_RESTART_SQL = (
    "UPDATE mtaq_journal_gaps SET server_started_at = pg_postmaster_start_time() WHERE server_started_at = %s"
)
_FIND_OPEN = """
SELECT 1 FROM mtaq_journal_gaps
WHERE writer <> %s AND (opened > closed OR server_started_at <> pg_postmaster_start_time()) LIMIT 1"""
_PRUNE = "DELETE FROM mtaq_journal_gaps WHERE seen_at < now() - make_interval(secs => %s)"


class JournalGaps:
    """Tracks journal gaps (periods of unrecorded deliveries) for this process and its peers.

    Args:
        process_id: The ID of this process's lease.
        exchange: The cluster exchange. Without one, peers learn of a gap only through the database.
    """

    def __init__(self, database: SharedDatabase, process_id: int, broker: Broker, exchange: str | None) -> None:
        self._database = database
        self._writer_id = str(process_id)
        self._broker = broker
        self._exchange = exchange
        self._last_opened_gap = self._last_closed_gap = self._last_announced_gap = 0
        self._reported_gaps = (0, 0)
        self._may_need_restart_ack = False
        # Each writer's gap number, until it is stored; None deletes the writer.
        self._unstored_peer_gaps: dict[str, int | None] = {}
        self._server_started_at: datetime | None = None
        self._reported_at = self._announced_at = -math.inf
        self._listening_since = math.inf
        self._announce_task: asyncio.Task[None] | None = None
        self._find_task: asyncio.Task[bool] | None = None
        database.add_schema(*catalogue.CLUSTER_JOURNAL_GAPS.statements)

    @property
    def is_open(self) -> bool:
        """Whether this process has an open gap, meaning that its deliveries may be missing from the shared journal."""
        return self._last_opened_gap > self._last_closed_gap

    def open(self) -> None:
        """Start a journal gap for this process, unless one is already open."""
        self._last_opened_gap = self._last_closed_gap + 1

    def close(self) -> None:
        """Close this process's gap. Peers see that after the next ``report``."""
        self._last_closed_gap = self._last_opened_gap

    async def announce(self) -> bool:
        """Announce the open gap to the peers if that hasn't been done; return false if they are unreachable."""
        if self._last_announced_gap < self._last_opened_gap:
            await asyncio.shield(self._start_announcement())
        return self._last_announced_gap == self._last_opened_gap

    def repeat_announcement(self) -> None:
        """Broadcast the open journal gap again every ``ANNOUNCE_INTERVAL_S``, until it is stored in the database."""
        is_stored = self._database.is_available and self._reported_gaps[0] == self._last_opened_gap
        if self.is_open and not is_stored and time.monotonic() - self._announced_at >= ANNOUNCE_INTERVAL_S:
            self._start_announcement()

    def handle_broadcast(self, body: bytes) -> bool:
        """Handle a message from the cluster exchange; return whether it announced a gap."""
        if not body:
            self._listening_since = time.monotonic()
        match = _parse_announcement(body)
        if match is not None and match[1].decode() != self._writer_id:
            self._unstored_peer_gaps[match[1].decode()] = int(match[2])
        return match is not None

    def note_unshared_peer(self, journal_id: bytes, has_left: bool) -> None:
        """Record a journal gap for an instance that does not use the shared journal, until it shuts down cleanly."""
        self._unstored_peer_gaps[f"journal {journal_id[:64].hex()}"] = None if has_left else 1

    async def has_peer_gap(self) -> bool:
        """Return whether another process may have sent mail that is not in the shared journal."""
        if any(self._unstored_peer_gaps.values()):
            return True
        if self._find_task is None or self._find_task.done():  # a crash causes many redeliveries at once
            self._find_task = asyncio.create_task(self._has_open_gaps())
        return await asyncio.shield(self._find_task)

    @property
    def is_report_due(self) -> bool:
        """Whether ``report`` has something to store."""
        has_changed = bool(self._unstored_peer_gaps) or self._reported_gaps != (
            self._last_opened_gap,
            self._last_closed_gap,
        )
        return has_changed or self._may_need_restart_ack or time.monotonic() - self._reported_at >= REPORT_INTERVAL_S

    async def report(self, *, is_running: bool = True) -> None:
        """Store the state of this process's gap, and the announcements received from peers.

        Raises:
            DatabaseUnavailable: Anything that was not stored is kept for the next report.
        """
        for writer, gap_number in list(self._unstored_peer_gaps.items()):
            if gap_number is None:
                await self._database.query(_DELETE, [writer])
            else:
                await self._database.query(_STORE_PEER_GAP, [writer, gap_number])
            if self._unstored_peer_gaps[writer] == gap_number:
                del self._unstored_peer_gaps[writer]
        last_opened_gap, last_closed_gap, self._may_need_restart_ack = (
            self._last_opened_gap,
            self._last_closed_gap,
            False,
        )
        row = {
            "writer": self._writer_id,
            "opened": last_opened_gap,
            "closed": last_closed_gap,
            "is_running": is_running,
        }
        [(started_at,)] = await self._database.query(_REPORT, row)
        was_listening = self._listening_since < self._reported_at and self._broker.state is BrokerState.UP
        if is_running and started_at != self._server_started_at and was_listening:
            await self._database.query(_ACKNOWLEDGE_RESTART_SQL, [self._server_started_at])
        self._server_started_at, self._reported_gaps, self._reported_at = (
            started_at,
            (last_opened_gap, last_closed_gap),
            time.monotonic(),
        )
        self._last_announced_gap = max(self._last_announced_gap, last_opened_gap)

    async def prune(self) -> None:
        """Delete the records of processes that stopped long ago.

        Raises:
            DatabaseUnavailable: Nothing was deleted.
        """
        await self._database.query(_PRUNE, [GAP_RETENTION_S])

    async def _has_open_gaps(self) -> bool:
        try:
            has_open_gap = bool(await self._database.query(_FIND_OPEN, [self._writer_id]))
        except DatabaseUnavailable:
            return True
        self._may_need_restart_ack |= has_open_gap
        return has_open_gap

    def _start_announcement(self) -> asyncio.Task[None]:
        if self._announce_task is None or self._announce_task.done():
            self._announce_task = asyncio.create_task(self._broadcast(self._last_opened_gap))
        return self._announce_task

    async def _broadcast(self, gap_number: int) -> None:
        self._announced_at = time.monotonic()
        try:
            if self._exchange:
                body = f"journal gap {self._writer_id} {gap_number}".encode()
                await self._broker.broadcast(self._exchange, body, timeout_s=ANNOUNCE_TIMEOUT_S)
        except BrokerUnavailable:
            if self._broker.state is not BrokerState.BLOCKED:  # only delivering mail can clear a resource alarm
                return
        except BrokerError:
            pass  # a missing or forbidden exchange must not stop the mail
        self._last_announced_gap = max(self._last_announced_gap, gap_number)
