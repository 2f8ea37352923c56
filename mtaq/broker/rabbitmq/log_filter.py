"""Deduplicate and simplify the AMQP client libraries' connection logs.

The libraries log every reconnect attempt twice, with tracebacks and object addresses. ``broker.lost`` already reports
the outage, so only the first line of each kind is kept. Unrecognized messages pass unchanged.
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Callable

from aiormq.exceptions import ConnectionClosed

#: Identical messages are suppressed for this long.
SUPPRESS_REPEATS_S = 600.0
_MAX_TRACKED_MESSAGES = 100

#: Within this interval, a repeat is the same event seen by another connection.
_SAME_EVENT_WINDOW_S = 5.0

_LOGGER_NAMES = ("aiormq.connection", "aiormq.channel", "aio_pika.robust_connection")
#: Prefixes of library messages that are dropped.
_DROPPED_PREFIXES = (
    "error when creating transport: ",  # logged by the connection attempt
    "Closing channel ",  # logged by the caller whose RPC timed out
    "Consumer %r cancelled by the broker",  # logged by the consumer, with the queue name
    "Got frame for closed channel ",  # harmless
)
_CONNECTION_LOST_PREFIX = "Cancelling cause reader exited abnormally"
_DEDUPLICATED_PREFIXES = ("Unexpected connection close from remote ", "Connection attempt to ", "connection lost: ")
_CONNECTION_CLOSED_PREFIX = 'Unexpected connection close from remote "%s", Connection.Close('
#: Clearer replacements for messages that name a connection; the other arguments are kept.
_MESSAGE_REPLACEMENTS = {
    "Server connection %r was stuck. ": "connection lost: no response from %s in %d seconds",
    "Connection %r was blocked by: ": "%s is blocking publishers: %s",
    "Connection %r was unblocked": "%s is accepting messages again",
}
_URL_CREDENTIALS, _DEFAULT_VHOST_AND_QUERY = re.compile(r"(?<=://)[^@/]*@"), re.compile(r"(/%2F|/)?(\?.*)?$")


class OutageFilter(logging.Filter):
    """Suppresses repeated and redundant library log records."""

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._monotonic = monotonic
        self._logged_at: dict[str, float] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to log *record*, shortening its message where possible."""
        template = str(record.msg)
        if template.startswith(_DROPPED_PREFIXES):
            return False
        if template.startswith(_CONNECTION_LOST_PREFIX) and record.exc_info is not None:
            if isinstance(record.exc_info[1], ConnectionClosed):  # the broker's reason was just logged
                return False
            record.msg, record.args, record.exc_info = "connection lost: %s", (record.exc_info[1],), None
            template = record.msg
        elif template.startswith(_CONNECTION_CLOSED_PREFIX) and isinstance(record.args, tuple):
            record.msg, record.args = (
                "connection lost: %s closed it: %s",
                (short_url(record.args[0]), " ".join(str(record.args[2]).split())),
            )
            template = record.msg
        elif isinstance(record.args, tuple):
            for prefix, replacement in _MESSAGE_REPLACEMENTS.items():
                if template.startswith(prefix):
                    record.msg, record.args = replacement, (short_url(record.args[0]), *record.args[1:])
                    return self._should_log(record.getMessage(), _SAME_EVENT_WINDOW_S)
            if template.startswith("Connection attempt to ") and record.args:
                record.args = (short_url(record.args[0]), *record.args[1:])
        return not template.startswith(_DEDUPLICATED_PREFIXES) or self._should_log(
            record.getMessage(), SUPPRESS_REPEATS_S
        )

    def _should_log(self, text: str, interval_s: float) -> bool:
        now = self._monotonic()
        if now - self._logged_at.get(text, -interval_s) < interval_s:
            return False
        if len(self._logged_at) >= _MAX_TRACKED_MESSAGES:
            self._logged_at.clear()
        self._logged_at[text] = now
        return True


def short_url(connection: object) -> str:
    """Return the connection's URL without credentials, parameters or the default vhost."""
    return _DEFAULT_VHOST_AND_QUERY.sub("", _URL_CREDENTIALS.sub("", str(connection)), count=1)


_OUTAGE_FILTER = OutageFilter()


def install_log_filter() -> None:
    """Install the filter on the libraries' loggers. Safe to call repeatedly."""
    for name in _LOGGER_NAMES:
        logging.getLogger(name).addFilter(_OUTAGE_FILTER)
