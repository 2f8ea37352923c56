# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Broker-independent queue types: a JSON body with its AMQP properties."""

from __future__ import annotations

import enum
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

#: Values of the AMQP ``type`` property.
INBOX_TYPE: Final = "mtaq.inbox.v1"
OUTBOX_TYPE: Final = "mtaq.outbox.v1"
RESULT_TYPE: Final = "mtaq.result.v1"
REPORT_TYPE: Final = "mtaq.report.v1"
DSN_TYPE: Final = "mtaq.dsn.v1"

#: Messages with at least this AMQP priority go ahead of the rest of the outbox.
URGENT_PRIORITY: Final = 5
#: A waiting normal message gets a turn after this many urgent ones.
MAX_URGENT_STREAK: Final = 4


def urgent_queue(outbox: str) -> str:
    """Return the name of the queue in which RabbitMQ keeps the urgent messages of *outbox*."""
    return f"{outbox}.urgent"


def host_queue(outbox: str, host_number: int) -> str:
    """Return the name of the queue for mail that must be sent from one cluster host's source IPs.

    *host_number* identifies the host, counting from 1.
    """
    return f"{outbox}.host.{host_number}"


def get_parent_outbox(name: str) -> str | None:
    """Return the outbox that a host queue (or a host's urgent queue) belongs to; ``None`` for other queues."""
    match = re.fullmatch(r"(.+)\.host\.[0-9]+(?:\.urgent)?", name)
    return None if match is None else match[1]


def is_outbox_subqueue(name: str, outbox: str) -> bool:
    """Return whether *name* is the urgent queue, a delay queue or a host queue of *outbox*."""
    return name == urgent_queue(outbox) or name.startswith(f"{outbox}.delay.") or get_parent_outbox(name) == outbox


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueMessage:
    """A message to publish.

    Attributes:
        body: Uncompressed UTF-8 JSON.
        type: AMQP ``type``, such as ``mtaq.inbox.v1``.
        correlation_id: The mtaq ``message-id``, or empty.
        publish_id: AMQP ``message_id``; ``None`` generates a UUID. For mail, see ``mtaq.model.copies``.
        priority: AMQP ``priority``; see ``URGENT_PRIORITY``.
        headers: AMQP headers, such as ``traceparent`` or a dead-letter reason.
        extra_properties: See ``ScannedMessage.extra_properties``.
    """

    body: bytes
    type: str
    correlation_id: str = ""
    publish_id: str | None = None
    priority: int = 0
    headers: Mapping[str, str | int | bool] = field(default_factory=dict)
    extra_properties: bytes = b""


class _BrokerMessage(Protocol):
    """The body and AMQP properties of a message that was read from a queue."""

    @property
    def body(self) -> bytes:
        """The JSON object, decompressed."""

    @property
    def type(self) -> str:
        """AMQP ``type``, or empty."""

    @property
    def correlation_id(self) -> str:
        """Our ``message-id``, or empty."""

    @property
    def publish_id(self) -> str:
        """AMQP ``message_id``, or empty."""

    @property
    def priority(self) -> int:
        """AMQP ``priority``; 0 when there is none."""

    @property
    def headers(self) -> Mapping[str, str | int | bool]:
        """AMQP headers with scalar values."""


class QueueDelivery(_BrokerMessage, Protocol):
    """A consumed, unacknowledged message. Call exactly one of ``ack`` and ``requeue``."""

    @property
    def queue(self) -> str:
        """The name of the queue that the message was consumed from."""

    @property
    def redelivered(self) -> bool:
        """Whether the broker has delivered this message before, so that it may already have been processed."""

    @property
    def interruptions(self) -> int | None:
        """How often a consumer went away without settling the message; ``None`` if a classic queue redelivered it."""

    @property
    def is_stale(self) -> bool:
        """Whether the broker connection was lost, so the message cannot be acknowledged and will be redelivered."""

    def ack(self) -> None:
        """Acknowledge the message. Never blocks or raises.

        If its connection was lost, this does nothing and the broker redelivers the message.
        """

    def requeue(self) -> None:
        """Return the message to its queue for redelivery."""


