# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Write the on-disk message history used by ``mtaq trace``, ``mtaq tail`` and the console.

Each process appends to its own files in ``data-directory/history`` from a background thread, at least once a second and
independently of the application log. Events that cannot be written are dropped, so the history never delays mail. The
disk budget is split into shares, with separate ones for rejections (which untrusted clients can cause) and for the
short-lived transcripts of delivered messages.

Files are JSON lines named ``<share>.<start time>.<process>.jsonl``; ``mtaq.storage.history.files`` reads them. In a
cluster, ``mtaq.storage.history.shared`` adds copies of the other hosts' files.
"""

from __future__ import annotations

import os
import re
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import lru_cache
from io import BytesIO
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

from mtaq.model.amqp_headers import IMPORT_HEADER, SCRIPT_HEADER, TRACE_HEADER
from mtaq.model.last_call import LastCall
from mtaq.telemetry.events import Record, format_json_line
from mtaq.telemetry.shape import build_shape, field_names
from mtaq.telemetry.transcript import Chunk, pack_transcript, transcript_lines

Share = Literal["mail", "refused", "dialogues"]
SHARES: Final[Mapping[Share, float]] = {"mail": 0.7, "refused": 0.1, "dialogues": 0.2}
"""Each share's fraction of ``history-size``."""

#: Maximum buffered events. If the disk stalls, the oldest are dropped.
MAX_PENDING: Final = 10_000
WRITE_INTERVAL_S: Final = 1.0
#: Under load (``BUSY_EVENTS`` or more per batch), write more often, since formatting a batch holds up mail.
BUSY_INTERVAL_S: Final = 0.1
BUSY_EVENTS: Final = 50
MAX_SUBJECT_CHARS: Final = 300
#: Files are deleted whole, so each covers only a small part of its share's size and retention period.
FILES_PER_SHARE: Final = 16
CLEANUP_INTERVAL: Final = timedelta(minutes=5)
#: The fraction of free disk space that the history must leave for mail.
_RESERVED_DISK_FRACTION: Final = 3 / 4
#: Lack of space never shrinks the ``mail`` share below this fraction of the disk, so queued mail stays traceable.
_MIN_MAIL_DISK_FRACTION: Final = 1 / 10
FILE_MODE: Final = 0o640
#: Starting with a literal makes the search ten times as fast.
_MESSAGE_ID_HEADER: Final = re.compile(rb"\n(?i:message-id)[ \t]*:\s*(\S+)")


@dataclass(slots=True)
class EventDetail:
    """Event data that is stored in the history but not in the log.

    Attributes:
        headers: The AMQP headers.
        properties: The message JSON without content, before or after the consumer script.
        size_bytes: The content size.
        header_prefix: The start of the content; see ``shape.header_prefix``.
        fields: The header names, if known.
        transcript: The SMTP transcript.
        subject: The subject; hooks and scripts may have set it to any type.
        counts: A report's counts per domain.
        header_id: The ``Message-ID`` header, which may not be a string; by default it is read from ``header_prefix``.
        delivered_properties: The JSON of a delivered message, for ``HistoryWriter.seal``.
    """

    headers: Mapping[str, str | int | bool] = field(default_factory=dict)
    properties: Mapping[str, Any] | None = None
    size_bytes: int = 0
    header_prefix: bytes = b""
    fields: Sequence[str] | None = None
    transcript: Sequence[Chunk] = ()
    subject: Any = None
    counts: Sequence[Sequence[str | int]] = ()
    header_id: Any = None
    delivered_properties: Mapping[str, Any] | None = None


class HistoryLimits(NamedTuple):
    """Retention limits for the history.

    Attributes:
        size_bytes: The total size for all processes; 0 disables the history.
        age: The retention period for messages and rejections.
        transcript_age: The retention period for delivered messages' transcripts; zero disables them.
        subjects: Whether to record subjects.
        files_per_share: The number of files that each share of the disk budget is divided into.
    """

    size_bytes: int
    age: timedelta
    transcript_age: timedelta
    subjects: bool = True
    files_per_share: int = FILES_PER_SHARE


