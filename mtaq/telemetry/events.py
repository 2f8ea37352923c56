# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Format and write the application log. The events are defined in ``telemetry.event_types``.

Lines are JSON or human-readable. Both formats escape untrusted values, to prevent log and terminal injection. Each line
is written with one system call, so that processes do not interleave. Logging never raises: an unwritable line is
dropped and counted. Never pass credentials or message content.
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

from mtaq.telemetry.event_types import BUG, DEBUG, ERROR, INFO, LEVEL_NAMES, LEVELS, WARNING, Event, Fields
from mtaq.telemetry.incidents import INCIDENT_EVENTS, IncidentLog
from mtaq.telemetry.tally import Tally

Record = dict[str, Any]
"""An unformatted log record."""

_MAX_ERROR_CHARS: Final = 8000


class Sink(Protocol):
    """A log destination."""

    def write(self, level: int, record: Record) -> None:
        """Format and write one line; never raises."""


class EventLog:
    """The application log of one process.

    Attributes:
        node: The ``server-id``.
        incidents: The logged outages that have not ended.
        tally: Counts events of all levels; ``None`` unless a console is connected.
        history: Receives ``(share, record, detail)`` for message events; ``None`` if the history is disabled.
    """

    def __init__(self, sink: Sink, *, node: str, clock: Callable[[], datetime], level: str = "info") -> None:
        """Create the event log. *node* is the ``server-id``, and *clock* must return timezone-aware times."""
        self.node = node
        self.incidents = IncidentLog()
        self.tally: Tally | None = None
        self.history: deque[Any] | None = None
        self._sink = sink
        self._clock = clock
        self._min_level = LEVELS[level]

    def set_level(self, level: str) -> None:
        """Set the minimum level: ``debug``, ``info``, ``warning`` or ``error``."""
        self._min_level = LEVELS[level]

    def write(self, event: Event, detail: Any = None, /, **fields: Unpack[Fields]) -> None:
        """Log *event* if its level is enabled, omitting ``None`` fields. *detail* goes only to the history."""
        if self.tally is not None:
            self.tally.add(event, fields)
        if event.name in INCIDENT_EVENTS:
            self.incidents.add(event.name, fields)
        history = self.history if event.share else None
        if event.level < self._min_level and history is None:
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
        if event.level >= self._min_level:
            self._sink.write(event.level, record)

    def bug(self, exception: BaseException | None = None, **fields: Unpack[Fields]) -> None:
        """Log an internal error, with the message and traceback of *exception* if given."""
        if exception is not None:
            fields = {**exception_fields(exception), **fields}
        self.write(BUG, **fields)


def exception_fields(exception: BaseException) -> Fields:
    """Return the ``error`` and ``traceback`` log fields for an exception, each up to 8000 characters."""
    lines = traceback.format_exception(exception)
    return {"error": lines[-1].strip()[:_MAX_ERROR_CHARS], "traceback": "".join(lines)[-_MAX_ERROR_CHARS:]}


# Formatters

Formatter = Callable[[Record], bytes]
"""Formats any record as one line, including the newline."""

_JSON_OPTIONS: Final = orjson.OPT_APPEND_NEWLINE | orjson.OPT_UTC_Z
_HEADER_FIELDS: Final = ("at", "level", "event", "node")


def format_json_line(record: dict[str, Any]) -> bytes:
    """Format *record* as a JSON line, with escaped control characters (RFC 8259 §7) and RFC 3339 times."""
    try:
        return orjson.dumps(record, str, _JSON_OPTIONS)
    except (TypeError, ValueError):
        return _format_json_fallback(record)


def _format_json_fallback(record: dict[Any, Any]) -> bytes:
    options = _JSON_OPTIONS | orjson.OPT_NON_STR_KEYS  # three times slower
    try:
        return orjson.dumps(record, str, options)
    except (TypeError, ValueError):
        # Invalid UTF-8, or an integer over 64 bits.
        return orjson.dumps({key: _to_valid_utf8(value) for key, value in record.items()}, option=options)


def _to_valid_utf8(value: object) -> str:
    return str(value).encode("utf-8", "backslashreplace").decode("utf-8")


def format_console_line(record: dict[str, Any]) -> bytes:
    """Format *record* as ``time level event key=value …``, escaping unprintable characters."""
    at = record.get("at")
    time_text = f"{at:%H:%M:%S}" if isinstance(at, datetime) else str(at)
    values = " ".join(f"{key}={_quote_value(value)}" for key, value in record.items() if key not in _HEADER_FIELDS)
    line = f"{time_text} {record.get('level', ''):<7} {record.get('event', ''):<18} {values}"
    return line.rstrip().encode("utf-8", "backslashreplace") + b"\n"