#: What a worker reports instead of a ``BrokerState`` while only the database keeps it from starting.
WAITING_FOR_DATABASE = "waiting-for-database"
#: What a worker reports instead of ``up`` if it cannot deliver. An incident with the same name has the reason.
STALLED = "stalled"


class BrokerState(enum.Enum):
    """The broker's health as seen by this process."""

    UP = "up"
    BLOCKED = "blocked"  #: publishing is blocked by a memory or disk alarm
    SILENT = "silent"  #: connected but not confirming: quorum lost or host frozen
    DOWN = "down"


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueSpec:
    """A queue to declare.

    Attributes:
        name: The queue name.
        ladder: Whether to also declare its delay queues, ``<name>.delay.*``.
        dead_letter_to: Receives messages over the delivery limit; ``None`` for the dead-letter queue itself.
        discards_messages: Whether messages are confirmed and then dropped.
        ttl_s: After this long, messages move to ``dead_letter_to``; 0 for never. RabbitMQ only.
    """

    name: str
    ladder: bool = False
    dead_letter_to: str | None = None
    discards_messages: bool = False
    ttl_s: int = 0


class ScannedMessage(_BrokerMessage, Protocol):
    """A message found while scanning a queue or its delay queues."""

    @property
    def queue(self) -> str:
        """The name of the queue that holds the message, which may be a delay queue."""

    @property
    def extra_properties(self) -> bytes:
        """Other AMQP properties and non-scalar headers set by the publisher, in wire format."""

    @property
    def delay_s(self) -> float:
        """Seconds until the message is due; 0 if it is ready."""

    @property
    def queued_at(self) -> float | None:
        """The Unix time at which it was last published, if that is known."""


def copy_for_republish(
    scanned_message: ScannedMessage, headers: Mapping[str, str | int | bool], *, type: str = ""
) -> QueueMessage:
    """Copy a scanned message for republishing, replacing its AMQP headers.

    *type* is the AMQP type to use if the original has none.
    """
    return QueueMessage(
        body=scanned_message.body,
        type=scanned_message.type or type,
        correlation_id=scanned_message.correlation_id,
        publish_id=scanned_message.publish_id or None,
        priority=scanned_message.priority,
        headers=headers,
        extra_properties=scanned_message.extra_properties,
    )


@dataclass(frozen=True, slots=True)
class ScanCounts:
    """The counts from a queue scan.

    Attributes:
        seen: Messages examined; some may be counted twice.
        moved: Messages republished elsewhere or deleted.
        rejected: Messages left in place because the destination rejected them.
    """

    seen: int = 0
    moved: int = 0
    rejected: int = 0

    def __add__(self, other: ScanCounts) -> ScanCounts:
        return ScanCounts(self.seen + other.seen, self.moved + other.moved, self.rejected + other.rejected)


class OldestMessage(NamedTuple):
    """The message that has waited longest: its ``message-id``, or empty, and the Unix time of its arrival."""

    id: str
    queued_at: float


@dataclass(frozen=True, slots=True)
class QueueDepth:
    """The message and consumer counts of a queue.

    Attributes:
        ready: Messages available for consumption. For an outbox, this includes its host queues.
        consumers: Consumers or consuming processes, depending on the broker.
        delayed: Messages per non-empty delay level, shortest first. The embedded queue emulates the levels.
        unacked: Messages that consumers hold; ``None`` if unknown. Only ``Broker.inspect`` sets this and the next two.
        unacked_ids: The ``message-id`` of each; ``None`` unless every message is accounted for.
        oldest: The oldest message that is known.
    """

    ready: int
    consumers: int
    delayed: Mapping[int, int] = field(default_factory=dict)
    unacked: int | None = None
    unacked_ids: frozenset[str] | None = None
    oldest: OldestMessage | None = None

    @property
    def queued(self) -> int:
        """The number of messages that are ready or known to be unacknowledged."""
        return self.ready + (self.unacked or 0)

    @property
    def knows_oldest(self) -> bool:
        """Whether no message is older than ``oldest``."""
        return self.oldest is not None and self.unacked_ids is not None
