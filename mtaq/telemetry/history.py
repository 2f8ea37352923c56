# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Write the on-disk message history used by ``mtaq trace``, ``mtaq tail`` and the console.

Each process appends to its own files in ``data-directory/history`` from a background thread, at least once a second and
independently of the application log. Mail never waits: unwritable events are dropped. The disk budget is split into
shares, with separate ones for rejections (which untrusted clients can cause) and for the short-lived transcripts of
delivered messages.

Files are JSON lines named ``<share>.<start time>.<process>.jsonl``; ``telemetry.history_files`` reads them.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import lru_cache
from io import BytesIO
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

from mtaq.telemetry.dialogue import Piece, lines_of, packed
from mtaq.telemetry.events import Record, json_line
from mtaq.telemetry.shape import field_names, shape_of

Share = Literal["mail", "refused", "dialogues"]
SHARES: Final[Mapping[Share, float]] = {"mail": 0.7, "refused": 0.1, "dialogues": 0.2}
"""Each share's fraction of ``history-size``."""

#: Maximum buffered events. If the disk stalls, the oldest are dropped.
MOST_WAITING: Final = 10_000
WRITE_EVERY_S: Final = 1.0
#: Under load (``BUSY_EVENTS`` or more per batch), write more often, since formatting a batch holds up mail.
BUSY_EVERY_S: Final = 0.1
BUSY_EVENTS: Final = 50
MOST_SUBJECT: Final = 300
#: Files are deleted whole, so each covers only a small part of its share's size and retention period.
FILES_OF_A_SHARE: Final = 16
CLEAN_EVERY: Final = timedelta(minutes=5)
#: The fraction of free disk space that the history must leave for mail.
_LEFT_TO_MAIL: Final = 3 / 4
_MODE: Final = 0o640


