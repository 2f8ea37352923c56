"""The message history of a single host, which ``mtaq.storage.history.shared`` extends to several."""

from __future__ import annotations

from datetime import timedelta

from mtaq.config import Settings
from mtaq.storage.history.writer import FILES_PER_SHARE, HistoryLimits


def history_limits(settings: Settings, *, is_shared: bool) -> HistoryLimits:
    """Return the configured limits of the history."""
    options = settings.log
    return HistoryLimits(
        options.history_size,
        timedelta(seconds=options.history_age),
        timedelta(seconds=options.history_dialogues),
        subjects=options.history_subjects,
        # All hosts' open files count against the size limit, and deleting one of those would lose recent lines.
        files_per_share=FILES_PER_SHARE * (4 if is_shared else 1),
    )


class HistoryExchange:
    """Keeps the history directory complete. On a single host it always is, so there is nothing to do.

    Attributes:
        includes_other_hosts: Whether the directory has their events too, which arrive later than this host's.
    """

    includes_other_hosts = False

    def start(self) -> None:
        """Start exchanging history."""

    def close(self) -> None:
        """Send the remaining lines and stop. This may block."""

    @property
    def is_settled(self) -> bool:
        """Whether the directory has been in sync for long enough to contain the other hosts' earlier events."""
        return True

    @property
    def is_watcher(self) -> bool:
        """Whether this console is the one that records messages that leave a queue without a delivery event."""
        return True

    async def catch_up(self, timeout_s: float) -> bool:
        """Wait until the directory has what the other hosts have sent so far; return false on failure or timeout."""
        return True
