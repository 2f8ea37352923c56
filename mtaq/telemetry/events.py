# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The only place where log lines are made and written, each about one of the events in ``telemetry.vocabulary``.

A line is one JSON object for machines, or a readable form for terminals. What peers sent stands in these lines, so
neither form lets a value end the line or steer a terminal. A line is written with one system call, so lines of several
processes do not mix; one that cannot be written is dropped and counted. Nothing here ever raises into the caller: mail
does not stop because a log cannot be written. Credentials and content are never passed here.
"""

from __future__ import annotations

import os
import syslog
import time
import traceback
from collections import deque
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any, Final, Literal, Protocol, Unpack

import orjson

from mtaq.telemetry.tally import Tally
from mtaq.telemetry.vocabulary import BUG, DEBUG, ERROR, INFO, LEVEL_NAMES, LEVELS, WARNING, Event, Fields

Record = dict[str, Any]
"""One line before it is formatted."""

_LONGEST: Final = 8000


class Sink(Protocol):
    """Where lines go."""

    def write(self, level: int, record: Record) -> None:
        """Format and write one line; never raises."""


class EventLog:
    """The application log of one process.

    Attributes:
        node: The ``server-id``.
        tally: Counts every event, whatever its level; ``None`` while nobody wants numbers.
        history: Takes ``(share, record, detail)`` of events that are part of a message's story; ``None`` for none.
    """

    def __init__(self, sink: Sink, *, node: str, clock: Callable[[], datetime], level: str = "info") -> None:
        """Write to *sink* as *node* (the ``server-id``), with times from *clock* (timezone-aware)."""
        self.node = node
        self.tally: Tally | None = None
        self.history: deque[Any] | None = None
        self._sink = sink
        self._clock = clock
        self._lowest = LEVELS[level]

    def set_level(self, level: str) -> None:
        """Log from this level on: ``debug``, ``info``, ``warning`` or ``error``."""
        self._lowest = LEVELS[level]

    def write(self, event: Event, detail: Any = None, /, **fields: Unpack[Fields]) -> None:
        """Write a line about *event*, if its level is wanted. ``None`` is left out; *detail* is the history's."""
        if self.tally is not None:
            self.tally.add(event, fields)
        history = self.history if event.share else None
        if event.level < self._lowest and history is None:
            return
        record: Record = {
            "at": self._clock(),
            "event": event.name,
            "level": LEVEL_NAMES[event.level],
            "node": self.node,
        }
        for name, value in fields.items():
            if value is not None:
                record[name] = value
        if history is not None:
            history.append((event.share, record, detail))
        if event.level >= self._lowest:
            self._sink.write(event.level, record)

    def bug(self, exception: BaseException | None = None, **fields: Unpack[Fields]) -> None:
        """Something happened that should be impossible; *exception* adds its text and where it happened."""
        if exception is not None:
            fields = {**told_by(exception), **fields}
        self.write(BUG, **fields)


def told_by(exception: BaseException) -> Fields:
    """Return ``error`` and ``traceback`` of an exception, neither longer than 8000 characters."""
    lines = traceback.format_exception(exception)
    return {"error": lines[-1].strip()[:_LONGEST], "traceback": "".join(lines)[-_LONGEST:]}


# Lines.

Format = Callable[[Record], bytes]
"""Turns a record into one line, its end included. Any record gives a line."""

_OPTIONS: Final = orjson.OPT_APPEND_NEWLINE | orjson.OPT_UTC_Z
_HEAD: Final = ("at", "level", "event", "node")


def json_line(record: dict[str, Any]) -> bytes:
    """One JSON object; control characters are escaped (RFC 8259 §7). Times are RFC 3339, in UTC as the clock's are."""
    try:
        return orjson.dumps(record, str, _OPTIONS)
    except (TypeError, ValueError):
        return _unusual_json_line(record)


def _unusual_json_line(record: dict[Any, Any]) -> bytes:
    options = _OPTIONS | orjson.OPT_NON_STR_KEYS  # which takes three times as long
    try:
        return orjson.dumps(record, str, options)
    except (TypeError, ValueError):
        # Not UTF-8 after all, or an integer beyond 64 bits.
        return orjson.dumps({key: _harmless(value) for key, value in record.items()}, option=options)


def _harmless(value: object) -> str:
    return str(value).encode("utf-8", "backslashreplace").decode("utf-8")


def console_line(record: dict[str, Any]) -> bytes:
    """``time level event key=value …``; whatever is not printable is escaped, so a terminal only ever shows it."""
    at = record.get("at")
    time = f"{at:%H:%M:%S}" if isinstance(at, datetime) else str(at)
    values = " ".join(f"{key}={_visible(value)}" for key, value in record.items() if key not in _HEAD)
    line = f"{time} {record.get('level', ''):<7} {record.get('event', ''):<18} {values}"
    return line.rstrip().encode("utf-8", "backslashreplace") + b"\n"


