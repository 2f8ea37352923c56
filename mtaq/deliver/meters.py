"""The counters that the delivery workers of an instance share."""

from __future__ import annotations

import math
from pathlib import Path

from mtaq.net.counters import CountTable, RateTable, TallyTable, uptime_s
from mtaq.net.run_directory import WorkerNumbers

#: A minute, and what the way to the receiver may take from the time between two of ours: no 60 seconds hold more than
#: the limit by the receiver's clock either.
MINUTE_S = 61.0

_RECOUNT_WORKERS_S = 1.0
#: The file that is created last.
_VOLUMES = "delivery-volumes"


class Meters:
    """The tables that limits are counted in.

    Attributes:
        rates: Messages and connections that begin.
        lines: Places of what waits.
        volumes: Bytes that begin.
        tallies: Messages per day, for warm-ups. Kept in the data directory, so that they survive a reboot.
        now: The clock of the other tables, in seconds.
    """

    def __init__(self, run_directory: Path, data_directory: Path, *, min_processes: int = 1) -> None:
        self._workers = WorkerNumbers(run_directory, "deliver")
        self._processes = self._min_processes = min_processes
        self._counted_at = -math.inf
        self.tallies = TallyTable(data_directory / "warm-up-counts", legacy_path=run_directory / "delivery-days")
        self.rates = RateTable(run_directory / "delivery-rates")
        self.lines = RateTable(run_directory / "delivery-lines")
        self.volumes = CountTable(run_directory / _VOLUMES, window_s=MINUTE_S)
        self.now = uptime_s

    @property
    def processes(self) -> int:
        """How many delivery workers share the connections to a site, across all supervisors."""
        now = self.now()
        if now - self._counted_at >= _RECOUNT_WORKERS_S:
            self._processes, self._counted_at = max(self._min_processes, self._workers.count_reserved()), now
        return self._processes

    @staticmethod
    def are_in(folder: Path) -> bool:
        """Has delivery made its tables in *folder*?"""
        return (folder / _VOLUMES).exists()

    def close(self) -> None:
        """Close the files; what they hold stays."""
        for table in (self.rates, self.lines, self.volumes, self.tallies, self._workers):
            table.close()
