"""The clock that measures delays in the embedded queue.

It is monotonic and shared by all processes within a boot, and is reset from the wall clock after a reboot. Delays
therefore survive both clock changes and reboots.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable

from mtaq.limits.counters import boot_id, uptime_s


class QueueClock:
    """The queue's clock; valid after ``synchronize``."""

    def __init__(self, uptime: Callable[[], float] = uptime_s) -> None:
        self._uptime = uptime
        self._wall_minus_uptime = 0.0

    def synchronize(self, connection: sqlite3.Connection) -> None:
        """Load the shared clock offset, or set it if this is the first call since boot. Requires a transaction."""
        current_boot_id = boot_id().decode()
        row = connection.execute("SELECT wall_minus_uptime FROM clock WHERE boot = ?", (current_boot_id,)).fetchone()
        if row is None:
            row = (time.time() - self._uptime(),)
            connection.execute("DELETE FROM clock")
            connection.execute("INSERT INTO clock VALUES (?, ?)", (current_boot_id, *row))
        self._wall_minus_uptime = row[0]

    def now(self) -> float:
        """Return the current time on this clock, as a Unix timestamp."""
        return self._uptime() + self._wall_minus_uptime
