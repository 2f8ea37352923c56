"""Search and follow the message history written by ``mtaq.storage.history.writer``.

Files are scanned newest first, within result and time limits. There is no index, since scanning a gigabyte for one
message is cheaper than indexing every message. Files deleted during a scan are skipped.
"""

from __future__ import annotations

import re
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from os import SEEK_END
from pathlib import Path
from typing import BinaryIO

import orjson

from mtaq.storage.history.writer import SHARES, Share, file_start_time
from mtaq.telemetry.event_order import MAX_CLOCK_SKEW
from mtaq.telemetry.events import Record

#: In the copy of another host's file, this and a number follow the process name.
COPY_MARK = "@"
MAX_RESULTS = 2000
SEARCH_TIMEOUT_S = 20.0
_RECENT_BYTES = 512 * 1024
_CHUNK_BYTES = 512 * 1024
#: How far lines may be out of order: processes write once a second, or later on a slow disk.
_MAX_TIME_SKEW = timedelta(seconds=5)
#: The binary search stops at this distance.
_SEEK_PRECISION_BYTES = 64 * 1024


def list_history_files(directory: Path, shares: Iterable[Share] = tuple(SHARES)) -> list[Path]:
    """Return the history files, newest first."""
    paths = [path for share in shares for path in directory.glob(f"{share}.*.jsonl")]
    return sorted(paths, key=lambda path: path.name.split(".")[1], reverse=True)


def is_copy(path: Path) -> bool:
    """Return whether a history file was copied from another host."""
    return COPY_MARK in path.name


def get_process_name(path: Path) -> str:
    """Return the name of the process that originally wrote a history file, such as ``deliver-1``."""
    return path.name.split(".")[2].partition(COPY_MARK)[0]


class HistorySearch:
    """A text search of the history.

    Attributes:
        is_truncated: Whether older events were skipped because of the result or time limit.
    """

    def __init__(
        self,
        directory: Path,
        *,
        timeout_s: float = SEARCH_TIMEOUT_S,
        time_range: tuple[datetime, datetime] | None = None,
    ) -> None:
        """Create a search. If *time_range* (UTC) is given, parts of files that lie outside it are skipped."""
        self.is_truncated = False
        self._directory = directory
        if time_range is not None and any(map(is_copy, list_history_files(directory))):
            time_range = time_range[0] - MAX_CLOCK_SKEW, time_range[1] + MAX_CLOCK_SKEW
        self._time_range = time_range
        self._deadline = time.monotonic() + timeout_s

    def find(
        self,
        texts: Sequence[str],
        *,
        shares: Iterable[Share] = tuple(SHARES),
        limit: int = MAX_RESULTS,
        matches: Callable[[Record], bool] | None = None,
    ) -> list[Record]:
        """Return the events that contain any of *texts*, ignoring ASCII case, in chronological order.

        Args:
            matches: A filter that decides which events are returned, applied before *limit*. Besides the lines that
                contain one of *texts*, it receives every non-ASCII line, or all lines if one of *texts* is empty.
        """
        if matches is not None and "" in texts:
            texts = ["event"]  # a field of every event
        # Lowercasing both sides is several times faster than a case-insensitive search.
        escaped_terms = [re.escape(orjson.dumps(text)[1:-1].lower()) for text in texts if text]
        if not escaped_terms:
            return []
        pattern = re.compile(b"|".join(escaped_terms))
        non_ascii_pattern = pattern if matches is None else re.compile(b"|".join([*escaped_terms, rb"[\x80-\xff]"]))
        records: list[Record] = []
        for path in self._iter_files(shares):
            if len(records) >= limit or time.monotonic() > self._deadline:
                self.is_truncated = True
                break
            lines = _iter_matching_records(path, pattern, non_ascii_pattern, self._time_range)
            records += deque(filter(matches, lines), maxlen=limit + 1)
        self.is_truncated |= len(records) > limit
        records.sort(key=lambda record: str(record.get("at", "")))
        return records[-limit:]

    def _iter_files(self, shares: Iterable[Share]) -> Iterator[Path]:
        """Yield the files to search, newest first. Each is assumed to end when the same process began its next."""
        next_file_starts: dict[tuple[str, str], datetime] = {}
        for path in list_history_files(self._directory, shares):
            started_at = file_start_time(path)
            if self._time_range is not None and started_at is not None:
                share, _, process = path.name.split(".")[:3]
                since, until = (bound.replace(tzinfo=None) for bound in self._time_range)
                ended_at = next_file_starts.get((share, process))
                next_file_starts[share, process] = started_at
                if started_at > until or (ended_at is not None and ended_at < since):
                    continue
            yield path