class HistoryWriter:
    """Writes one process's history files.

    Attributes:
        pending: Events to write; callers append to it.
        listeners: Called with each written batch, from the writer thread.
        seal: Returns the encrypted custom properties of a message, if any; also called from that thread.
    """

    def __init__(self, directory: Path, process: str, limits: HistoryLimits, clock: Callable[[], datetime]) -> None:
        """Create a writer. The *process* name must be unique on this host."""
        self.pending: deque[tuple[Share, Record, EventDetail | None]] = deque(maxlen=MAX_PENDING)
        self.listeners: list[Callable[[Sequence[Record]], None]] = []
        self.seal: Callable[[Mapping[str, Any]], str | None] = lambda properties: None
        self._directory = directory
        self._process_name = process
        self._limits = limits
        self._clock = clock
        self._current_paths: dict[Share, Path] = {}
        self._next_cleanup_at = datetime.min
        self._stopping = threading.Event()
        self._writer_thread = threading.Thread(target=self._run, name="history", daemon=True)

    def start(self) -> None:
        """Start the writer thread."""
        self._writer_thread.start()

    def close(self) -> None:
        """Flush pending events and stop the thread."""
        self._stopping.set()
        self._writer_thread.join(timeout=2 * WRITE_INTERVAL_S)  # a stalled disk must not block shutdown

    def _run(self) -> None:
        wait_s = WRITE_INTERVAL_S
        while not self._stopping.wait(wait_s):
            wait_s = BUSY_INTERVAL_S if len(self.pending) >= BUSY_EVENTS else WRITE_INTERVAL_S
            self.write()
        self.write()

    def write(self) -> None:
        """Write all pending events. Never raises."""
        lines = {share: BytesIO() for share in SHARES}  # not lists: orjson allocates kilobytes per result
        entries = []
        while self.pending:
            share, record, detail = self.pending.popleft()
            try:
                entry, transcript = build_entry(record, detail)
                if detail is not None and detail.subject and self._limits.subjects:
                    entry["subject"] = str(detail.subject)[:MAX_SUBJECT_CHARS]
                properties = None if detail is None else detail.delivered_properties
                if properties is not None and (sealed := self.seal(properties)) is not None:
                    entry["sealed"] = sealed
                lines[share].write(format_json_line(entry))
                if transcript and self._limits.transcript_age:
                    lines["dialogues"].write(format_json_line(transcript))
                if self.listeners:
                    entries.append(entry)
            except Exception:  # noqa: S112 - skip a malformed event; it is still in the application log
                continue
        now = self._clock().replace(tzinfo=None)
        try:
            for share, buffer in lines.items():
                if buffer.tell() and self._limits.size_bytes:
                    self._append(share, buffer.getvalue(), now)
            if now >= self._next_cleanup_at:
                self._next_cleanup_at = now + CLEANUP_INTERVAL
                prune_history(self._directory, self._limits, now)
        except OSError:
            pass  # for example a full disk; mail flow continues
        for listener in self.listeners if entries else ():
            listener(entries)

    def _append(self, share: Share, text: bytes, now: datetime) -> None:
        path = self._current_paths.get(share)
        if path is None or not path.exists():
            path = max(self._directory.glob(f"{share}.*.{self._process_name}.jsonl"), default=None)
        if path is None or self._is_full(path, share, now):
            self._directory.mkdir(mode=0o750, exist_ok=True)
            path = self._directory / f"{share}.{now:%Y%m%dT%H%M%S}.{self._process_name}.jsonl"
            self._next_cleanup_at = now
        self._current_paths[share] = path
        descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
        try:
            os.write(descriptor, text)
        finally:
            os.close(descriptor)

    def _is_full(self, path: Path, share: Share, now: datetime) -> bool:
        started_at = file_start_time(path)
        if started_at is None or now - started_at > retention(self._limits, share) / FILES_PER_SHARE:
            return True
        return path.stat().st_size > self._limits.size_bytes * SHARES[share] / self._limits.files_per_share


