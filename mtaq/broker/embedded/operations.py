"""Operations that the event loop sends to the embedded queue's thread, and their results."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from mtaq.model.queue_message import QueueDepth, QueueSpec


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
    needs_poll: bool = True
    active: bool = True
    urgent_streak: int = 0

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
    create: bool


class StartConsuming(NamedTuple):
    """Start a subscription."""

    subscription: Subscription


class StopConsuming(NamedTuple):
    """Stop a subscription."""

    subscription: Subscription


@dataclass(frozen=True, slots=True)
class ReleaseAll:
    """Requeue all of this process's unacknowledged messages."""


class ScannedRow(NamedTuple):
    """A ready or delayed message that no consumer holds."""

    id: int
    priority: int
    delay_s: float
    queued_at: float | None
    properties: bytes
    body: bytes


class ListMessages(NamedTuple):
    """List a queue's delayed or ready messages, starting after the given row ID."""

    queue: str
    delayed: bool
    after: int
    limit: int


class FindNthNewest(NamedTuple):
    """Find the ready message at a position, counting from 1 at the newest; the result is its row ID, or 0."""

    queue: str
    position: int


class ReadBodies(NamedTuple):
    """Read the next ``BodyPage`` of messages from all queues, in any state, starting after the given row ID."""

    after: int
    limit: int


class BodyPage(NamedTuple):
    """One page of message bodies. ``next_after`` is the cursor for the next page, or ``None`` on the last one."""

    bodies: list[bytes]
    next_after: int | None


class MessageUpdate(NamedTuple):
    """New values for a message that is being moved. If ``body`` is ``None``, the body is left unchanged."""

    id: int
    priority: int
    properties: bytes
    body: bytes | None


class MoveMessages(NamedTuple):
    """Move unconsumed messages to a queue and make them ready; the result is the number moved."""

    changes: Sequence[MessageUpdate]
    delayed: bool
    destination: str


class RemoveMessages(NamedTuple):
    """Delete unconsumed messages by ID; the result is the number deleted."""

    ids: Sequence[int]
    delayed: bool


class PurgeMessages(NamedTuple):
    """Delete up to ``limit`` of a queue's ready and delayed messages; the result is the number deleted."""

    queue: str
    limit: int


class CountMessages(NamedTuple):
    """Count a queue's messages; the result is a ``QueueDepth``, or ``None`` if the queue is missing."""

    queue: str
    include_unacked: bool = False


@dataclass(frozen=True, slots=True)
class ListQueues:
    """List the names of all queues."""


OperationResult = bool | int | list[str] | Sequence[ScannedRow] | BodyPage | QueueDepth | None

QueueOperation = (
    ListMessages
    | ListQueues
    | FindNthNewest
    | ReadBodies
    | MoveMessages
    | RemoveMessages
    | PurgeMessages
    | CountMessages
    | Publish
    | Settle
    | Declare
    | StartConsuming
    | StopConsuming
    | ReleaseAll
)


@dataclass(slots=True)
class OperationBatch:
    """The operations of one transaction, grouped by type, with their indexes in the result list."""

    size: int
    publishes: list[tuple[int, Publish]] = field(default_factory=list)
    settled: list[Settle] = field(default_factory=list)
    others: list[tuple[int, QueueOperation]] = field(default_factory=list)

    @classmethod
    def group(cls, operations: Sequence[QueueOperation]) -> OperationBatch:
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
