"""Convert third-party ``logging`` records to ``library`` events, so that the log has a single format.

Only warnings and errors are captured. Passwords in URLs are masked.
"""

from __future__ import annotations

import logging
import re

from mtaq.telemetry.events import EventLog, told_by
from mtaq.telemetry.vocabulary import LIBRARY, Fields

_CREDENTIALS = re.compile(r"(://[^:/@\s]*):[^@/\s]*@")


class LibraryHandler(logging.Handler):
    """Forwards ``logging`` records to the event log."""

    def __init__(self, events: EventLog) -> None:
        super().__init__(logging.WARNING)
        self._events = events

    def emit(self, record: logging.LogRecord) -> None:
        """Turn one record into one event."""
        try:
            fields: Fields = {"logger": record.name, "reason": _masked(record.getMessage())}
            if record.exc_info and record.exc_info[1] is not None:
                told = told_by(record.exc_info[1])
                fields["error"] = _masked(told["error"] or "")
                fields["traceback"] = _masked(told["traceback"] or "")
        except Exception:  # bad format arguments; log the raw message
            fields = {"logger": record.name, "reason": _masked(str(record.msg))}
        self._events.write(LIBRARY, **fields)


def _masked(text: str) -> str:
    return _CREDENTIALS.sub(r"\1:***@", text)


def adopt_libraries(events: EventLog) -> None:
    """Redirect library logging from standard error to *events*."""
    logging.basicConfig(handlers=[LibraryHandler(events)], level=logging.WARNING, force=True)
