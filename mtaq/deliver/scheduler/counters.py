"""The counters that the delivery workers of an instance share."""

from __future__ import annotations

import math
from pathlib import Path

from mtaq.limits.counters import CountTable, RateTable, TotalsTable, uptime_s
from mtaq.runtime.ipc.run_directory import WorkerNumbers
from mtaq.storage import catalogue
from mtaq.storage.limit_shares.local import LocalShares

#: One minute plus a margin for network jitter, so that limits also hold in any 60 seconds as seen by the receiver.
MINUTE_S = 61.0

_WORKER_COUNT_TTL_S = 1.0
#: The file that is created last.
_VOLUMES_FILE = catalogue.DELIVERY_VOLUMES


class DeliveryCounters:
    """The shared counter tables for delivery limits.

    Attributes:
        rates: Message and connection rates.
        reservations: Send times reserved by parked messages.
        volumes: Bytes sent per minute.
        daily_counts: Messages per day, for warm-ups. Kept in the data directory, so that they survive a reboot.
        shares: The instance's shares of the limits in a cluster; ``None`` on a single host.
        now: The clock, in seconds, for all tables except ``daily_counts``.
    """

    def __init__(self, run_directory: Path, data_directory: Path, *, min_processes: int = 1) -> None:
        self._workers = WorkerNumbers(run_directory, "deliver")
        self._process_count = self._min_processes = min_processes
        self._counted_at = -math.inf
        self.daily_counts = TotalsTable(
            data_directory / catalogue.WARM_UP_COUNTS, legacy_path=run_directory / catalogue.LEGACY_WARM_UP_COUNTS
        )
        self.rates = RateTable(run_directory / catalogue.DELIVERY_RATES)
        self.reservations = RateTable(run_directory / catalogue.DELIVERY_RESERVATIONS)
        self.volumes = CountTable(run_directory / _VOLUMES_FILE, window_s=MINUTE_S)
        self.shares: LocalShares | None = None
        self.now = uptime_s

    @property
    def processes(self) -> int:
        """How many delivery workers share the connections to a site, across all supervisors."""
        now = self.now()
        if now - self._counted_at >= _WORKER_COUNT_TTL_S:
            self._process_count, self._counted_at = max(self._min_processes, self._workers.count_reserved()), now
        return self._process_count

    @staticmethod
    def exist_in(directory: Path) -> bool:
        """Return whether a delivery worker has created the tables in *directory*."""
        return (directory / _VOLUMES_FILE).exists()

    def close(self) -> None:
        """Close the files, preserving their contents."""
        for table in (self.rates, self.reservations, self.volumes, self.daily_counts, self._workers):
            table.close()
        if self.shares is not None:
            self.shares.close()
