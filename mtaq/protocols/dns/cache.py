"""An LRU cache with TTLs and a stale period, bounded by entry count and memory."""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

Key = TypeVar("Key", bound=Hashable)
Value = TypeVar("Value")


@dataclass(slots=True)
class _Entry(Generic[Value]):
    value: Value
    fresh_until: float
    stale_until: float
    size_bytes: int


class TtlCache(Generic[Key, Value]):
    """A mapping whose entries expire.

    Args:
        max_entries: The maximum number of entries.
        max_bytes: The maximum total size of the entries.
        clock: A monotonic clock, in seconds.
    """

    def __init__(self, max_entries: int, max_bytes: int, clock: Callable[[], float]) -> None:
        self._max_entries = max_entries
        self._free_bytes = max_bytes
        self._clock = clock
        self._entries: OrderedDict[Key, _Entry[Value]] = OrderedDict()

    def get(self, key: Key) -> Value | None:
        """Return the value for *key*, or ``None`` if it is missing or expired."""
        entry = self._entries.get(key)
        if entry is None or self._clock() >= entry.fresh_until:
            return None
        self._entries.move_to_end(key)
        return entry.value

    def get_stale(self, key: Key) -> Value | None:
        """Return the value for *key*, even if expired, until its stale period ends."""
        entry = self._entries.get(key)
        if entry is None:
            return None
        if self._clock() >= entry.stale_until:
            self._drop(key)
            return None
        return entry.value

    def put(self, key: Key, value: Value, ttl_s: float, *, size_bytes: int, stale_s: float = 0) -> None:
        """Cache a value for *ttl_s* seconds, then keep it as a stale entry for another *stale_s* seconds.

        A TTL of 0 or less caches nothing.
        """
        self._drop(key)
        if ttl_s <= 0:
            return
        now = self._clock()
        self._entries[key] = _Entry(value, now + ttl_s, now + ttl_s + stale_s, size_bytes)
        self._free_bytes -= size_bytes
        while self._entries and (len(self._entries) > self._max_entries or self._free_bytes < 0):
            self._drop(next(iter(self._entries)))

    def extend_freshness(self, key: Key, ttl_s: float) -> None:
        """Treat a stale entry as fresh for *ttl_s* seconds, without extending its stale period."""
        entry = self._entries.get(key)
        if entry is not None:
            entry.fresh_until = min(self._clock() + ttl_s, entry.stale_until)

    def _drop(self, key: Key) -> None:
        entry = self._entries.pop(key, None)
        if entry is not None:
            self._free_bytes += entry.size_bytes

    def __len__(self) -> int:
        return len(self._entries)


def estimate_size(value: Any) -> int:
    """Estimate the size of *value* in bytes, including the contents of tuples."""
    return sys.getsizeof(value) + (sum(map(estimate_size, value)) if isinstance(value, tuple) else 0)
