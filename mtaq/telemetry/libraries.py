"""Convert third-party ``logging`` records to ``library`` events, so that the log has a single format.

Only warnings and errors are captured. Passwords in URLs are masked.
"""

from __future__ import annotations

import logging
import re

from mtaq.telemetry.event_types import LIBRARY, Fields
from mtaq.telemetry.events import EventLog, exception_fields

#: Records of this logger become ``bug`` events. It is for mtaq's own code that has no event log.
BUG_LOGGER = "mtaq.bug"

_URL_CREDENTIALS_PATTERN = re.compile(r"(://[^:/@\s]*):[^@/\s]*@")


class LibraryHandler(logging.Handler):
    """Forwards ``logging`` records to the event log."""

    def __init__(self, events: EventLog) -> None:
        super().__init__(logging.WARNING)
        self._events = events

    def emit(self, record: logging.LogRecord) -> None:
        """Write a ``logging`` record to the event log as a ``library`` event."""
        try:
            fields: Fields = {"logger": record.name, "reason": _mask_passwords(record.getMessage())}
            if record.exc_info and record.exc_info[1] is not None:
                details = exception_fields(record.exc_info[1])
                fields["error"] = _mask_passwords(details["error"] or "")
                fields["traceback"] = _mask_passwords(details["traceback"] or "")
        except Exception:  # bad format arguments; log the raw message
            fields = {"logger": record.name, "reason": _mask_passwords(str(record.msg))}
        if record.name == BUG_LOGGER:
            self._events.bug(error=fields.get("error"), traceback=fields.get("traceback"))
        else:
            self._events.write(LIBRARY, **fields)


def _mask_passwords(text: str) -> str:
    return _URL_CREDENTIALS_PATTERN.sub(r"\1:***@", text)


def capture_library_logs(events: EventLog) -> None:
    """Redirect library logging from standard error to the event log."""
    logging.basicConfig(handlers=[LibraryHandler(events)], level=logging.WARNING, force=True)
