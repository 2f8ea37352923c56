"""Rate and count tables in the run directory, shared by all processes and surviving their restarts.

Each table is an 8-way set-associative LRU with 65,536 entries and one lock per set. A process killed in mid-write
corrupts at most one entry, and a stalled lock holder is bypassed after a few milliseconds. Such errors can only make a
limit less strict, so the tables suit rate limiting but not accounting.

Times come from ``uptime_s``, which is unaffected by wall clock changes. Tables from an earlier boot are reset. Open
each file only once per process; see ``mtaq.storage.shared_file``.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import os
import struct
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar

from mtaq.limits.gcra import check_rate, reserve_slot
from mtaq.limits.window import BUCKET_COUNT, SlidingWindow
from mtaq.storage.shared_file import SharedFile

T = TypeVar("T")

SETS = 8192
WAYS = 8

_HEADER_BYTES = 4096
_HEADER = struct.Struct("<8s36s")
_CUSTOM_HEADER_OFFSET = 64
_TAG_BYTES = 8
_LAST_USED = struct.Struct("<d")
_PAYLOAD_OFFSET = _TAG_BYTES + _LAST_USED.size


def uptime_s() -> float:
    """Return the seconds since boot, including time suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def boot_id() -> bytes:
    """Return the kernel's 36-byte boot ID."""
    return Path("/proc/sys/kernel/random/boot_id").read_bytes().strip()


