"""The database records through which instances lend each other permits.

Times are in seconds, according to the database's clock.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

import orjson

from mtaq.storage.limit_shares.limit import PARTITIONS, Kind, SharedLimit

ROSTER_KEY = "roster"
DAILY_PREFIX = "daily "

#: A dead instance keeps its partitions for a minute, because nobody knows which of their permits it had just used.
TAKEOVER_DELAY_S = 62.0


@dataclass(slots=True)
class Roster:
    """The cluster's instances, and the partitions (fixed slices of every delivery limit) that each one owns.

    Attributes:
        partitions: A bit mask for each instance.
        dead_since: When an instance was found to have no live delivery worker.
    """

    partitions: dict[str, int] = field(default_factory=dict)
    dead_since: dict[str, float] = field(default_factory=dict)

    @property
    def members(self) -> set[str]:
        """The instances that are not known to be dead."""
        return self.partitions.keys() - self.dead_since.keys()

    @property
    def orphaned(self) -> int:
        """The partitions of dead instances."""
        return sum(self.partitions[instance] for instance in self.dead_since)

    def assigned_to(self, instance: str) -> int:
        """Return the bit mask of the partitions that an instance should own.

        Partitions are assigned round-robin, so that even a limit with few permits is spread across the instances.
        """
        instances = sorted({instance, *self.partitions})
        return sum(1 << partition for partition in range(instances.index(instance), PARTITIONS, len(instances)))

    def join(self, instance: str) -> None:
        """Add an instance if it is new, and let it claim any of its assigned partitions that are free."""
        unowned_partitions = self.assigned_to(instance) & ~sum(self.partitions.values())
        self.partitions[instance] = self.partitions.get(instance, 0) | unowned_partitions
        self.dead_since.pop(instance, None)

    def remove(self, instance: str) -> None:
        """Remove *instance*, leaving its partitions without an owner."""
        self.partitions.pop(instance, None)
        self.dead_since.pop(instance, None)

    def remove_dead(self, alive: Collection[str], now: float) -> None:
        """Mark instances as dead unless they are listed in *alive*, and remove them after ``TAKEOVER_DELAY_S``."""
        for instance in self.partitions.keys() - set(alive):
            if now - self.dead_since.setdefault(instance, now) >= TAKEOVER_DELAY_S:
                self.remove(instance)

    def encode(self) -> str:
        """Serialize the roster."""
        partitions = {instance: f"{mask:x}" for instance, mask in self.partitions.items()}
        return orjson.dumps({"partitions": partitions, "dead_since": self.dead_since}).decode()

    @classmethod
    def decode(cls, text: str) -> Roster:
        """Parse the result of ``encode``."""
        data = orjson.loads(text)
        return cls({instance: int(mask, 16) for instance, mask in data["partitions"].items()}, data["dead_since"])


@dataclass(slots=True)
class Holder:
    """One instance's entry in a permit pool: the permits that it holds and the permits that it needs.

    Attributes:
        held: The permits that the instance holds. It never uses more.
        need: The permits that it could use.
        home: Its default share: the permits that it should hold when no other instance needs them.
        step: The permits that its next message needs; 0 if none is waiting.
        is_saturated: Whether its pace has just made a message wait.
        is_lagging: Whether it is saturated only by short bursts, so that the others may use the rest of its rate.
        turn_at: Its place in line, for limits too small to serve all waiting instances at once.
        served_at: When it started using its turn; 0 if it has not.
        free_at: When one of its permits next becomes free; 0 if that is soon.
        expires_at: When a departed instance's permits return to the pool.
    """

    held: int = 0
    need: int = 0
    home: int = 0
    step: int = 0
    is_saturated: bool = False
    is_lagging: bool = False
    turn_at: float = 0.0
    served_at: float = 0.0
    free_at: float = 0.0
    expires_at: float = 0.0


@dataclass(slots=True)
class PermitPool:
    """The pooled permits of one limit. A pool exists only while an instance needs more than its own share.

    Attributes:
        partitions: The partitions whose permits are in the pool.
        busy_until: When the instances start taking their partitions back; 0 in a new pool.
        counts: For a daily cap, the messages counted in each data directory.
    """

    limit: SharedLimit
    partitions: int = 0
    busy_until: float = 0.0
    holders: dict[str, Holder] = field(default_factory=dict)
    counts: dict[str, int] = field(default_factory=dict)

    @property
    def unheld(self) -> int:
        """The number of free permits in the pool. It can be negative after a daily cap is lowered."""
        held = sum(holder.held for holder in self.holders.values())
        return self.limit.permits_in(self.partitions) - held - sum(self.counts.values())

    def encode(self) -> str:
        """Serialize the pool."""
        limit = self.limit
        data = {
            "limit": [limit.key.hex(), limit.tag.hex(), limit.kind, limit.permits, limit.window_s, limit.counter.hex()],
            "partitions": f"{self.partitions:x}",
            "busy_until": self.busy_until,
            "holders": self.holders,
            "counts": self.counts,
        }
        return orjson.dumps(data).decode()

    @classmethod
    def decode(cls, text: str) -> PermitPool:
        """Parse the result of ``encode``."""
        data = orjson.loads(text)
        key, tag, kind, permits, window_s, counter = data["limit"]
        return cls(
            SharedLimit(bytes.fromhex(key), bytes.fromhex(tag), Kind(kind), permits, window_s, bytes.fromhex(counter)),
            int(data["partitions"], 16),
            data["busy_until"],
            {instance: Holder(**values) for instance, values in data["holders"].items()},
            data["counts"],
        )


def pool_key(limit: SharedLimit) -> str:
    """Return the primary key of the pool for *limit*."""
    return f"{limit.kind.name.lower()} {limit.key.hex()}"