def _quote_value(value: object) -> str:
    text = value.isoformat(sep=" ", timespec="seconds") if isinstance(value, datetime) else str(value)
    if text.isprintable() and '"' not in text and "\\" not in text:
        return f'"{text}"' if " " in text or not text else text
    return '"' + "".join(map(_escape_character, text)) + '"'


def _escape_character(character: str) -> str:
    if character in '"\\':
        return "\\" + character
    if character.isprintable():
        return character
    return character.encode("unicode_escape").decode("ascii")


# Sinks: standard streams, files and syslog

_STANDARD_STREAMS: Final = {"stdout": 1, "stderr": 2}
_SYSLOG_PRIORITIES: Final = {
    DEBUG: syslog.LOG_DEBUG,
    INFO: syslog.LOG_INFO,
    WARNING: syslog.LOG_WARNING,
    ERROR: syslog.LOG_ERR,
}
_ROTATION_CHECK_INTERVAL_S: Final = 1.0
_LOG_FILE_MODE: Final = 0o640


def open_sink(targets: Sequence[str], *, log_format: Literal["auto", "json", "console"] = "auto") -> Sink:
    """Open the log destinations.

    Args:
        targets: ``stdout``, ``stderr``, ``syslog`` or file paths; empty disables logging.
        log_format: ``auto`` is human-readable on a terminal and JSON elsewhere.

    Raises:
        OSError: A file cannot be opened.
    """
    sinks = [_open_target(target, log_format) for target in targets]
    return sinks[0] if len(sinks) == 1 else Tee(sinks)


def _open_target(target: str, log_format: str) -> Sink:
    if target == "syslog":
        return SyslogSink(format_console_line if log_format == "console" else format_json_line)
    if target in _STANDARD_STREAMS:
        return DescriptorSink(_STANDARD_STREAMS[target], choose_format(log_format, _STANDARD_STREAMS[target]))
    return FileSink(target, format_console_line if log_format == "console" else format_json_line, time.monotonic)


def choose_format(log_format: str, descriptor: int) -> Formatter:
    """Return the log formatter for a file descriptor. ``auto`` is human-readable on a terminal, else JSON."""
    is_human_readable = log_format == "console" or (log_format == "auto" and os.isatty(descriptor))
    return format_console_line if is_human_readable else format_json_line


class Tee:
    """Writes each line to several sinks."""

    def __init__(self, sinks: Sequence[Sink]) -> None:
        self._sinks = tuple(sinks)

    def write(self, level: int, record: Record) -> None:
        """Write the record to every log destination."""
        for sink in self._sinks:
            sink.write(level, record)


class DescriptorSink:
    """Writes to an open file descriptor, unbuffered so that a crash loses no lines. This costs 1 to 2% of CPU time.

    Attributes:
        dropped: Lines that could not be written, or only in part.
    """

    def __init__(self, descriptor: int, formatter: Formatter) -> None:
        self._descriptor = descriptor
        self._formatter = formatter
        self._pending_newline = b""
        self.dropped = 0

    def write(self, level: int, record: Record) -> None:
        """Write one line, or count it as dropped."""
        written_bytes = 0
        try:
            line = self._pending_newline + self._formatter(record)
            while written_bytes < len(line):
                written_bytes += os.write(self._descriptor, line[written_bytes:] if written_bytes else line)
            self._pending_newline = b""
        except Exception:  # logging failures must not stop mail
            self._pending_newline = b"\n" if written_bytes else self._pending_newline
            self.dropped += 1


class FileSink(DescriptorSink):
    """Appends to a file, reopening it after it is rotated or deleted."""

    def __init__(self, path: str, formatter: Formatter, monotonic: Callable[[], float]) -> None:
        super().__init__(_open_for_append(path), formatter)
        self._path = path
        self._monotonic = monotonic
        self._next_check_at = monotonic() + _ROTATION_CHECK_INTERVAL_S

    def write(self, level: int, record: Record) -> None:
        """Write one line, or count it as dropped."""
        now = self._monotonic()
        if now >= self._next_check_at:
            self._next_check_at = now + _ROTATION_CHECK_INTERVAL_S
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
            return  # keep writing to the old file, and retry at the next check
        os.close(self._descriptor)
        self._descriptor = descriptor


def _open_for_append(path: str) -> int:
    return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, _LOG_FILE_MODE)


class SyslogSink:
    """Writes to syslog with the ``mail`` facility.

    Attributes:
        dropped: Lines that could not be written.
    """

    def __init__(self, formatter: Formatter) -> None:
        self._formatter = formatter
        self.dropped = 0
        syslog.openlog("mtaq", syslog.LOG_PID, syslog.LOG_MAIL)

    def write(self, level: int, record: Record) -> None:
        """Write one line, or count it as dropped."""
        try:
            syslog.syslog(_SYSLOG_PRIORITIES[level], self._formatter(record).decode().rstrip("\n"))
        except Exception:  # logging failures must not stop mail
            self.dropped += 1
