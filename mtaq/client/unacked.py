"""Keep track of the messages that a consumer has received and not yet settled."""

from __future__ import annotations

import time
from collections.abc import Callable

from mtaq.model.queue_message import QueueDelivery


class TrackedDelivery:
    """A ``QueueDelivery`` that counts as unacknowledged until it is settled.

    Attributes:
        received_at: The monotonic time of its arrival.
        is_handed_out: Whether the script has been given it.
        on_requeue: Called in place of the first ``requeue``; it must settle the message.
        on_sigterm: See ``mtaq.client.isolation.release_on_sigterm``.
    """

    def __init__(self, delivery: QueueDelivery, unacked: dict[TrackedDelivery, None]) -> None:
        self._delivery = delivery
        self._unacked = unacked
        self.queue = delivery.queue
        self.body = delivery.body
        self.redelivered = delivery.redelivered
        self.interruptions = delivery.interruptions
        self.type = delivery.type
        self.correlation_id = delivery.correlation_id
        self.publish_id = delivery.publish_id
        self.priority = delivery.priority
        self.headers = delivery.headers
        self.received_at = time.monotonic()
        self.is_handed_out = False
        self.on_requeue: Callable[[TrackedDelivery], None] | None = None
        self.on_sigterm: Callable[[], object] | None = None

    @property
    def is_stale(self) -> bool:
        """See ``QueueDelivery.is_stale``."""
        return self._delivery.is_stale

    @property
    def is_unacked(self) -> bool:
        """Whether this process still holds the message."""
        return self in self._unacked and not self.is_stale

    def ack(self) -> None:
        """Acknowledge the message."""
        self._unacked.pop(self, None)
        self._delivery.ack()

    def requeue(self) -> None:
        """Return the message to its queue."""
        on_requeue, self.on_requeue = self.on_requeue, None
        if on_requeue is not None and self.is_unacked:
            on_requeue(self)
        else:
            self._unacked.pop(self, None)
            self._delivery.requeue()


class UnackedMessages:
    """One consumer's unacknowledged messages."""

    def __init__(self) -> None:
        self._deliveries: dict[TrackedDelivery, None] = {}  # an ordered set

    def track(self, delivery: QueueDelivery) -> TrackedDelivery:
        """Add a message that has just arrived."""
        while self._deliveries and delivery.redelivered and (oldest := next(iter(self._deliveries))).is_stale:
            del self._deliveries[oldest]
        tracked_delivery = TrackedDelivery(delivery, self._deliveries)
        self._deliveries[tracked_delivery] = None
        return tracked_delivery

    def snapshot(self) -> list[TrackedDelivery]:
        """Return the messages, oldest first. Safe to call from any thread."""
        return [delivery for delivery in self._deliveries.copy() if not delivery.is_stale]
