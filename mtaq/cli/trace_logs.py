"""Search log files and their rotated copies (``.1``, ``.2.gz`` and so on) for a message.

Files are streamed, newest first, until a limit is reached. Only JSON lines can match. Unreadable files are reported and
skipped.
"""

from __future__ import annotations

import gzip
import json
import zlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

#: Search limits. The total counts uncompressed bytes across all files.
MOST_BYTES = 4 * 1024**3
MOST_LINE_BYTES = 1024 * 1024
MOST_FOUND = 1000
MOST_ROTATED = 60


class Line(NamedTuple):
    """A matching log record and the file that it came from."""

    file: str
    record: dict[str, Any]


class Searched(NamedTuple):
    """The result of a log search.

    Attributes:
        lines: The matches in chronological order.
        problems: A message for each file that could not be read completely.
    """

    lines: list[Line]
    problems: list[str]


def rotated(path: Path) -> list[Path]:
    """Return *path* and its rotated copies, newest first."""
    names = f"{path.name}.*"
    found = [each for each in path.parent.glob(names) if each.is_file()] if path.parent.is_dir() else []
    found.sort(key=lambda each: each.stat().st_mtime, reverse=True)
    return [each for each in (path, *found[:MOST_ROTATED]) if each.is_file()]


def search(
    paths: Sequence[Path], texts: Sequence[str], is_wanted: Callable[[dict[str, Any]], bool] | None = None
) -> Searched:
    """Find the lines that contain one of *texts*, ignoring case, and satisfy *predicate*.

    Without a predicate, *texts* are message or transaction IDs, and a line must belong to one of them.
    """
    needles = [_transaction(text).lower().encode() for text in texts]
    lines: list[Line] = []
    problems: list[str] = []
    left = MOST_BYTES
    for path in paths:
        try:
            for raw in _lines(path):
                left -= len(raw)
                lowered = raw.lower()
                if any(needle in lowered for needle in needles):
                    record = _record(raw)
                    if record is not None and (is_wanted(record) if is_wanted else is_about(record, texts)):
                        lines.append(Line(str(path), record))
                if left < 0 or len(lines) >= MOST_FOUND:
                    break
        except (OSError, EOFError, zlib.error) as error:
            problems.append(f"{path}: {error}")
        if left < 0 or len(lines) >= MOST_FOUND:
            problems.append(f"{path}: not read to the end; older lines were not searched")
            break
    lines.sort(key=lambda line: str(line.record.get("at", "")))
    return Searched(lines, problems)


def is_about(record: dict[str, Any], ids: Sequence[str]) -> bool:
    """Return whether *record* belongs to one of *ids*. Inbound events carry only the transaction ID."""
    named = record.get("message_id")
    if not isinstance(named, str) or not named:
        return False
    return any(named == id or named.startswith(f"{id}.") or _transaction(id) == named for id in ids)


def _transaction(id: str) -> str:
    """Return *id* without its recipient number suffix, if it has one."""
    before, _, number = id.rpartition(".")
    return before if before and number.isdecimal() else id


def _record(raw: bytes) -> dict[str, Any] | None:
    try:
        record = json.loads(raw)
    except ValueError:
        return None
    return record if isinstance(record, dict) else None


def _lines(path: Path) -> Iterator[bytes]:
    with gzip.open(path, "rb") if path.suffix == ".gz" else path.open("rb") as file:
        while raw := file.readline(MOST_LINE_BYTES):
            yield raw