def retention(limits: HistoryLimits, share: Share) -> timedelta:
    """Return the retention period for one share of the history, such as rejections or transcripts."""
    return limits.transcript_age if share == "dialogues" else limits.age


def max_file_age(limits: HistoryLimits, share: Share) -> timedelta:
    """Return the age at which all lines in a history file have expired."""
    return retention(limits, share) * (1 + 1 / FILES_PER_SHARE)


def prune_history(directory: Path, limits: HistoryLimits, now: datetime) -> None:
    """Delete history files that exceed the age or size limit, oldest first.

    The files of all processes are included. *now* is naive UTC.
    """
    disk_stats = os.statvfs(directory)
    sizes = {path: path.stat().st_size for path in directory.glob("*.jsonl")}
    available_bytes = (disk_stats.f_bavail * disk_stats.f_frsize + sum(sizes.values())) * (1 - _RESERVED_DISK_FRACTION)
    size_bytes = min(limits.size_bytes, available_bytes) if disk_stats.f_blocks else limits.size_bytes
    for share, fraction in SHARES.items():
        remaining_bytes = size_bytes * fraction
        if share == "mail":
            min_bytes = disk_stats.f_blocks * disk_stats.f_frsize * _MIN_MAIL_DISK_FRACTION
            remaining_bytes = max(remaining_bytes, min(limits.size_bytes * fraction, min_bytes))
        for path in sorted((path for path in sizes if path.name.startswith(f"{share}.")), reverse=True):
            remaining_bytes -= sizes[path]
            started_at = file_start_time(path)
            is_expired = started_at is None or now - started_at > max_file_age(limits, share)
            if remaining_bytes < 0 or is_expired:
                path.unlink(missing_ok=True)


@lru_cache(maxsize=1024)
def file_start_time(path: Path) -> datetime | None:
    """Return a history file's start time as naive UTC, or ``None`` for other files."""
    try:
        return datetime.strptime(path.name.split(".")[1], "%Y%m%dT%H%M%S")
    except (IndexError, ValueError):
        return None


def clean_header_id(value: Any) -> str:
    """Return a ``Message-ID`` header without its angle brackets."""
    return str(value or "").strip(" \t<>")[:MAX_SUBJECT_CHARS]


def _read_headers(header_prefix: bytes) -> tuple[str | None, list[str] | None]:
    """Return the ``Message-ID`` header and the names of all headers."""
    match = _MESSAGE_ID_HEADER.search(b"\n" + header_prefix)
    return None if match is None else match[1].decode(errors="replace"), field_names(header_prefix)


_read_shared_headers: Final = LastCall(_read_headers)


def build_entry(record: Record, detail: EventDetail | None) -> tuple[Record, Record | None]:
    """Return an event's history entry and, for a delivered message, its separate transcript entry."""
    if detail is None:
        return record, None
    entry = dict(record)
    for header in (TRACE_HEADER, SCRIPT_HEADER, IMPORT_HEADER):
        if header.is_in(detail.headers):
            entry[header.name] = header.read(detail.headers)[:200]
    found_id, found_fields = _read_shared_headers.call(detail.header_prefix)
    if header_id := found_id if detail.header_id is None else detail.header_id:
        entry["header_id"] = clean_header_id(header_id)
    if detail.counts:
        entry["counts"] = [[*count_row] for count_row in detail.counts]
    if detail.properties is not None:
        fields = found_fields if detail.fields is None else [*detail.fields]
        entry["shape"] = build_shape(detail.properties, detail.size_bytes, fields)
    if not detail.transcript:
        return entry, None
    is_delivered = record.get("outcome") == "delivered"
    if not is_delivered:
        return entry | {"dialogue": transcript_lines(detail.transcript, include_connection_setup=True)}, None
    names = ("at", "message_id", "copy_id", "attempt")
    return entry, {name: record.get(name) for name in names} | {"pieces": pack_transcript(detail.transcript)}
