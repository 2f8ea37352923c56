"""Monitor certificate expiry and free disk space."""

from __future__ import annotations

import os
from collections import deque

from mtaq.config import Settings
from mtaq.diagnostics.certificates import CertificateInfo, read_certificates

#: The sampling interval, and how long free-space samples are retained.
LOOK_EVERY_S, REMEMBERED_S = 300.0, 6 * 3600.0
#: Shorter trends are too noisy to extrapolate.
TREND_S = 1800.0


class EndingSoon:
    """Periodically checks certificates and disk space. A check blocks for a few milliseconds.

    Attributes:
        certificates: The listeners' TLS certificates.
        disk_full_s: Estimated seconds until the data directory's disk is full, or ``None`` if usage is not growing.
    """

    def __init__(self, settings: Settings) -> None:
        self.certificates: list[CertificateInfo] = []
        self.disk_full_s: float | None = None
        self._settings = settings
        self._free: deque[tuple[float, int]] = deque(maxlen=int(REMEMBERED_S / LOOK_EVERY_S))

    def look(self, now: float) -> None:
        """Take a new sample if one is due."""
        if self._free and now - self._free[-1][0] < LOOK_EVERY_S:
            return
        disk = os.statvfs(self._settings.process.data_directory)
        self._free.append((now, disk.f_bavail * disk.f_frsize))
        self.disk_full_s = seconds_until_full(self._free)
        self.certificates = list(read_certificates(self._settings))


def seconds_until_full(free: deque[tuple[float, int]]) -> float | None:
    """Extrapolate when the disk will be full from (time, free bytes) samples, oldest first."""
    (began, before), (now, left) = free[0], free[-1]
    if now - began < TREND_S or left >= before:
        return None
    return left / ((before - left) / (now - began))
