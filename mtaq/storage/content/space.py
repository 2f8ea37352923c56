"""How much more content the message store may take."""

from __future__ import annotations

import shutil
from typing import NamedTuple

from mtaq.config.storage import StorageOptions
from mtaq.model.errors import StoreFull, StoreUnavailable

#: The default reserve is the disk size divided by this number, up to the maximum.
_RESERVE_DIVISOR = 4
_MAX_RESERVE_BYTES = 1 << 30


class StoreDisk(NamedTuple):
    """The disk of a directory store. Content may not use the last *reserve_bytes*, which the queues need."""

    size_bytes: int
    free_bytes: int
    reserve_bytes: int


def measure_store_disk(options: StorageOptions) -> StoreDisk | None:
    """Measure the store's disk; return ``None`` for a bucket, or a file system that reports no size. Blocks.

    Raises:
        StoreUnavailable: The directory is inaccessible.
    """
    address = options.storage_address
    if address is None or address.kind != "dir":
        return None
    try:
        size_bytes, _, free_bytes = shutil.disk_usage(address.location)
    except OSError as error:
        raise StoreUnavailable(f"{address.location}: {error.strerror}") from error
    reserve_bytes = options.storage_reserve
    if reserve_bytes is None:
        reserve_bytes = min(size_bytes // _RESERVE_DIVISOR, _MAX_RESERVE_BYTES)
    return StoreDisk(size_bytes, free_bytes, reserve_bytes) if size_bytes else None


def format_megabytes(size_bytes: float) -> str:
    """Format a size in the unit that the configuration calls ``MB``."""
    return f"{size_bytes / (1 << 20):,.1f} MB"


class SpaceGuard:
    """Rejects new content that does not fit. Its methods block, and may run in several threads."""

    def __init__(self, options: StorageOptions) -> None:
        self._options = options

    def check(self, new_bytes: int) -> None:
        """Raise ``StoreFull`` unless there is room for *new_bytes*."""
        disk = measure_store_disk(self._options)
        if disk is not None and disk.free_bytes - new_bytes < disk.reserve_bytes:
            raise StoreFull(
                f"the message store's disk has {format_megabytes(disk.free_bytes)} free, "
                f"and storage-reserve keeps {format_megabytes(disk.reserve_bytes)} for the queues"
            )
