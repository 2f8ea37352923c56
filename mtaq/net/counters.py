"""Rate and count tables in the run directory, shared by all processes and surviving their restarts.

Each table is an 8-way set-associative LRU with 65,536 entries and one lock per set. A process killed in mid-write
corrupts at most one entry, and a stalled lock holder is bypassed after a few milliseconds. Errors only loosen a limit,
so the tables suit rate limiting but not accounting.

Times come from ``uptime_s``, which is unaffected by wall clock changes. Tables from an earlier boot are reset. Open
each file only once per process; see ``mtaq.net.shared_file``.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import struct
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from mtaq.limits.gcra import next_place, next_turn
from mtaq.limits.window import PARTS, Window
from mtaq.net.shared_file import SharedFile

T = TypeVar("T")

SETS = 8192
WAYS = 8

_HEADER_BYTES = 4096
_HEADER = struct.Struct("<8s36s")
_TAG_BYTES = 8
_TOUCHED = struct.Struct("<d")
_PAYLOAD = _TAG_BYTES + _TOUCHED.size


def uptime_s() -> float:
    """Return the seconds since boot, including time suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def boot_id() -> bytes:
    """Return the kernel's 36-byte boot ID."""
    return Path("/proc/sys/kernel/random/boot_id").read_bytes().strip()


