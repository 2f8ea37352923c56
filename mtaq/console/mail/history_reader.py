"""A background thread that feeds the message history into the index, reply statistics and live tail.

File positions are saved, so the console catches up after downtime. Files are read in small chunks to limit memory use
and keep pages responsive.
"""

from __future__ import annotations

import sqlite3
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import orjson

from mtaq.console.mail.digest import MailDigest, build_digest
from mtaq.console.mail.index import MailIndex, to_unix_time
from mtaq.console.stats.replies import ReplyStats
from mtaq.telemetry.history_files import list_history_files

CHUNK_BYTES = 1 << 18
READ_INTERVAL_S = 1.0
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
        is_behind: Whether unread data remained after the last read.
    """

    def __init__(
        self, directory: Path, index: Path, *, size_bytes: int, age: timedelta, on_events: Callable[[Records], None]
    ) -> None:
        """Initialize. *on_events* is called with recent events from the reader thread."""
        self.digest = MailDigest()
        self.replies = ReplyStats()
        self.baseline_failure_rates: Mapping[str, float] = {}
        self.is_behind = False
        self._directory = directory
        self._index_path = index
        self._size_bytes = max(_MIN_INDEX_BYTES, int(size_bytes * _INDEX_FRACTION))
        self._age_s = age.total_seconds()
        self._on_events = on_events
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="history", daemon=True)

    def start(self) -> None:
        """Start the reader thread."""
        self._thread.start()

    def close(self) -> None:
        """Stop the reader thread."""
        self._stopping.set()
        self._thread.join(timeout=5)

    def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                index = MailIndex(self._index_path)
                try:
                    self._read(index)
                finally:
                    index.close()
            except (sqlite3.Error, OSError):  # e.g. the disk is full or the index was deleted
                self._stopping.wait(CLEANUP_INTERVAL_S / 10)

    def _read(self, index: MailIndex) -> None:
        positions = index.positions()
        digest_at = clean_at = baseline_at = 0.0
        while not self._stopping.is_set():
            self.is_behind = self._read_chunks(index, positions)
            now = time.time()
            if now >= digest_at:
                self.digest = build_digest(index, now)
                digest_at = time.time() + max(DIGEST_INTERVAL_S, 10 * (time.time() - now))
            if now >= clean_at:
                clean_at = now + CLEANUP_INTERVAL_S
                index.prune(size_bytes=self._size_bytes, not_before=now - self._age_s)
            if now >= baseline_at:
                baseline_at = now + BASELINE_INTERVAL_S
                index.compact_counts(now, self._age_s)
                self.baseline_failure_rates = index.baseline_failure_rates(now)
            if not self.is_behind:
                self._stopping.wait(READ_INTERVAL_S)

    def _read_chunks(self, index: MailIndex, positions: dict[str, int]) -> bool:
        """Read a chunk from each file that has grown, and return whether more data remains."""
        is_behind = False
        paths = list_history_files(self._directory, ("mail", "refused"))[::-1]
        for path in paths:
            position = positions.get(path.name, 0)
            try:
                if path.stat().st_size <= position:
                    continue
                with path.open("rb") as file:
                    file.seek(position)
                    chunk = file.read(CHUNK_BYTES)
            except OSError:  # deleted since it was listed
                continue
            end = chunk.rfind(b"\n") + 1
            if not end and len(chunk) == CHUNK_BYTES:  # skip it; mtaq never writes lines this long
                end = len(chunk)
            records = [record for line in chunk[:end].splitlines() if (record := _parse_record(line)) is not None]
            positions[path.name] = position + end
            index.add(records, {path.name: position + end})
            self._publish_recent(records)
            is_behind = is_behind or len(chunk) == CHUNK_BYTES
        for name in positions.keys() - {path.name for path in paths}:
            del positions[name]
            index.forget_file(name)
        return is_behind

    def _publish_recent(self, records: Records) -> None:
        now = time.time()
        recent = [record for record in records if now - to_unix_time(record["at"]) < MAX_EVENT_AGE_S]
        for record in recent:
            if str(record.get("event")) in _ATTEMPT_EVENTS:
                self.replies.add(record, now)
        if recent:
            self._on_events(recent)


_ATTEMPT_EVENTS = frozenset({"delivery.delivered", "delivery.deferred", "delivery.failed"})


def _parse_record(line: bytes) -> Mapping[str, Any] | None:
    try:
        record = orjson.loads(line)
    except orjson.JSONDecodeError:  # truncated by a full disk
        return None
    return record if isinstance(record, dict) and "at" in record else None
