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

from mtaq.telemetry.message_trace import get_transaction_id

#: Search limits. The total counts uncompressed bytes across all files.
MAX_BYTES = 4 * 1024**3
MAX_LINE_BYTES = 1024 * 1024
MAX_MATCHES = 1000
MAX_ROTATED_FILES = 60


class Line(NamedTuple):
    """A matching log record and the file that it came from."""

    file: str
    record: dict[str, Any]


class LogSearchResult(NamedTuple):
    """The result of a log search.

    Attributes:
        lines: The matches in chronological order.
        problems: A message for each file that could not be read completely.
    """

    lines: list[Line]
    problems: list[str]


def list_rotated_files(path: Path) -> list[Path]:
    """Return *path* and its rotated copies, newest first."""
    pattern = f"{path.name}.*"
    rotated_files = [file for file in path.parent.glob(pattern) if file.is_file()] if path.parent.is_dir() else []
    rotated_files.sort(key=lambda file: file.stat().st_mtime, reverse=True)
    return [file for file in (path, *rotated_files[:MAX_ROTATED_FILES]) if file.is_file()]


def search(
    paths: Sequence[Path], search_strings: Sequence[str], predicate: Callable[[dict[str, Any]], bool] | None = None
) -> LogSearchResult:
    """Find the log lines that contain any of the search strings (ignoring case) and satisfy the predicate.

    Without a predicate, the strings are message or transaction IDs, and a line must belong to one of them.
    """
    needles = [get_transaction_id(text).lower().encode() for text in search_strings]
    lines: list[Line] = []
    problems: list[str] = []
    remaining_bytes = MAX_BYTES
    for path in paths:
        try:
            for raw_line in _read_lines(path):
                remaining_bytes -= len(raw_line)
                lowercase_line = raw_line.lower()
                if any(needle in lowercase_line for needle in needles) or not raw_line.isascii():
                    record = _parse_record(raw_line)
                    if record is not None and (predicate(record) if predicate else belongs_to(record, search_strings)):
                        lines.append(Line(str(path), record))
                if remaining_bytes < 0 or len(lines) >= MAX_MATCHES:
                    break
        except (OSError, EOFError, zlib.error) as error:
            problems.append(f"{path}: {error}")
        if remaining_bytes < 0 or len(lines) >= MAX_MATCHES:
            problems.append(f"{path}: not read to the end; older lines were not searched")
            break
    lines.sort(key=lambda line: str(line.record.get("at", "")))
    return LogSearchResult(lines, problems)


def belongs_to(record: dict[str, Any], ids: Sequence[str]) -> bool:
    """Return whether a log record is about one of the given messages. Inbound events have only a transaction ID."""
    message_id = record.get("message_id") or record.get("copy_id")
    if not isinstance(message_id, str) or not message_id:
        return False
    return any(
        message_id == id or message_id.startswith(f"{id}.") or get_transaction_id(id) == message_id for id in ids
    )


def _parse_record(raw_line: bytes) -> dict[str, Any] | None:
    try:
        record = json.loads(raw_line)
    except ValueError:
        return None
    return record if isinstance(record, dict) else None


def _read_lines(path: Path) -> Iterator[bytes]:
    with gzip.open(path, "rb") if path.suffix == ".gz" else path.open("rb") as file:
        while raw_line := file.readline(MAX_LINE_BYTES):
            yield raw_line
