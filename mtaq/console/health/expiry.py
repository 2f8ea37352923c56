"""Monitor certificate expiry and free disk space."""

from __future__ import annotations

import os
from collections import deque

from mtaq.admin.diagnostics.certificates import CertificateInfo, read_certificates
from mtaq.config import Settings

#: The sampling interval, and how long free-space samples are retained.
SAMPLE_INTERVAL_S, RETENTION_S = 300.0, 6 * 3600.0
#: Shorter trends are too noisy to extrapolate.
MIN_TREND_S = 1800.0


class ResourceMonitor:
    """Periodically checks certificates and disk space. A check blocks for a few milliseconds.

    Attributes:
        certificates: The listeners' TLS certificates.
        disk_full_s: Estimated seconds until the data directory's disk is full, or ``None`` if usage is not growing.
    """

    def __init__(self, settings: Settings) -> None:
        self.certificates: list[CertificateInfo] = []
        self.disk_full_s: float | None = None
        self._settings = settings
        self._free_space_samples: deque[tuple[float, int]] = deque(maxlen=int(RETENTION_S / SAMPLE_INTERVAL_S))

    def sample(self, now: float) -> None:
        """Check certificate expiry and free disk space, if a check is due."""
        if self._free_space_samples and now - self._free_space_samples[-1][0] < SAMPLE_INTERVAL_S:
            return
        disk = os.statvfs(self._settings.process.data_directory)
        self._free_space_samples.append((now, disk.f_bavail * disk.f_frsize))
        self.disk_full_s = estimate_seconds_until_full(self._free_space_samples)
        self.certificates = list(read_certificates(self._settings))


def estimate_seconds_until_full(samples: deque[tuple[float, int]]) -> float | None:
    """Extrapolate when the disk will be full from (time, free bytes) samples, oldest first."""
    (first_at, first_free_bytes), (now, free_bytes) = samples[0], samples[-1]
    if now - first_at < MIN_TREND_S or free_bytes >= first_free_bytes:
        return None
    return free_bytes / ((first_free_bytes - free_bytes) / (now - first_at))
