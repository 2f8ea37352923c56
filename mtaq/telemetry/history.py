# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The history of messages on disk: what ``mtaq trace``, ``mtaq tail`` and the console tell stories from.

Every process appends to files of its own in ``data-directory/history``, at least once a second and from a thread,
whatever the application log is. Mail never waits for it: what cannot be written is dropped. Refusals, which strangers
cause, have a share of their own, and so have the dialogues of delivered messages, which are kept for some hours only.

Files are JSON lines, ``<share>.<time of the first line>.<process>.jsonl``; ``telemetry.history_files`` reads them.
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
"""Parts of ``history-size``."""

#: Most events that wait to be written; a disk that stands still costs the oldest of them, and no more memory than this.
MOST_WAITING: Final = 10_000
WRITE_EVERY_S: Final = 1.0
#: The same under load, which is so many events at a time: mail waits while they become lines.
BUSY_EVERY_S: Final = 0.1
BUSY_EVENTS: Final = 50
MOST_SUBJECT: Final = 300
#: Files are removed whole, so each is a small part of its share, and of the time that it is kept for.
FILES_OF_A_SHARE: Final = 16
CLEAN_EVERY: Final = timedelta(minutes=5)
#: The history leaves this part of the free disk to the mail, at least.
_LEFT_TO_MAIL: Final = 3 / 4
_MODE: Final = 0o640


@dataclass(slots=True)
class Detail:
    """What the history has beyond the line of the log.

    Attributes:
        headers: AMQP headers.
        properties: The message as JSON without its content, where a script takes it or has returned it.
        size_bytes: Size of that content.
        top: Its beginning, see ``shape.top_of``.
        fields: Names of its header fields, where they are known.
        dialogue: What was said on the connection.
        subject: That of the message; hooks and scripts may have put anything in its place.
        counts: Numbers by domain, of a report.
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
    """How much is kept.

    Attributes:
        size_bytes: Of all processes together; 0 keeps nothing.
        age: Of messages and refusals.
        dialogues_age: Of the dialogues of delivered messages; zero keeps none.
        subjects: Whether those of messages are kept.
    """

    size_bytes: int
    age: timedelta
    dialogues_age: timedelta
    subjects: bool = True


class History:
    """What one process adds to the history.

    Attributes:
        waiting: Append here; the rest is done by itself.
        listeners: Called with all that was written at a time, from the thread.
    """

    def __init__(self, folder: Path, process: str, limits: HistoryLimits, clock: Callable[[], datetime]) -> None:
        """Prepare to write as *process*, a name that no other process of the host has."""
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
        """Begin to write."""
        self._writer.start()

    def close(self) -> None:
        """Write what is left."""
        self._ending.set()
        self._writer.join(timeout=2 * WRITE_EVERY_S)  # a disk that stands still must not keep the process

    def _run(self) -> None:
        wait_s = WRITE_EVERY_S
        while not self._ending.wait(wait_s):
            wait_s = BUSY_EVERY_S if len(self.waiting) >= BUSY_EVENTS else WRITE_EVERY_S
            self.write()
        self.write()

    def write(self) -> None:
        """Write what waits; never raises."""
        lines = {share: BytesIO() for share in SHARES}  # no lists: a line of orjson holds kilobytes, however short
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
            except Exception:  # noqa: S112 - a message of a form that nobody thought of: its line is in the log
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
            pass  # a full disk, say; mail goes on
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
        """Remove the oldest files, of whichever process: those too old, and those that there is no room for."""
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
    """Return when a file of the history was begun, in UTC without saying so; ``None`` for a file that is not one."""
    try:
        return datetime.strptime(path.name.split(".")[1], "%Y%m%dT%H%M%S")
    except (IndexError, ValueError):
        return None


def entry_of(record: Record, detail: Detail | None) -> tuple[Record, Record | None]:
    """Return the line of an event, and that with the dialogue of a delivered message."""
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