def _visible(value: object) -> str:
    text = value.isoformat(sep=" ", timespec="seconds") if isinstance(value, datetime) else str(value)
    if text.isprintable() and '"' not in text and "\\" not in text:
        return f'"{text}"' if " " in text or not text else text
    return '"' + "".join(map(_escaped, text)) + '"'


def _escaped(character: str) -> str:
    if character in '"\\':
        return "\\" + character
    if character.isprintable():
        return character
    return character.encode("unicode_escape").decode("ascii")


# Where lines go: standard output and error, files, syslog.

_STANDARD: Final = {"stdout": 1, "stderr": 2}
_PRIORITIES: Final = {
    DEBUG: syslog.LOG_DEBUG,
    INFO: syslog.LOG_INFO,
    WARNING: syslog.LOG_WARNING,
    ERROR: syslog.LOG_ERR,
}
_LOOK_EVERY_S: Final = 1.0
_MODE: Final = 0o640


def open_sink(
    targets: Sequence[str],
    *,
    log_format: Literal["auto", "json", "console"] = "auto",
    monotonic: Callable[[], float] = time.monotonic,
) -> Sink:
    """
    Open the logs named.

    Args:
        targets: ``stdout``, ``stderr``, ``syslog`` or paths of files; none at all logs nothing.
        log_format: ``auto`` writes for reading on a terminal and JSON anywhere else.
        monotonic: Seconds from a clock that never steps; files are looked at once a second.

    Raises:
        OSError: A file cannot be opened.
    """
    sinks = [_open(target, log_format, monotonic) for target in targets]
    return sinks[0] if len(sinks) == 1 else Tee(sinks)


def _open(target: str, log_format: str, monotonic: Callable[[], float]) -> Sink:
    if target == "syslog":
        return SyslogSink(console_line if log_format == "console" else json_line)
    if target in _STANDARD:
        return DescriptorSink(_STANDARD[target], choose_format(log_format, _STANDARD[target]))
    return FileSink(target, console_line if log_format == "console" else json_line, monotonic)


def choose_format(log_format: str, descriptor: int) -> Format:
    """Return the form for a descriptor: ``auto`` looks whether it is a terminal."""
    readable = log_format == "console" or (log_format == "auto" and os.isatty(descriptor))
    return console_line if readable else json_line


class Tee:
    """Writes each line to several sinks."""

    def __init__(self, sinks: Sequence[Sink]) -> None:
        self._sinks = tuple(sinks)

    def write(self, level: int, record: Record) -> None:
        """Hand the record to every sink."""
        for sink in self._sinks:
            sink.write(level, record)


class DescriptorSink:
    """Writes to an open file descriptor.

    Attributes:
        dropped: Lines that could not be written, or only in part.
    """

    def __init__(self, descriptor: int, line: Format) -> None:
        self._descriptor = descriptor
        self._line = line
        self._torn = b""
        self.dropped = 0

    def write(self, level: int, record: Record) -> None:
        """Write one line, or count it as dropped."""
        written = 0
        try:
            line = self._torn + self._line(record)
            while written < len(line):
                written += os.write(self._descriptor, line[written:] if written else line)
            self._torn = b""
        except Exception:  # a log must not stop the mail, whatever is wrong with it
            self._torn = b"\n" if written else self._torn
            self.dropped += 1


class FileSink(DescriptorSink):
    """Appends to a file, and opens it anew when it was moved away or removed, as logrotate does."""

    def __init__(self, path: str, line: Format, monotonic: Callable[[], float]) -> None:
        super().__init__(_open_for_append(path), line)
        self._path = path
        self._monotonic = monotonic
        self._look_at = monotonic() + _LOOK_EVERY_S

    def write(self, level: int, record: Record) -> None:
        """Write one line, or count it as dropped."""
        now = self._monotonic()
        if now >= self._look_at:
            self._look_at = now + _LOOK_EVERY_S
            self._follow_rotation()
        super().write(level, record)

    def _follow_rotation(self) -> None:
        try:
            if os.path.samestat(os.stat(self._path), os.fstat(self._descriptor)):
                return
        except FileNotFoundError:
            pass
        except OSError:
            return
        try:
            descriptor = _open_for_append(self._path)
        except OSError:
            return  # the moved file still takes lines; the next look tries again
        os.close(self._descriptor)
        self._descriptor = descriptor


def _open_for_append(path: str) -> int:
    return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, _MODE)


class SyslogSink:
    """Writes to the system's log, facility ``mail``.

    Attributes:
        dropped: Lines that could not be written.
    """

    def __init__(self, line: Format) -> None:
        self._line = line
        self.dropped = 0
        syslog.openlog("mtaq", syslog.LOG_PID, syslog.LOG_MAIL)

    def write(self, level: int, record: Record) -> None:
        """Write one line, or count it as dropped."""
        try:
            syslog.syslog(_PRIORITIES[level], self._line(record).decode().rstrip("\n"))
        except Exception:  # a log must not stop the mail, whatever is wrong with it
            self.dropped += 1
