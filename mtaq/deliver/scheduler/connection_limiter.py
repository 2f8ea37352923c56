"""Share a connection limit fairly between the delivery processes. ``cluster_limiter`` extends this to a cluster."""

from __future__ import annotations

from collections.abc import Sized
from typing import Protocol

from mtaq.config import DeliverOptions
from mtaq.deliver.scheduler.counters import DeliveryCounters
from mtaq.limits.slots import ConnectionSlots

#: Minimum lifetime of a connection before it yields to another process.
TIME_SLICE_S = 1.0
#: How often to check whether other processes need or have released a connection.
CLAIM_RETRY_S = 0.25
#: How long a process's request for its share of connections stays valid.
SHARE_REQUEST_TTL_S = 1.5


class LimitedGroup(Protocol):
    """What a limiter reads of the ``ConnectionGroup`` that owns it."""

    counter: bytes
    connections: int

    @property
    def yielding(self) -> Sized:
        """The connections that are already closing."""

    def configured_connections(self, options: DeliverOptions) -> float:
        """Return the limit across all processes, without any backoff."""

    def max_connections(self, options: DeliverOptions) -> float:
        """Return the current limit across all processes."""

    def has_backlog(self, now: float) -> bool:
        """Return whether any job is waiting for a connection."""


class ConnectionLimiter:
    """Enforces the connection limit of one connection group."""

    def __init__(self, counters: DeliveryCounters, slots: ConnectionSlots) -> None:
        self._counters = counters
        self._slots = slots
        self._is_share_requested = False
        self._checked_at = 0.0

    def try_claim(self, group: LimitedGroup, slot: int, options: DeliverOptions) -> float:
        """Count a connection slot against the group's limit, which must be finite.

        Returns:
            0 on success, or else the seconds to wait: ``math.inf`` if this instance cannot expect any connection.
        """
        is_claimed = self._slots.claim_for(slot, group.counter, int(group.max_connections(options)))
        return 0.0 if is_claimed else CLAIM_RETRY_S

    def request_fair_share(self, group: LimitedGroup, options: DeliverOptions) -> None:
        """After a failed claim, ask the other processes for a connection if this one has less than its fair share."""
        if group.connections - 1 < self._fair_share(group, options):
            request_share(self._counters, group.counter)

    def should_yield(self, group: LimitedGroup, opened_at: float, now: float, options: DeliverOptions) -> bool:
        """Return whether a connection should close so that another process gets its fair share of connections."""
        if now - opened_at < TIME_SLICE_S:
            return False
        if now >= self._checked_at + CLAIM_RETRY_S:
            counters, self._checked_at = self._counters, now
            self._is_share_requested = counters.processes > 1 and is_share_requested(counters, group.counter)
        return self._is_share_requested and group.connections - len(group.yielding) > self._fair_share(group, options)

    def _fair_share(self, group: LimitedGroup, options: DeliverOptions) -> float:
        """Return the number of connections that each of the instance's processes is entitled to."""
        return group.max_connections(options) / self._counters.processes


def request_share(counters: DeliveryCounters, counter: bytes) -> None:
    """Tell the other processes that this one needs a connection and has less than its fair share.

    *counter* identifies the shared connection limit.
    """
    counters.rates.acquire(b"want " + counter, per_minute=60 / SHARE_REQUEST_TTL_S, now=counters.now())


def is_share_requested(counters: DeliveryCounters, counter: bytes) -> bool:
    """Return whether any process recently asked for its fair share of a shared connection limit."""
    return counters.rates.peek(b"want " + counter, now=counters.now()) > 0