def _iter_matching_records(
    path: Path,
    ascii_pattern: re.Pattern[bytes],
    non_ascii_pattern: re.Pattern[bytes],
    time_range: tuple[datetime, datetime] | None,
) -> Iterator[Record]:
    try:
        with path.open("rb") as file:
            until = b"~"  # sorts after every timestamp
            if time_range is not None:
                seek_to_time(file, _format_timestamp(time_range[0] - _MAX_TIME_SKEW))
                until = _format_timestamp(time_range[1] + _MAX_TIME_SKEW)
            while chunk := file.read(_CHUNK_BYTES) + file.readline():
                if read_timestamp(chunk) > until:
                    return
                lowercase_chunk, position = chunk.lower(), 0
                pattern = ascii_pattern if chunk.isascii() else non_ascii_pattern
                while match := pattern.search(lowercase_chunk, position):
                    start = chunk.rfind(b"\n", 0, match.start()) + 1
                    position = chunk.find(b"\n", match.end()) + 1 or len(chunk)
                    if (record := parse_line(chunk[start:position])) is not None:
                        yield record
    except FileNotFoundError:  # deleted by cleanup
        return


def _format_timestamp(at: datetime) -> bytes:
    """Format a UTC time as in the history, without fractional seconds."""
    return f"{at:%Y-%m-%dT%H:%M:%S}".encode()


def read_timestamp(line: bytes) -> bytes:
    """Return the timestamp at the start of *line*; empty if the line is truncated."""
    match = _find_timestamp(line, 0, 200)
    return match[1] if match else b""


_find_timestamp = re.compile(rb'"at":"([\dT:-]{19})').search


def seek_to_time(file: BinaryIO, timestamp: bytes) -> None:
    """Seek to a line in the history file shortly before the first event at the given time."""
    low, high = 0, file.seek(0, SEEK_END)
    while high - low > _SEEK_PRECISION_BYTES:
        middle = (low + high) // 2
        file.seek(middle)
        file.readline()
        low, high = (middle, high) if b"" < read_timestamp(file.readline()) < timestamp else (low, middle)
    file.seek(low)
    if low:
        file.readline()


def parse_line(line: bytes) -> Record | None:
    """Parse a history line; return ``None`` if it is corrupt, for example after a full disk."""
    try:
        record = orjson.loads(line)
    except orjson.JSONDecodeError:
        return None
    return record if isinstance(record, dict) else None


class HistoryFollower:
    """Follows the history, like ``tail -f``."""

    def __init__(
        self, directory: Path, *, shares: Sequence[Share] = ("mail", "refused"), include_recent: bool = False
    ) -> None:
        """Start at the end of each file, or slightly before it if *include_recent* is true."""
        self._directory = directory
        self._shares = shares
        rewind_bytes = _RECENT_BYTES if include_recent else 0
        self._offsets = {
            path: max(0, path.stat().st_size - rewind_bytes) for path in list_history_files(directory, shares)
        }

    def read(self) -> list[Record]:
        """Return the events added since the last call, in chronological order."""
        records: list[Record] = []
        paths = list_history_files(self._directory, self._shares)
        for path in paths:
            try:
                with path.open("rb") as file:
                    file.seek(self._offsets.get(path, 0))
                    text = file.read()
            except OSError:
                continue
            end = text.rfind(b"\n") + 1  # skip a partially written line
            self._offsets[path] = self._offsets.get(path, 0) + end
            records += filter(None, map(parse_line, text[:end].splitlines()))
        self._offsets = {path: self._offsets[path] for path in paths if path in self._offsets}
        return sorted(records, key=lambda record: str(record.get("at", "")))
