"""What ends soon, unless somebody does something: certificates, and room on the disk."""

from __future__ import annotations

import os
from collections import deque

from mtaq.config import Settings
from mtaq.diagnostics.certificates import CertificateInfo, read_certificates

#: How often it is looked, and how long free space is remembered for its trend.
LOOK_EVERY_S, REMEMBERED_S = 300.0, 6 * 3600.0
#: A trend of less than that says nothing.
TREND_S = 1800.0


class EndingSoon:
    """Looks now and then; blocks for some milliseconds.

    Attributes:
        certificates: Those of our listeners.
        disk_full_s: In how many seconds the disk of the data directory is full, as its last hours went; ``None`` when
            it does not fill.
    """

    def __init__(self, settings: Settings) -> None:
        self.certificates: list[CertificateInfo] = []
        self.disk_full_s: float | None = None
        self._settings = settings
        self._free: deque[tuple[float, int]] = deque(maxlen=int(REMEMBERED_S / LOOK_EVERY_S))

    def look(self, now: float) -> None:
        """Look again, if it is time for that."""
        if self._free and now - self._free[-1][0] < LOOK_EVERY_S:
            return
        disk = os.statvfs(self._settings.process.data_directory)
        self._free.append((now, disk.f_bavail * disk.f_frsize))
        self.disk_full_s = seconds_until_full(self._free)
        self.certificates = list(read_certificates(self._settings))


def seconds_until_full(free: deque[tuple[float, int]]) -> float | None:
    """Return when a disk is full whose *free* bytes went like this: time → bytes, the oldest first."""
    (began, before), (now, left) = free[0], free[-1]
    if now - began < TREND_S or left >= before:
        return None
    return left / ((before - left) / (now - began))
