"""A delivery limit as a fixed number of *permits*, which instances divide among themselves.

Depending on the limit, a permit stands for one open connection, one message under a daily warm-up cap, or one unit of a
rate (a message, a byte or a new connection per window).
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache
from hashlib import blake2b

from mtaq.limits.slots import make_tag

#: Every limit's permits are dealt over this many partitions, and each partition belongs to one instance. The number
#: divides evenly among the usual cluster sizes.
PARTITIONS = 120

#: Larger limits are lowered to this, so that they fit the share table.
_MAX_PERMITS = 1 << 52


class Kind(IntEnum):
    """The type of limit, which decides when a permit is freed: on disconnect, after the window, or never."""

    CONNECTIONS = 1
    RATE = 2
    DAILY = 3


@dataclass(frozen=True, slots=True)
class SharedLimit:
    """A limit that applies to the whole cluster.

    Attributes:
        key: Eight bytes that identify the limit, including its value unless it is a daily cap.
        tag: The ``make_tag`` of the limit's counter, under which usage is counted and reported.
        window_s: How long a rate's permit stays in use.
        counter: A daily cap's key in the local totals.
    """

    key: bytes
    tag: bytes
    kind: Kind
    permits: int
    window_s: float = 0.0
    counter: bytes = b""

    def permits_in(self, partitions: int) -> int:
        """Return how many of this limit's permits belong to the partitions in the given bit mask."""
        per_partition, remainder = divmod(self.permits, PARTITIONS)
        # Each limit starts dealing at another partition, so that small limits do not all go to the same instance.
        extra_permit_mask = ((1 << remainder) - 1) << (int.from_bytes(self.key, "big") % PARTITIONS)
        return (
            per_partition * partitions.bit_count()
            + ((extra_permit_mask | extra_permit_mask >> PARTITIONS) & partitions).bit_count()
        )


@lru_cache(maxsize=4096)
def connection_limit(counter: bytes, connections: int) -> SharedLimit:
    """Return a cluster-wide limit on open connections. *counter* identifies the connections that it applies to."""
    key = _make_key(b"connections %d %b" % (connections, counter))
    return SharedLimit(key, make_tag(counter), Kind.CONNECTIONS, min(connections, _MAX_PERMITS))


@lru_cache(maxsize=4096)
def rate_limit(counter: bytes, amount: float, period_s: float, burst: int = 1) -> SharedLimit:
    """Return a cluster-wide rate limit that allows *amount* units every *period_s* seconds.

    A fractional amount or a burst lengthens the window, so that the average rate stays the same.
    """
    key = _make_key(b"rate %r %d %b" % (float(amount), burst, counter))
    permits = math.ceil(amount) + burst - 1
    return SharedLimit(key, make_tag(counter), Kind.RATE, min(permits, _MAX_PERMITS), period_s * permits / amount)


@lru_cache(maxsize=4096)
def daily_limit(counter: bytes, messages: int) -> SharedLimit:
    """Return a cluster-wide daily warm-up cap. Changing its value does not reset the day's message count."""
    key = _make_key(b"daily " + counter)
    return SharedLimit(key, make_tag(counter), Kind.DAILY, min(messages, _MAX_PERMITS), counter=counter)


def _make_key(name: bytes) -> bytes:
    return blake2b(name, digest_size=8).digest()