@dataclass(slots=True)
class Detail:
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
    """

    headers: Mapping[str, str | int | bool] = field(default_factory=dict)
    properties: Mapping[str, Any] | None = None
    size_bytes: int = 0
    top: bytes = b""
    fields: Sequence[str] | None = None
    dialogue: Sequence[Piece] = ()
    subject: Any = None
    counts: Sequence[Sequence[str | int]] = ()


class HistoryLimits(NamedTuple):
    """Retention limits for the history.

    Attributes:
        size_bytes: The total size for all processes; 0 disables the history.
        age: The retention period for messages and rejections.
        transcript_age: The retention period for delivered messages' transcripts; zero disables them.
        subjects: Whether to record subjects.
    """

    size_bytes: int
    age: timedelta
    dialogues_age: timedelta
    subjects: bool = True


class History:
    """Writes one process's history files.

    Attributes:
        pending: Events to write; callers append to it.
        listeners: Called with each written batch, from the writer thread.
    """

    def __init__(self, folder: Path, process: str, limits: HistoryLimits, clock: Callable[[], datetime]) -> None:
        """Create a writer. The *process* name must be unique on this host."""
        self.waiting: deque[tuple[Share, Record, Detail | None]] = deque(maxlen=MOST_WAITING)
        self.listeners: list[Callable[[Sequence[Record]], None]] = []
        self._folder = folder
        self._process = process
        self._limits = limits
        self._clock = clock
        self._current: dict[Share, Path] = {}
        self._clean_at = datetime.min
        self._ending = threading.Event()
        self._writer = threading.Thread(target=self._run, name="history", daemon=True)

    def start(self) -> None:
        """Start the writer thread."""
        self._writer.start()

    def close(self) -> None:
        """Flush pending events and stop the thread."""
        self._ending.set()
        self._writer.join(timeout=2 * WRITE_EVERY_S)  # a stalled disk must not block shutdown

    def _run(self) -> None:
        wait_s = WRITE_EVERY_S
        while not self._ending.wait(wait_s):
            wait_s = BUSY_EVERY_S if len(self.waiting) >= BUSY_EVENTS else WRITE_EVERY_S
            self.write()
        self.write()

    def write(self) -> None:
        """Write all pending events. Never raises."""
        lines = {share: BytesIO() for share in SHARES}  # not lists: orjson allocates kilobytes per result
        entries = []
        while self.waiting:
            share, record, detail = self.waiting.popleft()
            try:
                entry, said = entry_of(record, detail)
                if detail is not None and detail.subject and self._limits.subjects:
                    entry["subject"] = str(detail.subject)[:MOST_SUBJECT]
                lines[share].write(json_line(entry))
                if said and self._limits.dialogues_age:
                    lines["dialogues"].write(json_line(said))
                if self.listeners:
                    entries.append(entry)
            except Exception:  # noqa: S112 - skip a malformed event; it is still in the application log
                continue
        now = self._clock().replace(tzinfo=None)
        try:
            for share, some in lines.items():
                if some.tell() and self._limits.size_bytes:
                    self._append(share, some.getvalue(), now)
            if now >= self._clean_at:
                self._clean_at = now + CLEAN_EVERY
                self._clean(now)
        except OSError:
            pass  # for example a full disk; mail flow continues
        for listen in self.listeners if entries else ():
            listen(entries)

    def _append(self, share: Share, text: bytes, now: datetime) -> None:
        path = self._current.get(share)
        if path is None or not path.exists():
            path = max(self._folder.glob(f"{share}.*.{self._process}.jsonl"), default=None)
        if path is None or self._is_full(path, share, now):
            self._folder.mkdir(mode=0o750, exist_ok=True)
            path = self._folder / f"{share}.{now:%Y%m%dT%H%M%S}.{self._process}.jsonl"
            self._clean_at = now
        self._current[share] = path
        descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, _MODE)
        try:
            os.write(descriptor, text)
        finally:
            os.close(descriptor)

    def _is_full(self, path: Path, share: Share, now: datetime) -> bool:
        begun = began_at(path)
        if begun is None or now - begun > self._age(share) / FILES_OF_A_SHARE:
            return True
        return path.stat().st_size > self._limits.size_bytes * SHARES[share] / FILES_OF_A_SHARE

    def _age(self, share: Share) -> timedelta:
        return self._limits.dialogues_age if share == "dialogues" else self._limits.age

    def _clean(self, now: datetime) -> None:
        """Delete any process's files that exceed the age or size limit, oldest first."""
        disk = os.statvfs(self._folder)
        sizes = {path: path.stat().st_size for path in self._folder.glob("*.jsonl")}
        room = (disk.f_bavail * disk.f_frsize + sum(sizes.values())) * (1 - _LEFT_TO_MAIL)
        size_bytes = min(self._limits.size_bytes, room) if disk.f_blocks else self._limits.size_bytes
        for share, part in SHARES.items():
            left = size_bytes * part
            for path in sorted((path for path in sizes if path.name.startswith(f"{share}.")), reverse=True):
                left -= sizes[path]
                begun = began_at(path)
                is_old = begun is None or now - begun > self._age(share) * (1 + 1 / FILES_OF_A_SHARE)
                if left < 0 or is_old:
                    path.unlink(missing_ok=True)


@lru_cache(maxsize=64)
def began_at(path: Path) -> datetime | None:
    """Return a history file's start time as naive UTC, or ``None`` for other files."""
    try:
        return datetime.strptime(path.name.split(".")[1], "%Y%m%dT%H%M%S")
    except (IndexError, ValueError):
        return None


def entry_of(record: Record, detail: Detail | None) -> tuple[Record, Record | None]:
    """Return an event's history entry and, for a delivered message, its separate transcript entry."""
    if detail is None:
        return record, None
    entry = dict(record)
    for name in ("traceparent", "script"):
        if name in detail.headers:
            entry[name] = str(detail.headers[name])[:200]
    if detail.counts:
        entry["counts"] = [[*each] for each in detail.counts]
    if detail.properties is not None:
        fields = field_names(detail.top) if detail.fields is None else [*detail.fields]
        entry["shape"] = shape_of(detail.properties, detail.size_bytes, fields)
    if not detail.dialogue:
        return entry, None
    is_delivered = record.get("outcome") == "delivered"
    if not is_delivered:
        return entry | {"dialogue": lines_of(detail.dialogue, whole=True)}, None
    names = ("at", "message_id", "attempt")
    return entry, {name: record.get(name) for name in names} | {"pieces": packed(detail.dialogue)}
