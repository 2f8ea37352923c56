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

from mtaq.console.mail_digest import MailDigest, digest_of
from mtaq.console.mail_index import MailIndex, moment
from mtaq.console.replies import Replies
from mtaq.telemetry.history_files import files_of

PIECE_BYTES = 1 << 18
READ_EVERY_S = 1.0
DIGEST_EVERY_S = 5.0
CLEAN_EVERY_S = 60.0
WEEK_EVERY_S = 600.0
#: Older events are not passed to the live tail or the reply statistics.
NEWS_S = 30.0
#: The index's size limit is this fraction of history-size, but at least the minimum.
_LEAST_BYTES, _PART = 16 << 20, 0.5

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
        self, folder: Path, index: Path, *, size_bytes: int, age: timedelta, on_news: Callable[[Records], None]
    ) -> None:
        """Initialize. *on_events* is called with recent events from the reader thread."""
        self.digest = MailDigest()
        self.replies = Replies()
        self.usual_failures: Mapping[str, float] = {}
        self.is_behind = False
        self._folder = folder
        self._path = index
        self._size_bytes = max(_LEAST_BYTES, int(size_bytes * _PART))
        self._age_s = age.total_seconds()
        self._on_news = on_news
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._run, name="history", daemon=True)

    def start(self) -> None:
        """Start the reader thread."""
        self._thread.start()

    def close(self) -> None:
        """Stop the reader thread."""
        self._ending.set()
        self._thread.join(timeout=5)

    def _run(self) -> None:
        while not self._ending.is_set():
            try:
                index = MailIndex(self._path)
                try:
                    self._read(index)
                finally:
                    index.close()
            except (sqlite3.Error, OSError):  # e.g. the disk is full or the index was deleted
                self._ending.wait(CLEAN_EVERY_S / 10)

    def _read(self, index: MailIndex) -> None:
        positions = index.positions()
        digest_at = clean_at = week_at = 0.0
        while not self._ending.is_set():
            self.is_behind = self._read_more(index, positions)
            now = time.time()
            if now >= digest_at:
                self.digest = digest_of(index, now)
                digest_at = time.time() + max(DIGEST_EVERY_S, 10 * (time.time() - now))
            if now >= clean_at:
                clean_at = now + CLEAN_EVERY_S
                index.clean(size_bytes=self._size_bytes, not_before=now - self._age_s)
            if now >= week_at:
                week_at = now + WEEK_EVERY_S
                index.tidy_counts(now, self._age_s)
                self.usual_failures = index.usual_failures(now)
            if not self.is_behind:
                self._ending.wait(READ_EVERY_S)

    def _read_more(self, index: MailIndex, positions: dict[str, int]) -> bool:
        """Read a chunk from each file that has grown, and return whether more data remains."""
        is_behind = False
        there = files_of(self._folder, ("mail", "refused"))[::-1]
        for path in there:
            position = positions.get(path.name, 0)
            try:
                if path.stat().st_size <= position:
                    continue
                with path.open("rb") as file:
                    file.seek(position)
                    piece = file.read(PIECE_BYTES)
            except OSError:  # deleted since it was listed
                continue
            end = piece.rfind(b"\n") + 1
            if not end and len(piece) == PIECE_BYTES:  # skip it; mtaq never writes lines this long
                end = len(piece)
            records = [record for line in piece[:end].splitlines() if (record := _record(line)) is not None]
            positions[path.name] = position + end
            index.add(records, {path.name: position + end})
            self._tell(records)
            is_behind = is_behind or len(piece) == PIECE_BYTES
        for name in positions.keys() - {path.name for path in there}:
            del positions[name]
            index.forget_file(name)
        return is_behind

    def _tell(self, records: Records) -> None:
        now = time.time()
        news = [record for record in records if now - moment(record["at"]) < NEWS_S]
        for record in news:
            if str(record.get("event")) in _ATTEMPTS:
                self.replies.add(record, now)
        if news:
            self._on_news(news)


_ATTEMPTS = frozenset({"delivery.delivered", "delivery.deferred", "delivery.failed"})


def _record(line: bytes) -> Mapping[str, Any] | None:
    try:
        record = orjson.loads(line)
    except orjson.JSONDecodeError:  # truncated by a full disk
        return None
    return record if isinstance(record, dict) and "at" in record else None
