"""Free disk space, and the reserve needed to drain the queues.

Consuming, acknowledging and retrying all write to disk, so new mail is rejected before the disk is completely full.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import NamedTuple

#: The reserve is the disk size divided by this number, up to the maximum.
_RESERVE_DIVISOR = 8
_MAX_RESERVE_BYTES = 256 << 20


class DiskSpace(NamedTuple):
    """A disk space measurement.

    Attributes:
        free_bytes: The available space.
        reserve_bytes: Space that new mail may not use.
    """

    free_bytes: int
    reserve_bytes: int

    @property
    def is_low(self) -> bool:
        """Whether free space is near or below the reserve."""
        return self.free_bytes < self.reserve_bytes * 5 // 4


def measure_disk_space(directory: Path) -> DiskSpace:
    """Measure the file system that contains *directory*."""
    stats = os.statvfs(directory)
    if not stats.f_blocks:  # the file system does not report its size
        return DiskSpace(sys.maxsize, 0)
    return DiskSpace(
        stats.f_bavail * stats.f_frsize, min(stats.f_blocks * stats.f_frsize // _RESERVE_DIVISOR, _MAX_RESERVE_BYTES)
    )
