"""The file in which an instance's workers and its agent keep the instance's share of each limit."""

from __future__ import annotations

import struct
from array import array
from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields
from operator import attrgetter
from pathlib import Path
from typing import TypeVar

from mtaq.limits.counters import SharedTable, boot_id
from mtaq.storage.limit_shares.limit import PARTITIONS, Kind, SharedLimit

T = TypeVar("T")

#: A rate's window is counted in this many buckets. One more is kept, so a permit is never freed early.
BUCKETS = 60

_SET_COUNT = 4096
_MAX_COUNT = 2**32 - 1
_STATE_STRUCT = struct.Struct("<B8s8sQd?6Q5d2x")  # padded for ``SharedTable.payloads``
_PAYLOAD_BYTES = _STATE_STRUCT.size + 4 * (BUCKETS + 1)
_PARTITIONS_BYTES = PARTITIONS // 8
_SYNCED_AT = struct.Struct("<d")
_SYNCED_AT_OFFSET = 16


@dataclass(slots=True)
class Share:
    """An instance's share of one limit, and its demand for more. Times are ``uptime_s``.

    Attributes:
        is_managed: Whether the agent sets ``allowed``. If not, the instance has the permits of its partitions.
        allowed: The permits that may be in use at once; for a daily cap, the permits left.
        pace: The rate, in permits per window, that determines the spacing between messages.
        spent: The permits of a daily cap that the cluster has used.
        step: The permits that a waiting message needs.
        last_amount: The permits that the last message took; the next one is spaced from ``paced_at`` accordingly.
        bucket: The number of the newest bucket in ``counts``.
        wanted_until: A message counts as waiting for permits until this time.
        saturated_until: The instance counts as sending at its full ``pace`` until this time.
        blocked_at: When the permits ran out; 0 if one is available.
        paced_at: The time from which a rate's next message is spaced; for connections, when one last had no permit.
        retry_at: When the next permit becomes free anywhere in the cluster, if that is known.
        counts: The permits taken in each bucket, newest first.
    """

    kind: int
    key: bytes
    tag: bytes
    permits: int
    window_s: float
    is_managed: bool
    allowed: int
    pace: int
    spent: int
    step: int
    last_amount: int
    bucket: int
    wanted_until: float
    saturated_until: float
    blocked_at: float
    paced_at: float
    retry_at: float
    counts: array[int]

    @property
    def limit(self) -> SharedLimit:
        """The limit that this share belongs to, with ``SharedLimit.counter`` left unset."""
        return SharedLimit(self.key, self.tag, Kind(self.kind), self.permits, self.window_s)

    def add(self, amount: int) -> None:
        """Mark *amount* permits of a rate limit as in use."""
        self.counts[0] = min(self.counts[0] + amount, _MAX_COUNT)

    def free_in_s(self, amount: int, now: float) -> float:
        """Return the seconds until the given number of used permits leave the rate window and become free again."""
        bucket_count = 0
        while amount > 0 and bucket_count <= BUCKETS:
            amount -= self.counts[BUCKETS - bucket_count]
            bucket_count += 1
        return max(0.0, (self.bucket + bucket_count) * self.window_s / BUCKETS - now)


_get_state = attrgetter(*(field.name for field in fields(Share)[:-1]))


class ShareTable:
    """The shares of the 32,768 most recently used limits.

    Raises:
        OSError: The file is not writable, or the disk is full.
    """

    def __init__(self, path: Path) -> None:
        self._table = SharedTable(path, b"shares\0\1", _PAYLOAD_BYTES, boot_id(), sets=_SET_COUNT)

    @property
    def partitions(self) -> int:
        """The bit mask of the partitions whose permits this instance may use."""
        return int.from_bytes(self._table.read_header(0, _PARTITIONS_BYTES), "big")

    @partitions.setter
    def partitions(self, mask: int) -> None:
        self._table.write_header(0, mask.to_bytes(_PARTITIONS_BYTES, "big"))

    @property
    def synced_at(self) -> float:
        """When the agent last reached the database; 0 if it never has."""
        return float(_SYNCED_AT.unpack(self._table.read_header(_SYNCED_AT_OFFSET, _SYNCED_AT.size))[0])

    @synced_at.setter
    def synced_at(self, now: float) -> None:
        self._table.write_header(_SYNCED_AT_OFFSET, _SYNCED_AT.pack(now))

    def read(self, limit: SharedLimit, now: float) -> Share:
        """Return a copy of the share of *limit*."""
        return self._unpack(self._table.look_up(limit.key), now, limit)

    def update(self, limit: SharedLimit, now: float, change: Callable[[Share], T]) -> T:
        """Lock a limit's share, call the function *change* to modify it, and return that function's result.

        Raises:
            TimeoutError: A stalled process holds the lock. Bypassing it could bring back permits that were lent.
        """

        def transform(payload: bytes) -> tuple[bytes, T]:
            share = self._unpack(payload, now, limit)
            result = change(share)
            return _STATE_STRUCT.pack(*_get_state(share)) + share.counts.tobytes(), result

        return self._table.update(limit.key, now, transform, must_lock=True)

    def scan(self, now: float, *, used_since: float = 0.0, kind: Kind | None = None) -> Iterator[Share]:
        """Yield a copy of each share, optionally only the recently used ones of one kind."""
        for payload in self._table.payloads(used_since):
            if kind is None or payload[0] == kind:
                yield self._unpack(payload, now)

    def close(self) -> None:
        """Close the file, keeping its contents."""
        self._table.close()

    def _unpack(self, payload: bytes, now: float, limit: SharedLimit | None = None) -> Share:
        share = Share(*_STATE_STRUCT.unpack_from(payload), array("I", payload[_STATE_STRUCT.size :]))  # type: ignore[call-arg]
        if not share.kind and limit is not None:
            share.kind, share.key, share.tag = limit.kind, limit.key, limit.tag
            share.permits, share.window_s = limit.permits, limit.window_s
        if not share.is_managed:
            share.allowed = share.pace = (limit or share.limit).permits_in(self.partitions)
        if share.window_s and (elapsed_buckets := int(now * BUCKETS / share.window_s) - share.bucket) > 0:
            expired_buckets = min(elapsed_buckets, BUCKETS + 1)
            share.counts = array("I", bytes(4 * expired_buckets)) + share.counts[:-expired_buckets]
            share.bucket += elapsed_buckets
        return share
