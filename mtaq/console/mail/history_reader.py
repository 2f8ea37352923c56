"""A background thread that feeds the message history into the index, reply statistics and live tail.

File positions are saved, so the console catches up after downtime. Files are read in small chunks to limit memory use
and keep pages responsive.
"""

from __future__ import annotations

import asyncio
import sqlite3
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

from mtaq.console.mail.chunks import read_oldest_chunks
from mtaq.console.mail.digest import MailDigest, build_digest
from mtaq.console.mail.index import MailIndex
from mtaq.console.mail.indexing import to_unix_time
from mtaq.console.stats.replies import ReplyStats
from mtaq.storage.history.files import list_history_files, parse_line
from mtaq.storage.history.local import HistoryExchange
from mtaq.telemetry.tally import ATTEMPT_EVENTS

READ_INTERVAL_S = 1.0
_CATCH_UP_POLL_S = 0.01
DIGEST_INTERVAL_S = 5.0
CLEANUP_INTERVAL_S = 60.0
BASELINE_INTERVAL_S = 600.0
#: Older events are not passed to the live tail or the reply statistics.
MAX_EVENT_AGE_S = 30.0
#: The index's size limit is this fraction of history-size, but at least the minimum.
_MIN_INDEX_BYTES, _INDEX_FRACTION = 16 << 20, 0.5

Records = Sequence[Mapping[str, Any]]


class HistoryReader:
    """Follows the history files in *directory*.

    Attributes:
        digest: Aggregate statistics from the index, refreshed every few seconds.
        replies: Recent SMTP replies by site.
        baseline_failure_rates: Last week's failure rate for each site that had failures.
        exchange: Adds the other hosts' history to *directory*.
    """

    def __init__(
        self,
        directory: Path,
        index: Path,
        *,
        size_bytes: int,
        age: timedelta,
        on_events: Callable[[Records], None],
        exchange: HistoryExchange,
        outbox: str = "outbox",
    ) -> None:
        """Set up the reader. The *on_events* callback receives recent events and runs in the reader thread."""
        self.digest = MailDigest()
        self.replies = ReplyStats()
        self.baseline_failure_rates: Mapping[str, float] = {}
        self.exchange = exchange
        self._directory = directory
        self._index_path = index
        self._max_index_bytes = max(_MIN_INDEX_BYTES, int(size_bytes * _INDEX_FRACTION))
        self._max_age_s = age.total_seconds()
        self._on_events = on_events
        self._outbox = outbox
        self._read_until = 0.0
        self._wakeup = threading.Event()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="history", daemon=True)

    def start(self) -> None:
        """Start the reader thread."""
        self._thread.start()
        self.exchange.start()

    def close(self) -> None:
        """Stop the reader thread."""
        self._stopping.set()
        self._wakeup.set()
        self.exchange.close()
        self._thread.join(timeout=5)

    async def catch_up(self, timeout_s: float) -> bool:
        """Wait until all events logged so far have been indexed.

        Return false after *timeout_s*, or if the other hosts' history cannot be fetched.
        """
        deadline = time.monotonic() + timeout_s
        is_complete = await self.exchange.catch_up(timeout_s / 2)
        started_at = time.monotonic()
        self._wakeup.set()
        while self._read_until < started_at and self._thread.is_alive():
            if time.monotonic() > deadline:
                return False
            await asyncio.sleep(_CATCH_UP_POLL_S)
        return is_complete

    def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                index = MailIndex(self._index_path, outbox=self._outbox)
                try:
                    self._read(index)
                finally:
                    index.close()
            except (sqlite3.Error, OSError):  # e.g. the disk is full or the index was deleted
                self._stopping.wait(CLEANUP_INTERVAL_S / 10)

    def _read(self, index: MailIndex) -> None:
        positions = index.positions()
        next_digest_at = next_cleanup_at = next_baseline_at = 0.0
        while not self._stopping.is_set():
            self._wakeup.clear()
            started_at = time.monotonic()
            is_behind = self._read_chunks(index, positions)
            if not is_behind:
                self._read_until = started_at
            now = time.time()
            if now >= next_digest_at:
                self.digest = build_digest(index, now)
                next_digest_at = time.time() + max(DIGEST_INTERVAL_S, 10 * (time.time() - now))
            if now >= next_cleanup_at:
                next_cleanup_at = now + CLEANUP_INTERVAL_S
                index.prune(size_bytes=self._max_index_bytes, not_before=now - self._max_age_s)
            if now >= next_baseline_at:
                next_baseline_at = now + BASELINE_INTERVAL_S
                index.compact_counts(now, self._max_age_s)
                self.baseline_failure_rates = index.baseline_failure_rates(now)
            if not is_behind:
                self._wakeup.wait(READ_INTERVAL_S)

    def _read_chunks(self, index: MailIndex, positions: dict[str, int]) -> bool:
        """Index the oldest unread events of all files, and return whether more remain."""
        paths = list_history_files(self._directory, ("mail", "refused"))
        chunks, is_behind = read_oldest_chunks(paths, positions)
        records = [
            record
            for chunk in chunks.values()
            for line in chunk.splitlines()
            if (record := parse_line(line)) is not None and "at" in record
        ]
        if chunks:
            end_positions = {name: positions.get(name, 0) + len(chunk) for name, chunk in chunks.items()}
            index.add(records, end_positions)
            positions |= end_positions
            self._publish_recent(sorted(records, key=lambda record: record["at"]))
        for name in positions.keys() - {path.name for path in paths}:
            del positions[name]
            index.forget_file(name)
        return is_behind

    def _publish_recent(self, records: Records) -> None:
        now = time.time()
        recent_records = [record for record in records if now - to_unix_time(record["at"]) < MAX_EVENT_AGE_S]
        for record in recent_records:
            if str(record.get("event")) in ATTEMPT_EVENTS:
                self.replies.add(record, now)
        if recent_records:
            self._on_events(recent_records)