class SharedTable:
    """A shared hash table of fixed-size payloads, which start as zeros. *sets* must divide ``SETS``."""

    def __init__(self, path: Path, magic: bytes, payload_bytes: int, boot: bytes, *, sets: int = SETS) -> None:
        self._set_count = sets
        self._entry_bytes = _PAYLOAD_OFFSET + payload_bytes
        self._set_bytes = self._entry_bytes * WAYS
        size = _HEADER_BYTES + self._set_bytes * sets
        self._file = SharedFile(path, size, used_ranges=[(0, size)])
        self._empty_payload = bytes(payload_bytes)
        self._reset_if_stale(_HEADER.pack(magic, boot), size)

    def update(
        self, key: bytes, now: float, transform: Callable[[bytes], tuple[bytes, T]], *, must_lock: bool = False
    ) -> T:
        """Update *key* under lock. *transform* maps the old payload to the new payload and a return value.

        Raises:
            TimeoutError: The lock's holder is stalled, and *must_lock* forbids bypassing it.
        """
        set_index, tag = _hash_key(key)
        set_index %= self._set_count
        start = _HEADER_BYTES + set_index * self._set_bytes
        # Fails if the holder is stalled; one of the two updates may then be lost.
        is_locked = self._file.lock(_HEADER_BYTES + set_index)
        if must_lock and not is_locked:
            raise TimeoutError
        try:
            set_data = self._file.memory[start : start + self._set_bytes]
            offset = self._find_entry(set_data, tag)
            old_payload = (
                self._empty_payload
                if offset is None
                else set_data[offset + _PAYLOAD_OFFSET : offset + self._entry_bytes]
            )
            offset = start + (self._find_oldest_entry(set_data) if offset is None else offset)
            new_payload, result = transform(old_payload)
            self._file.memory[offset : offset + self._entry_bytes] = tag + _LAST_USED.pack(now) + new_payload
            return result
        finally:
            if is_locked:
                self._file.unlock(_HEADER_BYTES + set_index)

    def look_up(self, key: bytes) -> bytes:
        """Return the payload stored for *key*, or all zeros if the key is not in the table."""
        set_index, tag = _hash_key(key)
        set_index %= self._set_count
        start = _HEADER_BYTES + set_index * self._set_bytes
        set_data = self._file.memory[start : start + self._set_bytes]
        offset = self._find_entry(set_data, tag)
        return (
            self._empty_payload if offset is None else set_data[offset + _PAYLOAD_OFFSET : offset + self._entry_bytes]
        )

    def payloads(self, used_since: float) -> Iterator[bytes]:
        """Yield the payload of every entry updated after the time *used_since*.

        This works only if the table's payload size is a multiple of 8 bytes.
        """
        memory, entry_bytes = self._file.memory, self._entry_bytes
        entries_slice = slice(_HEADER_BYTES + _TAG_BYTES, _HEADER_BYTES + self._set_bytes * self._set_count)
        used_at = memoryview(memory)[entries_slice].cast("d")[:: entry_bytes // _LAST_USED.size].tolist()
        for entry_index in itertools.compress(itertools.count(), used_at):
            if used_at[entry_index] > used_since:
                start = _HEADER_BYTES + entry_index * entry_bytes
                yield memory[start + _PAYLOAD_OFFSET : start + entry_bytes]

    def read_header(self, offset: int, size: int) -> bytes:
        """Read caller-defined data from the file header. This data is cleared whenever the table is reset."""
        return self._file.memory[_CUSTOM_HEADER_OFFSET + offset : _CUSTOM_HEADER_OFFSET + offset + size]

    def write_header(self, offset: int, data: bytes) -> None:
        """Write caller-defined data to the unused part of the file header."""
        self._file.memory[_CUSTOM_HEADER_OFFSET + offset : _CUSTOM_HEADER_OFFSET + offset + len(data)] = data

    def close(self) -> None:
        """Close the file, keeping its contents."""
        self._file.close()

    def _reset_if_stale(self, header: bytes, size: int) -> None:
        """Reset the table if it has a different type or is from an earlier boot."""
        is_locked = self._file.lock(0)
        try:
            if self._file.memory[: len(header)] != header:
                self._file.memory[_CUSTOM_HEADER_OFFSET:size] = bytes(size - _CUSTOM_HEADER_OFFSET)
                self._file.memory[: len(header)] = header
        finally:
            if is_locked:
                self._file.unlock(0)

    def _find_entry(self, set_data: bytes, tag: bytes) -> int | None:
        for offset in range(0, self._set_bytes, self._entry_bytes):
            if set_data.startswith(tag, offset):
                return offset
        return None

    def _find_oldest_entry(self, set_data: bytes) -> int:
        return min(
            range(0, self._set_bytes, self._entry_bytes),
            key=lambda offset: float(_LAST_USED.unpack_from(set_data, offset + _TAG_BYTES)[0]),
        )


class RateTable:
    """Per-key rate limits; see ``mtaq.limits.gcra``.

    Args:
        path: A dedicated file in the run directory, created if missing.

    Raises:
        OSError: The file is not writable, or the disk is full.
    """

    _DUE = struct.Struct("<Q")

    def __init__(self, path: Path, *, boot: bytes | None = None) -> None:
        self._table = SharedTable(path, b"rates\0\0\1", self._DUE.size, boot or boot_id())

    def acquire(self, key: bytes, *, per_minute: float, burst: int = 1, now: float) -> float:
        """Count one event for *key* if the rate allows it.

        Args:
            per_minute: The rate, greater than 0.
            burst: The number of events allowed at once after an idle period.
            now: The current ``uptime_s``.

        Returns:
            0 if the event was counted; otherwise the seconds to wait.
        """

        def transform(old_payload: bytes) -> tuple[bytes, int]:
            decision = check_rate(
                self._DUE.unpack(old_payload)[0], per_minute=per_minute, burst=burst, now_ns=int(now * 1e9)
            )
            return self._DUE.pack(decision.due_ns), decision.wait_ns

        return self._table.update(key, now, transform) / 1e9

    def peek(self, key: bytes, *, now: float) -> float:
        """Return the number of seconds until all time slots reserved for *key* have passed.

        With a burst size of 1, this is how long the next event has to wait.
        """
        due_ns: int = self._DUE.unpack(self._table.look_up(key))[0]
        return max(0.0, due_ns / 1e9 - now)

    def reserve(
        self, key: bytes, *, duration_s: float, not_before_s: float, within_s: float, now: float
    ) -> float | None:
        """Reserve the next time slot for *key*; see ``mtaq.limits.gcra``.

        Args:
            duration_s: The length of the slot.
            not_before_s: The earliest acceptable start, relative to *now*.
            within_s: The latest acceptable start, relative to *now*.
            now: The current ``uptime_s``.

        Returns:
            The seconds until the slot, or ``None`` if none is available in time.
        """

        def transform(old_payload: bytes) -> tuple[bytes, float | None]:
            earliest_ns = int((now + not_before_s) * 1e9)
            reservation = reserve_slot(
                self._DUE.unpack(old_payload)[0],
                cost_ns=max(1, int(duration_s * 1e9)),
                from_ns=earliest_ns,
                until_ns=int((now + within_s) * 1e9),
            )
            if reservation is None:
                return old_payload, None
            return self._DUE.pack(reservation.due_ns), not_before_s + reservation.wait_ns / 1e9

        return self._table.update(key, now, transform)

    def close(self) -> None:
        """Close the file, keeping its contents."""
        self._table.close()


class CountTable:
    """Per-key counts over a sliding window of *window_s* seconds; see ``mtaq.limits.window``.

    Args:
        path: A dedicated file in the run directory, created if missing. All processes must use the same window.

    Raises:
        OSError: The file is not writable, or the disk is full.
    """

    _WINDOW = struct.Struct(f"<Q{BUCKET_COUNT}I")

    def __init__(self, path: Path, *, window_s: float, boot: bytes | None = None) -> None:
        self._bucket_s = window_s / (BUCKET_COUNT - 1)
        magic = b"count" + struct.pack("<H", int(window_s)) + b"\1"
        self._table = SharedTable(path, magic, self._WINDOW.size, boot or boot_id())

    def acquire(self, key: bytes, *, limit: int, now: float, count: int = 1) -> float:
        """Increase the count for *key*, unless that would exceed the limit.

        The limit does not apply if nothing has been counted in the current window.

        Returns:
            0 if it was added; otherwise the seconds to wait.
        """

        def transform(old_payload: bytes) -> tuple[bytes, int]:
            window = self._unpack_window(old_payload, now)
            wait_buckets = window.buckets_until_allowed(limit, count)
            return self._pack_window(window if wait_buckets else window.add(count)), wait_buckets

        return self._buckets_to_seconds(self._table.update(key, now, transform), now)

    def peek(self, key: bytes, *, limit: int, now: float, count: int = 1) -> float:
        """Return the wait in seconds that ``acquire`` would return, without changing the count."""
        return self._buckets_to_seconds(
            self._unpack_window(self._table.look_up(key), now).buckets_until_allowed(limit, count), now
        )

    def add(self, key: bytes, *, now: float) -> int:
        """Increment the count for *key* and return the new total."""

        def transform(old_payload: bytes) -> tuple[bytes, int]:
            window = self._unpack_window(old_payload, now).add()
            return self._pack_window(window), window.total

        return self._table.update(key, now, transform)

    def count(self, key: bytes, *, now: float) -> int:
        """Return the count for *key* in the current window."""
        return self._unpack_window(self._table.look_up(key), now).total

    def close(self) -> None:
        """Close the file, keeping its contents."""
        self._table.close()

    def _buckets_to_seconds(self, wait_buckets: int, now: float) -> float:
        return wait_buckets * self._bucket_s - now % self._bucket_s if wait_buckets else 0.0

    def _unpack_window(self, packed_window: bytes, now: float) -> SlidingWindow:
        bucket, *counts = self._WINDOW.unpack(packed_window)
        return SlidingWindow(bucket, counts).advance_to(int(now / self._bucket_s))

    def _pack_window(self, window: SlidingWindow) -> bytes:
        return self._WINDOW.pack(window.bucket, *window.counts)


class TotalsTable:
    """A running total for each key. Unlike the other tables, it survives a reboot.

    Args:
        path: A dedicated file in the data directory, created if missing.
        legacy_path: Where older releases kept the table. A new table starts with those counts.

    Raises:
        OSError: The file is not writable, or the disk is full.
    """

    _COUNT = struct.Struct("<Q")

    def __init__(self, path: Path, *, legacy_path: Path | None = None) -> None:
        magic, any_boot = b"tally\0\0\1", b""
        if legacy_path is not None and legacy_path.exists() and not path.exists():
            with tempfile.NamedTemporaryFile(dir=path.parent) as temp_file, contextlib.suppress(FileExistsError):
                temp_file.write(_HEADER.pack(magic, any_boot) + legacy_path.read_bytes()[_HEADER.size :])
                temp_file.flush()
                os.link(temp_file.name, path)  # fails if another worker was faster
        self._table = SharedTable(path, magic, self._COUNT.size, any_boot)

    def try_increment(self, key: bytes, *, limit: int) -> bool:
        """Increment the total for *key* if it is below *limit*; return whether it was incremented."""

        def transform(old_payload: bytes) -> tuple[bytes, bool]:
            count = self._COUNT.unpack(old_payload)[0]
            return (old_payload, False) if count >= limit else (self._COUNT.pack(count + 1), True)

        return self._table.update(key, time.time(), transform)  # by uptime, keys from before a reboot would look newest

    def count(self, key: bytes) -> int:
        """Return the total for *key*."""
        return int(self._COUNT.unpack(self._table.look_up(key))[0])

    def close(self) -> None:
        """Close the file, keeping its contents."""
        self._table.close()


def _hash_key(key: bytes) -> tuple[int, bytes]:
    digest = hashlib.blake2b(key, digest_size=_TAG_BYTES + 4).digest()
    return int.from_bytes(digest[_TAG_BYTES:], "big") % SETS, digest[:_TAG_BYTES]
