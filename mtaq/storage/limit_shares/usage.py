"""The usage of the delivery limits, for display."""

from __future__ import annotations


class LimitUsage:
    """How much of each limit is in use, by the limit's counter. ``None`` means unknown, which here everything is."""

    def count_connections(self, counter: bytes) -> int | None:
        """Return the number of open connections."""
        return None

    def count_today(self, counter: bytes) -> int | None:
        """Return the number of messages that count against today's warm-up cap."""
        return None

    def count_last_minute(self, name: str, counter: bytes, amount: float) -> int | None:
        """Return the usage of a rate limit, such as ``messages_per_minute``, that allows *amount* a minute."""
        return None

    def saturation(self, name: str, counter: bytes, amount: float) -> float:
        """Return a score that is higher the closer a rate limit is to being reached, and 0 if it is idle."""
        return 0.0
