"""Disk space admission control for the embedded queue.

New mail may not use the reserve (``mtaq.storage.sqlite.disk_space``). A process holding unacknowledged messages may use
most of it, because its retries and results replace those messages. Acks may use all of it.
"""

from __future__ import annotations

import sqlite3
from pathlib import Path

from mtaq.model.errors import QueueFull
from mtaq.storage.sqlite.disk_space import DiskSpace

#: The reserve divided by this number is kept for acks alone.
_ACK_RESERVE_DIVISOR = 4
#: Approximate row and property overhead per message.
_ROW_OVERHEAD_BYTES = 1024
#: With this much space beyond the reserve, exact page accounting is skipped.
_EXACT_ACCOUNTING_BELOW_BYTES = 256 << 20


class DiskBudget:
    """The disk space available for messages in one transaction."""

    def __init__(self, connection: sqlite3.Connection, file: Path, disk: DiskSpace, *, is_consuming: bool) -> None:
        """Measure the available space.

        Args:
            connection: A connection with an open transaction.
            file: The database file.
            disk: Free space on its file system.
            is_consuming: Whether the process holds unacknowledged messages.
        """
        self._disk = disk
        self._directory = file.parent
        reserved_bytes = disk.reserve_bytes // _ACK_RESERVE_DIVISOR if is_consuming else disk.reserve_bytes
        self._available_bytes = disk.free_bytes - reserved_bytes
        self._reusable_bytes = 0
        if self._available_bytes < _EXACT_ACCOUNTING_BELOW_BYTES:
            pages, free_pages, page_bytes = (
                connection.execute(f"PRAGMA {name}").fetchone()[0]
                for name in ("page_count", "freelist_count", "page_size")
            )
            # Pages that are only in the WAL will also need space in the database.
            self._available_bytes -= max(0, pages * page_bytes - file.stat().st_size)
            self._reusable_bytes = free_pages * page_bytes

    def allocate(self, size_bytes: int) -> QueueFull | None:
        """Allocate space for a message in both the WAL and the database, or return the error if it does not fit."""
        size_bytes += _ROW_OVERHEAD_BYTES
        reused_bytes = min(size_bytes, self._reusable_bytes)
        needed_bytes = 2 * size_bytes - reused_bytes
        if needed_bytes > self._available_bytes:
            free_text, reserve_text = (f"{size_bytes / 1e6:.1f} MB" for size_bytes in self._disk)
            return QueueFull(
                f"the disk holding {self._directory} is almost full ({free_text} free, {reserve_text} reserved for "
                "draining the queues); consume queued messages or free up space"
            )
        self._reusable_bytes -= reused_bytes
        self._available_bytes -= needed_bytes
        return None
