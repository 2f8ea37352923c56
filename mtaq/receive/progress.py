# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Inbound SMTP timeouts (RFC 5321 §4.5.3.2.7).

A complete command must arrive within ``smtp-timeout``; content gets extra time in proportion to its size. Idle time and
total session time are limited too.
"""

from __future__ import annotations

from typing import Final

from mtaq.config import ReceiveOptions

#: Minimum transfer rate for content once ``smtp-timeout`` has elapsed.
MIN_BYTES_PER_S: Final = 500

#: Time allowed for a closing connection to flush its output.
CLOSE_TIMEOUT_S: Final = 10.0


class ConnectionTimers:
    """A client's activity, in event loop time.

    Attributes:
        opened_at: When the client connected.
        last_activity_at: The last activity in either direction.
        replied_at: When we last sent a reply.
        content_bytes: Content received since that reply.
    """

    __slots__ = ("content_bytes", "last_activity_at", "opened_at", "replied_at")

    def __init__(self, now: float) -> None:
        self.opened_at = self.last_activity_at = self.replied_at = now
        self.content_bytes = 0

    def timeout_reason(self, now: float, options: ReceiveOptions) -> str:
        """Return which timeout has expired, or an empty string."""
        if now - self.last_activity_at > options.smtp_timeout:
            return "idle timeout"
        if now - self.replied_at > options.smtp_timeout + self.content_bytes / MIN_BYTES_PER_S:
            return "client is sending too slowly"
        return "session timeout" if now - self.opened_at > options.smtp_session_timeout else ""

    def is_close_overdue(self, now: float) -> bool:
        """Return whether a closing connection has run out of time."""
        return now - self.replied_at > CLOSE_TIMEOUT_S
