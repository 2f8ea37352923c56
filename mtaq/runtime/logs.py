"""Set up a process's application log and message history from the settings."""

from __future__ import annotations

import atexit
from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path

from mtaq.config import Settings
from mtaq.model.errors import ConfigError
from mtaq.model.extras import describe_missing_extra
from mtaq.storage import catalogue
from mtaq.storage.history.writer import HistoryWriter
from mtaq.storage.stores import open_stores
from mtaq.telemetry.events import EventLog, Record, open_sink
from mtaq.telemetry.libraries import capture_library_logs


def open_log(settings: Settings, *, clock: Callable[[], datetime]) -> EventLog:
    """Open the configured application log and route library logging to it.

    Raises:
        OSError: A log file cannot be opened.
    """
    sink = open_sink(settings.log.application_log, log_format=settings.log.log_format)
    events = EventLog(sink, node=settings.process.server_id, clock=clock, level=settings.log.log_level)
    capture_library_logs(events)
    return events


def history_directory(settings: Settings) -> Path:
    """Return the directory of the message history."""
    return Path(settings.process.data_directory) / catalogue.HISTORY


def start_history(
    events: EventLog, settings: Settings, process: str, *, clock: Callable[[], datetime]
) -> HistoryWriter:
    """Start writing this process's events to the message history. The caller must close the returned writer."""
    options = settings.log
    history_writer = HistoryWriter(history_directory(settings), process, open_stores(settings).history_limits, clock)
    if options.traces_endpoint is not None:
        history_writer.listeners.append(
            _create_trace_exporter(options.traces_endpoint, node=settings.process.server_id)
        )
    if options.history_size or history_writer.listeners:
        events.history = history_writer.pending
    history_writer.start()
    return history_writer


def _create_trace_exporter(endpoint: str, *, node: str) -> Callable[[Sequence[Record]], None]:
    try:
        from mtaq.telemetry.traces import TraceExporter
    except ImportError as error:
        raise ConfigError(f"traces-endpoint: {describe_missing_extra('traces')}") from error
    exporter = TraceExporter(endpoint, node=node)
    atexit.register(exporter.close)
    return exporter.export
