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
REPEAT_S = 600.0
_MOST_REMEMBERED = 100

#: Within this interval, a repeat is the same event seen by another connection.
_TOGETHER_S = 5.0

_LOGGERS = ("aiormq.connection", "aiormq.channel", "aio_pika.robust_connection")
#: Prefixes of library messages that are dropped.
_TOLD_OTHERWISE = (
    "error when creating transport: ",  # logged by the connection attempt
    "Closing channel ",  # logged by the caller whose RPC timed out
    "Consumer %r cancelled by the broker",  # logged by the consumer, with the queue name
    "Got frame for closed channel ",  # harmless
)
_LOST = "Cancelling cause reader exited abnormally"
_KNOWN = ("Unexpected connection close from remote ", "Connection attempt to ", "connection lost: ")
_CLOSED = 'Unexpected connection close from remote "%s", Connection.Close('
#: Clearer replacements for messages that name a connection; the other arguments are kept.
_PLAINLY = {
    "Server connection %r was stuck. ": "connection lost: no response from %s in %d seconds",
    "Connection %r was blocked by: ": "%s is blocking publishers: %s",
    "Connection %r was unblocked": "%s is accepting messages again",
}
_LOGIN, _DEFAULTS = re.compile(r"(?<=://)[^@/]*@"), re.compile(r"(/%2F|/)?(\?.*)?$")


class OutageFilter(logging.Filter):
    """Suppresses repeated and redundant library log records."""

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._monotonic = monotonic
        self._told_at: dict[str, float] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to log *record*, shortening its message where possible."""
        words = str(record.msg)
        if words.startswith(_TOLD_OTHERWISE):
            return False
        if words.startswith(_LOST) and record.exc_info is not None:
            if isinstance(record.exc_info[1], ConnectionClosed):  # the broker's reason was just logged
                return False
            record.msg, record.args, record.exc_info = "connection lost: %s", (record.exc_info[1],), None
            words = record.msg
        elif words.startswith(_CLOSED) and isinstance(record.args, tuple):
            record.msg, record.args = (
                "connection lost: %s closed it: %s",
                (short_url(record.args[0]), " ".join(str(record.args[2]).split())),
            )
            words = record.msg
        elif isinstance(record.args, tuple):
            for beginning, plainly in _PLAINLY.items():
                if words.startswith(beginning):
                    record.msg, record.args = plainly, (short_url(record.args[0]), *record.args[1:])
                    return self._is_news(record.getMessage(), _TOGETHER_S)
            if words.startswith("Connection attempt to ") and record.args:
                record.args = (short_url(record.args[0]), *record.args[1:])
        return not words.startswith(_KNOWN) or self._is_news(record.getMessage(), REPEAT_S)

    def _is_news(self, text: str, again_s: float) -> bool:
        now = self._monotonic()
        if now - self._told_at.get(text, -again_s) < again_s:
            return False
        if len(self._told_at) >= _MOST_REMEMBERED:
            self._told_at.clear()
        self._told_at[text] = now
        return True


def short_url(connection: object) -> str:
    """Return the connection's URL without credentials, parameters or the default vhost."""
    return _DEFAULTS.sub("", _LOGIN.sub("", str(connection)), count=1)


_FILTER = OutageFilter()


def quieten() -> None:
    """Install the filter on the libraries' loggers. Safe to call repeatedly."""
    for name in _LOGGERS:
        logging.getLogger(name).addFilter(_FILTER)