class _Table:
    """A shared hash table of fixed-size payloads, which start as zeros."""

    def __init__(self, path: Path, kind: bytes, payload_bytes: int, boot: bytes) -> None:
        self._entry = _PAYLOAD + payload_bytes
        self._set = self._entry * WAYS
        size = _HEADER_BYTES + self._set * SETS
        self._file = SharedFile(path, size, used=[(0, size)])
        self._empty = bytes(payload_bytes)
        self._begin(_HEADER.pack(kind, boot), size)

    def change(self, key: bytes, now: float, work: Callable[[bytes], tuple[bytes, T]]) -> T:
        """Update *key* under lock. *transform* maps the old payload to the new payload and a return value."""
        number, tag = _place(key)
        start = _HEADER_BYTES + number * self._set
        # Fails if the holder is stalled; one of the two updates may then be lost.
        locked = self._file.lock(_HEADER_BYTES + number)
        try:
            found = self._file.memory[start : start + self._set]
            at = self._find(found, tag)
            old = self._empty if at is None else found[at + _PAYLOAD : at + self._entry]
            at = start + (self._oldest(found) if at is None else at)
            new, answer = work(old)
            self._file.memory[at : at + self._entry] = tag + _TOUCHED.pack(now) + new
            return answer
        finally:
            if locked:
                self._file.unlock(_HEADER_BYTES + number)

    def look_up(self, key: bytes) -> bytes:
        """Return the payload of *key*."""
        number, tag = _place(key)
        start = _HEADER_BYTES + number * self._set
        found = self._file.memory[start : start + self._set]
        at = self._find(found, tag)
        return self._empty if at is None else found[at + _PAYLOAD : at + self._entry]

    def close(self) -> None:
        """Close the file, keeping its contents."""
        self._file.close()

    def _begin(self, header: bytes, size: int) -> None:
        """Reset the table if it has a different type or is from an earlier boot."""
        locked = self._file.lock(0)
        try:
            if self._file.memory[: len(header)] != header:
                self._file.memory[_HEADER_BYTES:size] = bytes(size - _HEADER_BYTES)
                self._file.memory[: len(header)] = header
        finally:
            if locked:
                self._file.unlock(0)

    def _find(self, found: bytes, tag: bytes) -> int | None:
        for at in range(0, self._set, self._entry):
            if found.startswith(tag, at):
                return at
        return None

    def _oldest(self, found: bytes) -> int:
        return min(
            range(0, self._set, self._entry), key=lambda at: float(_TOUCHED.unpack_from(found, at + _TAG_BYTES)[0])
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
        self._table = _Table(path, b"rates\0\0\1", self._DUE.size, boot or boot_id())

    def take(self, key: bytes, *, per_minute: float, burst: int = 1, now: float) -> float:
        """Count one event for *key* if the rate allows it.

        Args:
            per_minute: The rate, greater than 0.
            burst: The number of events allowed at once after an idle period.
            now: The current ``uptime_s``.

        Returns:
            0 if the event was counted; otherwise the seconds to wait.
        """

        def work(old: bytes) -> tuple[bytes, int]:
            turn = next_turn(self._DUE.unpack(old)[0], per_minute=per_minute, burst=burst, now_ns=int(now * 1e9))
            return self._DUE.pack(turn.due_ns), turn.wait_ns

        return self._table.change(key, now, work) / 1e9

    def look(self, key: bytes, *, now: float) -> float:
        """Return the seconds until *key*'s backlog clears. With a burst of 1, this is the wait for the next slot."""
        due_ns: int = self._DUE.unpack(self._table.look_up(key))[0]
        return max(0.0, due_ns / 1e9 - now)

    def reserve(self, key: bytes, *, takes_s: float, not_before_s: float, within_s: float, now: float) -> float | None:
        """Reserve the next time slot for *key*; see ``mtaq.limits.gcra``.

        Args:
            duration_s: The length of the slot.
            not_before_s: The earliest acceptable start, relative to *now*.
            within_s: The latest acceptable start, relative to *now*.
            now: The current ``uptime_s``.

        Returns:
            The seconds until the slot, or ``None`` if none is available in time.
        """

        def work(old: bytes) -> tuple[bytes, float | None]:
            begin_ns = int((now + not_before_s) * 1e9)
            place = next_place(
                self._DUE.unpack(old)[0],
                takes_ns=max(1, int(takes_s * 1e9)),
                from_ns=begin_ns,
                until_ns=int((now + within_s) * 1e9),
            )
            if place is None:
                return old, None
            return self._DUE.pack(place.due_ns), not_before_s + place.wait_ns / 1e9

        return self._table.change(key, now, work)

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

    _WINDOW = struct.Struct(f"<Q{PARTS}I")

    def __init__(self, path: Path, *, window_s: float, boot: bytes | None = None) -> None:
        self._part_s = window_s / (PARTS - 1)
        kind = b"count" + struct.pack("<H", int(window_s)) + b"\1"
        self._table = _Table(path, kind, self._WINDOW.size, boot or boot_id())

    def take(self, key: bytes, *, limit: int, now: float, count: int = 1) -> float:
        """Add *count* for *key* if the total stays within *limit* or the window is empty.

        Returns:
            0 if it was added; otherwise the seconds to wait.
        """

        def work(old: bytes) -> tuple[bytes, int]:
            window = self._window(old, now)
            parts = window.parts_until_room(limit, count)
            return self._packed(window if parts else window.with_more(count)), parts

        return self._seconds(self._table.change(key, now, work), now)

    def look(self, key: bytes, *, limit: int, now: float, count: int = 1) -> float:
        """Like ``acquire``, but without counting."""
        return self._seconds(self._window(self._table.look_up(key), now).parts_until_room(limit, count), now)

    def add(self, key: bytes, *, now: float) -> int:
        """Increment the count for *key* and return the new total."""

        def work(old: bytes) -> tuple[bytes, int]:
            window = self._window(old, now).with_more()
            return self._packed(window), window.total

        return self._table.change(key, now, work)

    def count(self, key: bytes, *, now: float) -> int:
        """Return the count for *key* in the current window."""
        return self._window(self._table.look_up(key), now).total

    def close(self) -> None:
        """Close the file, keeping its contents."""
        self._table.close()

    def _seconds(self, parts: int, now: float) -> float:
        return parts * self._part_s - now % self._part_s if parts else 0.0

    def _window(self, packed: bytes, now: float) -> Window:
        part, *counts = self._WINDOW.unpack(packed)
        return Window(part, counts).at(int(now / self._part_s))

    def _packed(self, window: Window) -> bytes:
        return self._WINDOW.pack(window.part, *window.counts)


class TallyTable:
    """A running total for each key. Unlike the other tables, it survives a reboot.

    Args:
        path: A dedicated file in the data directory, created if missing.
        legacy_path: Where older releases kept the table. A new table starts with those counts.

    Raises:
        OSError: The file is not writable, or the disk is full.
    """

    _COUNT = struct.Struct("<Q")

    def __init__(self, path: Path, *, legacy_path: Path | None = None) -> None:
        kind, any_boot = b"tally\0\0\1", b""
        if legacy_path is not None and legacy_path.exists() and not path.exists():
            with tempfile.NamedTemporaryFile(dir=path.parent) as copy, contextlib.suppress(FileExistsError):
                copy.write(_HEADER.pack(kind, any_boot) + legacy_path.read_bytes()[_HEADER.size :])
                copy.flush()
                os.link(copy.name, path)  # fails if another worker was faster
        self._table = _Table(path, kind, self._COUNT.size, any_boot)

    def take(self, key: bytes, *, limit: int) -> bool:
        """Increment the total for *key* if it is below *limit*; return whether it was incremented."""

        def work(old: bytes) -> tuple[bytes, bool]:
            count = self._COUNT.unpack(old)[0]
            return (old, False) if count >= limit else (self._COUNT.pack(count + 1), True)

        return self._table.change(key, time.time(), work)  # by uptime, keys from before a reboot would look newest

    def count(self, key: bytes) -> int:
        """Return the total for *key*."""
        return int(self._COUNT.unpack(self._table.look_up(key))[0])

    def close(self) -> None:
        """Close the file, keeping its contents."""
        self._table.close()


def _place(key: bytes) -> tuple[int, bytes]:
    digest = hashlib.blake2b(key, digest_size=_TAG_BYTES + 4).digest()
    return int.from_bytes(digest[_TAG_BYTES:], "big") % SETS, digest[:_TAG_BYTES]
