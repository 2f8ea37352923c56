"""How much more content the message store may take."""

from __future__ import annotations

import contextlib
import shutil
import threading
import time
from collections import deque
from typing import NamedTuple

import orjson

from mtaq.config.storage import DiskShare, StorageOptions
from mtaq.model.errors import ContentLost, StoreError, StoreFull, StoreUnavailable
from mtaq.storage import catalogue
from mtaq.storage.content.objects import StorageBackend
from mtaq.storage.items import StoredFile

#: The default reserve is the disk size divided by this number, up to the maximum.
_RESERVE_DIVISOR = 4
_MAX_RESERVE_BYTES = 1 << 30
_USAGE_CACHE_S = 1.0
_MAX_STATE_BYTES = 4096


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


def compute_limit_bytes(options: StorageOptions, disk: StoreDisk | None) -> int | None:
    """Return ``storage-max-size`` in bytes, or ``None`` if there is no limit."""
    limit = options.storage_max_size
    if isinstance(limit, DiskShare):
        return None if disk is None else disk.size_bytes * limit.percent // 100
    return limit


def read_state_file(backend: StorageBackend, file: StoredFile) -> bytes:
    """Return one of the store's own small files; empty if it does not exist. Blocks."""
    try:
        return backend.read(file.name, 0, _MAX_STATE_BYTES)
    except ContentLost:
        return b""


class StoreUsage(NamedTuple):
    """The size of the store at the Unix time *measured_at*, which the delivery service publishes in the store.

    Attributes:
        obstacle: Why early deletion could not make enough room, if it could not.
    """

    size_bytes: int = 0
    measured_at: float = 0.0
    obstacle: str = ""

    def encode(self) -> bytes:
        """Return the content of the file."""
        return orjson.dumps(self._asdict())

    @classmethod
    def read(cls, backend: StorageBackend) -> StoreUsage:
        """Return the latest measurement, or an empty one. Blocks."""
        try:
            fields = orjson.loads(read_state_file(backend, catalogue.STORE_USAGE))
            return cls(int(fields["size_bytes"]), float(fields["measured_at"]), str(fields["obstacle"]))
        except (ValueError, TypeError, KeyError):
            return cls()


class SpaceGuard:
    """Rejects new content that does not fit. Its methods block, and may run in several threads.

    The store's size is the latest measurement plus this process's later writes. Other processes' writes count only from
    the next measurement.
    """

    def __init__(self, backend: StorageBackend, options: StorageOptions) -> None:
        self._backend = backend
        self._options = options
        self._lock = threading.Lock()
        self._usage = StoreUsage()
        self._usage_expires_at = 0.0
        self._writes: deque[tuple[float, int]] = deque()
        self._written_bytes = 0

    def check(self, new_bytes: int, *, uploaded_bytes: int = 0) -> None:
        """Raise ``StoreFull`` unless there is room for *new_bytes*, after the *uploaded_bytes* of the same object."""
        if shortage := self.describe_shortage(new_bytes, uploaded_bytes=uploaded_bytes):
            if self._options.storage_max_size is not None:
                with contextlib.suppress(StoreError):
                    self._backend.touch(catalogue.STORE_REJECTED.name)
            raise StoreFull(shortage)

    def describe_shortage(self, new_bytes: int, *, uploaded_bytes: int = 0) -> str:
        """Like ``check``, but return the reason, or an empty string."""
        disk = measure_store_disk(self._options)
        if disk is not None and disk.free_bytes - new_bytes < disk.reserve_bytes:
            return (
                f"the message store's disk has {format_megabytes(disk.free_bytes)} free, "
                f"and storage-reserve keeps {format_megabytes(disk.reserve_bytes)} for the queues"
            )
        if (limit_bytes := compute_limit_bytes(self._options, disk)) is None:
            return ""
        max_size_bytes = limit_bytes - uploaded_bytes - new_bytes
        if time.monotonic() >= self._usage_expires_at or self._size_bytes > max_size_bytes:
            self._read_usage()
        if self._size_bytes <= max_size_bytes:
            return ""
        return (
            f"the message store holds {format_megabytes(self._size_bytes)}, "
            f"and storage-max-size is {format_megabytes(limit_bytes)}"
        )

    def record(self, size_bytes: int) -> None:
        """Count an object that has been written."""
        if self._usage_expires_at:  # otherwise there is no limit
            with self._lock:
                self._writes.append((time.time(), size_bytes))
                self._written_bytes += size_bytes

    @property
    def _size_bytes(self) -> int:
        return self._usage.size_bytes + self._written_bytes

    def _read_usage(self) -> None:
        usage = StoreUsage.read(self._backend)
        with self._lock:
            self._usage, self._usage_expires_at = usage, time.monotonic() + _USAGE_CACHE_S
            while self._writes and self._writes[0][0] < usage.measured_at:
                self._written_bytes -= self._writes.popleft()[1]
