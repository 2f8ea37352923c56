"""Operations that the event loop sends to the embedded queue's thread, and their results."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from mtaq.model.parcel import Depth, QueueSpec


class QueueRow(NamedTuple):
    """A stored message."""

    id: int
    redelivered: int
    priority: int
    properties: bytes
    body: bytes


@dataclass(slots=True, eq=False)
class Subscription:
    """A consumer's state. Only the store thread accesses the last four fields.

    Attributes:
        queue: The queue name.
        prefetch: Maximum unacknowledged messages.
        deliver: Receives messages in the event loop.
        unsettled: Number of unacknowledged messages.
        needs_poll: Whether messages may be available.
        active: False once stopped.
        urgent_streak: Urgent messages fetched since the last normal one.
    """

    queue: str
    prefetch: int
    deliver: Callable[[Sequence[QueueRow]], None]
    unsettled: int = 0
    look: bool = True
    active: bool = True
    passed: int = 0

    @property
    def credit(self) -> int:
        """The remaining prefetch capacity."""
        return self.prefetch - self.unsettled if self.active else 0


class Publish(NamedTuple):
    """Store a message; ``properties`` is opaque JSON for its consumer."""

    queue: str
    priority: int
    delay_s: float
    properties: bytes
    body: bytes


class Settle(NamedTuple):
    """Acknowledge or requeue a delivered message."""

    id: int
    requeue: bool


class Declare(NamedTuple):
    """Create or verify queues; the result is whether any was created."""

    queues: Sequence[QueueSpec]
    make: bool


class Consume(NamedTuple):
    """Start a subscription."""

    subscription: Subscription


class Stop(NamedTuple):
    """Stop a subscription."""

    subscription: Subscription


@dataclass(frozen=True, slots=True)
class Leave:
    """Requeue all of this process's unacknowledged messages."""


class WaitingRow(NamedTuple):
    """A ready or delayed message that no consumer holds."""

    id: int
    priority: int
    delay_s: float
    properties: bytes
    body: bytes


class Look(NamedTuple):
    """List a queue's delayed or ready messages with IDs above ``after``."""

    queue: str
    delayed: bool
    after: int
    most: int


class ReadBodies(NamedTuple):
    """Read the messages with an id above ``after``, in any queue and state; the result is a ``BodyPage``."""

    after: int
    limit: int


class BodyPage(NamedTuple):
    """Message bodies. ``next_after`` continues the listing, and is ``None`` on the last page."""

    bodies: list[bytes]
    next_after: int | None


class Change(NamedTuple):
    """New values for a moved message; a ``body`` of ``None`` is left unchanged."""

    id: int
    priority: int
    properties: bytes
    body: bytes | None


class Move(NamedTuple):
    """Move unconsumed messages to a queue and make them ready; the result is the number moved."""

    changes: Sequence[Change]
    delayed: bool
    to: str


class Remove(NamedTuple):
    """Delete unconsumed messages by ID; the result is the number deleted."""

    ids: Sequence[int]
    delayed: bool


class Count(NamedTuple):
    """Count a queue's messages; the result is a ``QueueDepth``, or ``None`` if the queue is missing."""

    queue: str


Answer = bool | int | Sequence[WaitingRow] | BodyPage | Depth | None

Operation = Look | ReadBodies | Move | Remove | Count | Publish | Settle | Declare | Consume | Stop | Leave


@dataclass(slots=True)
class Batch:
    """The operations of one transaction, grouped by type, with their indexes in the result list."""

    size: int
    publishes: list[tuple[int, Publish]] = field(default_factory=list)
    settled: list[Settle] = field(default_factory=list)
    others: list[tuple[int, Declare | Consume | Stop | Leave | Look | ReadBodies | Move | Remove | Count]] = field(
        default_factory=list
    )

    @classmethod
    def sort(cls, operations: Sequence[Operation]) -> Batch:
        """Group *operations* by type, preserving their order within each group."""
        batch = cls(len(operations))
        for index, operation in enumerate(operations):
            if isinstance(operation, Publish):
                batch.publishes.append((index, operation))
            elif isinstance(operation, Settle):
                batch.settled.append(operation)
            else:
                batch.others.append((index, operation))
        return batch
