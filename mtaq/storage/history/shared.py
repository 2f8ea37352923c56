"""Share the message history between hosts, so that the console and the commands on any host cover all of them.

Workers write their local files as on a single host, and never wait for the database. Supervisors, consoles and commands
send the new bytes of those files to a table; during an outage, the lines wait in the files. Consoles and commands also
copy the other hosts' batches into the local directory, where every reader finds them. Supervisors do not, so the cost
of a message does not grow with the number of hosts; the SMTP server does only for a report that it cannot link.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import threading
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

from mtaq.config import Settings
from mtaq.model.times import utc_now
from mtaq.runtime.tasks import wait_for_event
from mtaq.storage import catalogue
from mtaq.storage.history.directory import HistoryDirectory, SharingState, is_synced, start_time
from mtaq.storage.history.local import HistoryExchange, history_limits
from mtaq.storage.history.table import HistoryTable
from mtaq.storage.history.writer import prune_history
from mtaq.storage.postgresql.database import RECONNECT_INTERVAL_S, DatabaseUnavailable, SharedDatabase
from mtaq.telemetry.events import EventLog

SYNC_INTERVAL_S = 1.0
PRUNE_INTERVAL_S = 60.0
#: After an outage, the other hosts need this long to reconnect and send what they wrote.
SETTLE_S = 5.0
#: How long a stopping process or a command tries to send its last lines.
FLUSH_TIMEOUT_S = 10.0
#: One console watches the queues for all hosts. It renews its claim well before another console can take over.
WATCH_CLAIM_S, WATCH_RENEWAL_S = 12.0, 3.0

_LOCK_TIMEOUT_S, _POLL_S = 20.0, 0.01
#: A directory that only ever sends has to fetch eventually, to forget its past senders.
_MAX_SENDERS = 1000


class HistorySync:
    """Exchanges batches between a history directory and the database.

    File access blocks, so this needs an event loop of its own. Methods raise ``DatabaseUnavailable`` and ``OSError``;
    a later call continues where a failed one stopped.

    Args:
        prunes_table: Whether to enforce this host's limits on the shared table, in addition to the directory.
    """

    def __init__(self, settings: Settings, table: HistoryTable, *, prunes_table: bool = False) -> None:
        self._limits = history_limits(settings, is_shared=True)
        self._directory = HistoryDirectory(Path(settings.process.data_directory, catalogue.HISTORY), self._limits)
        self._table = table
        self._prunes_table = prunes_table
        self._last_sent_by_share: dict[str, tuple[str, int]] = {}

    @property
    def is_database_available(self) -> bool:
        """Whether the database is believed to be reachable."""
        return self._table.is_available

    def is_fresh(self, max_age_s: float) -> bool:
        """Return whether any process has fully synced the history directory in the last *max_age_s* seconds."""
        return is_synced(self._directory.path, max_age_s)

    async def sync(self) -> None:
        """Upload all new history lines to the database, and download those of the other hosts."""
        while await self.step():  # noqa: ASYNC110 - the pause lets other processes take the lock
            await asyncio.sleep(2 * _POLL_S)

    async def flush(self) -> None:
        """Upload all new history lines to the database, giving up after ``FLUSH_TIMEOUT_S``."""
        deadline = time.monotonic() + FLUSH_TIMEOUT_S
        while await self.step(fetch=False):
            if time.monotonic() > deadline:
                raise TimeoutError("timed out before all message history was sent")

    async def step(self, *, fetch: bool = True) -> bool:
        """Upload and download a limited amount of history; return whether more remains."""
        async with self._lock():
            state = self._directory.load_state()
            has_more = await self._send(state)
            if fetch or len(state.own_serials) > _MAX_SENDERS:
                try:
                    has_more |= await self._fetch(state)
                except (DatabaseUnavailable, OSError):  # forget the incomplete copies, but not what was sent
                    self._directory.save_state(replace(self._directory.load_state(), pending=[]))
                    raise
            self._directory.save_state(state)
            if fetch and not has_more:
                self._directory.mark_synced()
            if self._is_pruning_due(state):
                await self._prune(state)
            return has_more

    @contextlib.asynccontextmanager
    async def _lock(self) -> AsyncIterator[None]:
        deadline = time.monotonic() + _LOCK_TIMEOUT_S
        while time.monotonic() < deadline:
            with self._directory.try_lock() as is_locked:
                if is_locked:
                    yield
                    return
            await asyncio.sleep(_POLL_S)
        raise TimeoutError(f"another process has locked {self._directory.path}")

    async def _send(self, state: SharingState) -> bool:
        has_more = bool(state.pending) or self._directory.plan_batches(state)
        self._directory.save_state(state)
        for batch in state.pending:
            # On a full disk, a batch stays pending in the saved state after it has been sent.
            key = batch.sender, batch.serial
            if self._last_sent_by_share.get(batch.share) != key and (parts := self._directory.read_batch(state, batch)):
                await self._table.insert(*key, batch.share, start_time(batch.ranges[0][0]), parts)
                self._last_sent_by_share[batch.share] = key
        state.pending = []
        return has_more

    async def _fetch(self, state: SharingState) -> bool:
        batches, has_more = await self._table.fetch(state.cursor, state.own_serials)
        for batch in batches:
            for part in batch.unpack():
                self._directory.append_to_copy(state, batch.sequence, part)
            state.cursor = batch.sequence
        if not has_more:
            state.own_serials = {}
        return has_more

    def _is_pruning_due(self, state: SharingState) -> bool:
        exceeds_growth_limit = state.unpruned_bytes > self._limits.size_bytes / self._limits.files_per_share
        return exceeds_growth_limit or abs(time.time() - state.pruned_at) >= PRUNE_INTERVAL_S

    async def _prune(self, state: SharingState) -> None:
        with contextlib.suppress(FileNotFoundError):  # a worker is pruning too
            prune_history(self._directory.path, self._limits, utc_now().replace(tzinfo=None))
        self._directory.forget_deleted_copies(state)
        if not (self._prunes_table and await self._table.prune(self._limits)):
            state.pruned_at, state.unpruned_bytes = time.time(), 0
        self._directory.save_state(state)


class HistorySharing(HistoryExchange):
    """Uploads this host's message history to the cluster's database from a background thread.

    If the history is disabled, it only deletes what is left in the database.

    Args:
        database: For this thread alone, which closes it.
        is_console: Whether to copy the other hosts' history too, and to stand for election as the queue watcher
            (``is_watcher``).
    """

    includes_other_hosts = True

    def __init__(
        self, settings: Settings, database: SharedDatabase, events: EventLog, *, is_console: bool = False
    ) -> None:
        self._events = events
        self._is_enabled = bool(settings.log.history_size)
        self._is_console = is_console
        self._watcher_id = secrets.token_hex(8)
        self._database = database
        self._table = HistoryTable(self._database)
        self._sync = HistorySync(settings, self._table, prunes_table=True)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._wakeup = asyncio.Event()
        self._is_stopping = False
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()), name="history sharing", daemon=True)
        # Monotonic times.
        self._up_to_date_since: float | None = None
        self._synced_at = self._requested_at = self._failed_at = self._claimed_at = self._watch_until = float("-inf")

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def close(self) -> None:
        """Send the remaining lines and stop the thread. Blocks, for at most ``FLUSH_TIMEOUT_S``."""
        self._is_stopping = True
        self._wake_thread()
        self._thread.join(FLUSH_TIMEOUT_S)

    @property
    def is_settled(self) -> bool:
        """See ``HistoryExchange.is_settled``."""
        now, since = time.monotonic(), self._up_to_date_since
        return since is not None and now - since >= SETTLE_S > now - self._synced_at

    @property
    def is_watcher(self) -> bool:
        """Whether this console was elected to record messages that leave a queue without a delivery event."""
        return self.is_settled and time.monotonic() < self._watch_until

    async def catch_up(self, timeout_s: float) -> bool:
        """Wait until the history currently in the database has been downloaded; return false on failure or timeout."""
        started_at = self._requested_at = time.monotonic()
        self._wake_thread()
        while self._synced_at < started_at:
            if self._failed_at > started_at or time.monotonic() - started_at > timeout_s:
                return False
            await asyncio.sleep(_POLL_S)
        return True

    def _wake_thread(self) -> None:
        if self._loop is not None:
            with contextlib.suppress(RuntimeError):  # the thread has ended
                self._loop.call_soon_threadsafe(self._wakeup.set)

    async def _run(self) -> None:
        self._loop = asyncio.get_running_loop()
        while not self._is_stopping:
            self._wakeup.clear()
            try:
                delay_s = await self._run_once()
            except Exception as error:  # the history must not affect mail, and the next attempt may succeed
                self._up_to_date_since, self._failed_at, delay_s = None, time.monotonic(), SYNC_INTERVAL_S
                if not isinstance(error, DatabaseUnavailable | OSError):  # outages and full disks have their own alerts
                    self._events.bug(error)
                    delay_s = PRUNE_INTERVAL_S
            await wait_for_event(self._wakeup, delay_s)
        if self._is_enabled:
            await self._finish()
        await self._database.close()

    async def _run_once(self) -> float:
        """Run one round of history syncing, and return the number of seconds until the next round."""
        if not self._is_enabled:
            return SYNC_INTERVAL_S if await self._table.clear_if_abandoned() else PRUNE_INTERVAL_S
        started_at = time.monotonic()
        # Processes that share the directory skip a round that another has just done.
        is_due = self._requested_at > self._synced_at or not self._sync.is_fresh(0.8 * SYNC_INTERVAL_S)
        if is_due and await self._sync.step(fetch=self._is_console):
            return 2 * _POLL_S
        self._synced_at = started_at
        if self._up_to_date_since is None:
            self._up_to_date_since = started_at
        if self._is_console and started_at - self._claimed_at >= WATCH_RENEWAL_S:
            self._claimed_at = started_at
            if await self._table.claim_watch(self._watcher_id, WATCH_CLAIM_S):
                self._watch_until = started_at + WATCH_CLAIM_S / 2
        return SYNC_INTERVAL_S

    async def _finish(self) -> None:
        """Upload the remaining history lines at shutdown. If that fails, they stay on disk until the next start."""
        for delay_s in (0.0, 1.2 * RECONNECT_INTERVAL_S):  # the database may only just have come back
            await asyncio.sleep(delay_s)
            with contextlib.suppress(DatabaseUnavailable, OSError):
                await self._sync.flush()
                if self._is_console:
                    await self._table.claim_watch(self._watcher_id, 0)
                return
