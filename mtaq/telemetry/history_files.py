"""Search and follow the message history written by ``telemetry.history``.

Files are scanned newest first, within result and time limits. There is no index, since scanning a gigabyte for one
message is cheaper than indexing them all. Files deleted during a scan are skipped.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from os import SEEK_END
from pathlib import Path
from typing import BinaryIO

import orjson

from mtaq.telemetry.events import Record
from mtaq.telemetry.history import SHARES, Share, began_at

MOST_FOUND = 2000
MOST_SECONDS = 20.0
_PAST_BYTES = 512 * 1024
_PIECE_BYTES = 512 * 1024
#: How far lines may be out of order: processes write once a second, or later on a slow disk.
_DISORDER = timedelta(seconds=5)
#: The binary search stops at this distance.
_NEAR_BYTES = 64 * 1024


def files_of(folder: Path, shares: Iterable[Share] = tuple(SHARES)) -> list[Path]:
    """Return the history files, newest first."""
    found = [path for share in shares for path in folder.glob(f"{share}.*.jsonl")]
    return sorted(found, key=lambda path: path.name.split(".")[1], reverse=True)


class Search:
    """A text search of the history.

    Attributes:
        is_truncated: Whether older events were skipped because of the result or time limit.
    """

    def __init__(
        self, folder: Path, *, most_seconds: float = MOST_SECONDS, between: tuple[datetime, datetime] | None = None
    ) -> None:
        """Create a search. A UTC *time_range* restricts it to the parts of files that may cover that range."""
        self.is_cut = False
        self._folder = folder
        self._between = between
        self._give_up_at = time.monotonic() + most_seconds

    def find(
        self, texts: Sequence[str], *, shares: Iterable[Share] = tuple(SHARES), most: int = MOST_FOUND
    ) -> list[Record]:
        """Return the events that contain any of *texts*, ignoring case, in chronological order."""
        # Lowercasing both sides is several times faster than a case-insensitive search.
        escaped = [re.escape(orjson.dumps(text)[1:-1].lower()) for text in texts if text]
        if not escaped:
            return []
        pattern = re.compile(b"|".join(escaped))
        found: list[Record] = []
        for path in self._files(shares):
            if len(found) >= most or time.monotonic() > self._give_up_at:
                self.is_cut = True
                break
            found += _matching_lines(path, pattern, self._between)
        found.sort(key=lambda record: str(record.get("at", "")))
        return found[-most:]

    def _files(self, shares: Iterable[Share]) -> Iterator[Path]:
        """Yield the files to search, newest first. A file's time range ends where its process's next file starts."""
        followed_at: dict[tuple[str, str], datetime] = {}
        for path in files_of(self._folder, shares):
            began = began_at(path)
            if self._between is not None and began is not None:
                share, _, process = path.name.split(".")[:3]
                since, until = (each.replace(tzinfo=None) for each in self._between)
                ended = followed_at.get((share, process))
                followed_at[share, process] = began
                if began > until or (ended is not None and ended < since):
                    continue
            yield path


def _matching_lines(
    path: Path, pattern: re.Pattern[bytes], between: tuple[datetime, datetime] | None = None
) -> Iterator[Record]:
    try:
        with path.open("rb") as file:
            until = b"~"  # sorts after every timestamp
            if between is not None:
                _go_to(file, _written(between[0] - _DISORDER))
                until = _written(between[1] + _DISORDER)
            while piece := file.read(_PIECE_BYTES) + file.readline():
                if _time_of(piece) > until:
                    return
                lowered, position = piece.lower(), 0
                while match := pattern.search(lowered, position):
                    start = piece.rfind(b"\n", 0, match.start()) + 1
                    position = piece.find(b"\n", match.end()) + 1 or len(piece)
                    if (record := read_line(piece[start:position])) is not None:
                        yield record
    except FileNotFoundError:  # deleted by cleanup
        return


def _written(at: datetime) -> bytes:
    """Format a UTC time as in the history, without fractional seconds."""
    return f"{at:%Y-%m-%dT%H:%M:%S}".encode()


def _time_of(line: bytes) -> bytes:
    """Return the timestamp at the start of *line*; empty if the line is truncated."""
    match = _FIND_TIME(line, 0, 200)
    return match[1] if match else b""


_FIND_TIME = re.compile(rb'"at":"([\dT:-]{19})').search


def _go_to(file: BinaryIO, at: bytes) -> None:
    """Seek to a line shortly before the first one at *timestamp*."""
    low, high = 0, file.seek(0, SEEK_END)
    while high - low > _NEAR_BYTES:
        middle = (low + high) // 2
        file.seek(middle)
        file.readline()
        low, high = (middle, high) if b"" < _time_of(file.readline()) < at else (low, middle)
    file.seek(low)
    if low:
        file.readline()


def read_line(line: bytes) -> Record | None:
    """Parse a history line; return ``None`` if it is corrupt, for example after a full disk."""
    try:
        record = orjson.loads(line)
    except orjson.JSONDecodeError:
        return None
    return record if isinstance(record, dict) else None


class Follower:
    """Follows the history, like ``tail -f``."""

    def __init__(
        self, folder: Path, *, shares: Sequence[Share] = ("mail", "refused"), is_past_wanted: bool = False
    ) -> None:
        """Start at the end of each file, or slightly before it if *include_recent* is true."""
        self._folder = folder
        self._shares = shares
        back = _PAST_BYTES if is_past_wanted else 0
        self._read_to = {path: max(0, path.stat().st_size - back) for path in files_of(folder, shares)}

    def read(self) -> list[Record]:
        """Return the events added since the last call, in chronological order."""
        found: list[Record] = []
        there = files_of(self._folder, self._shares)
        for path in there:
            try:
                with path.open("rb") as file:
                    file.seek(self._read_to.get(path, 0))
                    text = file.read()
            except OSError:
                continue
            end = text.rfind(b"\n") + 1  # skip a partially written line
            self._read_to[path] = self._read_to.get(path, 0) + end
            found += filter(None, map(read_line, text[:end].splitlines()))
        self._read_to = {path: self._read_to[path] for path in there if path in self._read_to}
        return sorted(found, key=lambda record: str(record.get("at", "")))
