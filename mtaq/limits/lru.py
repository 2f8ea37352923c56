"""Bounded mappings that evict the least recently used entry."""

from __future__ import annotations

from collections import OrderedDict
from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")


def lru_put(entries: OrderedDict[K, V], key: K, value: V, *, max_size: int) -> None:
    """Store *value* as the newest entry, and evict the oldest entries beyond *max_size*."""
    entries[key] = value
    entries.move_to_end(key)
    while len(entries) > max_size:
        entries.popitem(last=False)
