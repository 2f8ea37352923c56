"""The ``Broker`` interface.

``mtaq.broker.rabbitmq`` and ``mtaq.broker.embedded`` implement it and share one contract test suite. Every wait has a
timeout, and every failure is a ``BrokerError``.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from types import MappingProxyType
from typing import Final, Protocol

from mtaq.model.amqp_headers import Headers
from mtaq.model.queue_message import (
    BrokerState,
    QueueDelivery,
    QueueDepth,
    QueueMessage,
    QueueSpec,
    ScanCounts,
    ScannedMessage,
)

NO_HEADERS: Mapping[str, bool] = MappingProxyType({})


class Removal(enum.Enum):
    """The type of the ``REMOVE`` sentinel."""

    REMOVE = enum.auto()


#: Returned by a scan callback to delete the message.
REMOVE: Final = Removal.REMOVE

#: Returns the message to publish in place of a scanned one, or ``None`` to leave it. It runs in the event loop, so it
#: must not block, and it must not raise on malformed messages.
ScanSelector = Callable[[ScannedMessage], QueueMessage | Removal | None]

#: Given consecutive messages, returns the AMQP headers to add to each.
Reviser = Callable[[Sequence[ScannedMessage]], Awaitable[Sequence[Headers]]]
REVISION_BATCH_SIZE: Final = 100


class Consumer(Protocol):
    """An active queue consumer."""

    async def stop(self) -> None:
        """Stop consuming. Delivered messages can be acknowledged until the broker is closed."""


class Broker(Protocol):
    """One process's access to the queues."""

    @property
    def state(self) -> BrokerState:
        """The broker's last known state; reading it does no I/O."""

    @property
    def node(self) -> str:
        """The broker's address, without credentials. For a cluster: the failed node if any, else the nodes in use."""

    @property
    def failure_reason(self) -> str:
        """A description of the failure while ``state`` is not ``UP``."""

    @property
    def last_confirm_at(self) -> float:
        """Event loop time of the last publisher confirm or nack; ``-inf`` if none.

        It is ``inf`` for adapters whose ``state`` alone reflects their health.
        """

    async def start(self) -> None:
        """Connect. Connections and consumers then recover automatically.

        Raises:
            BrokerUnavailable: No broker responded in time.
        """

    async def declare(self, queues: Sequence[QueueSpec]) -> bool:
        """Create missing queues and verify existing ones.

        Returns:
            Whether anything was created. A new quorum queue takes a moment to become crash-safe.

        Raises:
            TopologyMismatch: A queue exists with different arguments.
            BrokerUnavailable: No broker responded in time.
        """

    async def publish(self, queue: str, message: QueueMessage, *, timeout_s: float, delay_s: float = 0.0) -> None:
        """Publish a message, returning once it is confirmed by a majority or synced to disk.

        Args:
            queue: The destination. A missing queue raises rather than dropping the message.
            timeout_s: How long to wait for the confirm.
            delay_s: Seconds until the message is due; requires ``ladder=True``. Messages over the maximum delay arrive
                early, and the consumer must delay them again.

        Raises:
            BrokerUnavailable: The broker is down, blocked, out of disk (``QueueFull``) or timed out. The message may
                still have been stored.
            UnconfirmedPublish: The message was rejected, is unroutable, or has properties that cannot be encoded.
            TooLarge: The message exceeds the broker's size limit.
        """

    def consume(
        self,
        queue: str,
        *,
        prefetch: int,
        on_message: Callable[[QueueDelivery], None],
        on_late: Callable[[QueueDelivery], None] | None = None,
    ) -> Consumer:
        """Call *on_message* for each message, with at most *prefetch* unacknowledged.

        The callback runs in the event loop and must not block; it can acknowledge at any time. Consumption resumes
        after a reconnect, and unacknowledged messages are redelivered.

        Messages that were on their way when the consumer stopped are requeued, or passed to *on_late* to be settled.
        """

    async def scan(
        self,
        queue: str,
        select: ScanSelector,
        *,
        destination: str | None = None,
        delayed: bool = False,
        limit: int | None = None,
        max_held: float = math.inf,
        republish_headers: Mapping[str, bool] = NO_HEADERS,
    ) -> ScanCounts:
        """Call *select* on each queued message. A message that it returns replaces the original, with no delay.

        The replacement is confirmed before the original is removed, so a crash can duplicate a message but never lose
        it. Unselected messages keep their position and due time, though they may be a second late and marked as
        redelivered. Messages that arrive during the scan may be missed. On RabbitMQ, a message that has been scanned
        many times may move to the back of its queue; see ``mtaq.broker.rabbitmq.delivery_limit``.

        Args:
            queue: The queue to scan.
            destination: The queue for replacements; defaults to *queue*.
            delayed: Scan the delay queues of *queue* instead.
            limit: Maximum messages to examine.
            max_held: RabbitMQ needs memory for each unselected message, and skips the rest of a queue or delay queue
                after about this many.
            republish_headers: Headers for unselected messages that must be republished. RabbitMQ can hold a few hundred
                thousand in place (millions if none are moved); the rest are republished to the back of the queue.

        Raises:
            BrokerUnavailable: The connection was lost; completed moves remain.
            UnconfirmedPublish: A queue does not exist.
        """

    async def trim(self, queue: str, keep: int, is_expendable: Callable[[ScannedMessage], bool]) -> ScanCounts:
        """Delete the expendable messages that have at least *keep* ready messages behind them.

        A queue that has a consumer is left alone. Concurrent trims are safe, and memory use does not grow with the
        queue. Other messages keep their position, except that RabbitMQ moves them to the back, in order, if there are
        thousands of them or they approach the delivery limit.

        Raises:
            BrokerUnavailable: The connection was lost, or a message could not be moved.
        """

    async def purge(self, queue: str) -> int:
        """Delete all ready and delayed messages of *queue* without reading them, and return their number.

        For an outbox, this includes its urgent and host queues. Messages that a consumer holds stay.

        Raises:
            BrokerError: The broker is unavailable, or the queue does not exist.
        """

    async def revise(self, queue: str, revise_batch: Reviser) -> int | None:
        """Pass all ready messages to *revise_batch*, a few at a time, and add the headers that it returns.

        Memory use does not grow with the queue, and the order is kept, except relative to messages that arrive
        meanwhile. On RabbitMQ, no other reader gets a batch while the callback runs, and a crash can duplicate one.

        Returns:
            The number of messages, or ``None`` if a RabbitMQ queue was left alone because it has a consumer.

        Raises:
            BrokerError: The queue could not be read, or a message could not be replaced. Completed changes remain.
        """

    async def depths(self, queues: Sequence[str]) -> Mapping[str, QueueDepth | None]:
        """Return the depth of each queue, or ``None`` for missing queues.

        Raises:
            BrokerUnavailable: The broker is down or did not respond.
        """

    async def register_queues(self, queues: Collection[str]) -> None:
        """Make *queues* known to ``list_queues`` in every process. Without names, only create the registry.

        Raises:
            BrokerError: The broker is unavailable, or its user lacks permission.
        """

    async def list_queues(self, *, allow_cached: bool = False) -> Sequence[str]:
        """Return the registered queues that still exist; on the embedded queue, all queues.

        Args:
            allow_cached: Whether a recent result will do, for callers that poll.

        Raises:
            BrokerError: The registry could not be read completely.
        """

    async def inspect(self, queue: str) -> QueueDepth | None:
        """Like ``depths``, but also find out what the consumers of *queue* hold. This can take a few seconds."""

    async def find_held_content(self, queue: str) -> set[str] | None:
        """Return the message store objects that the unacknowledged messages of *queue* may refer to.

        ``None`` means that this is unknown. It can take a few seconds.
        """

    def describe_consumer_failure(self, queue: str) -> str:
        """Return why this process gets no messages from *queue* although the broker is up, or an empty string."""

    async def members(self, queues: Sequence[str]) -> Mapping[str, frozenset[str]]:
        """Return the cluster nodes that replicate each queue, including nodes that are down.

        Queues with unknown membership are omitted. This never raises and takes at most ten seconds.
        """

    async def broadcast(self, exchange: str, body: bytes, *, timeout_s: float) -> None:
        """Send a notification to all subscribers of *exchange*, including this process.

        Broadcasts can be lost and the embedded queue has none, so subscribers must also poll.

        Raises:
            BrokerUnavailable: The send failed or timed out.
        """

    def subscribe(self, exchange: str, on_broadcast: Callable[[bytes], None]) -> Consumer:
        """Call *on_broadcast* in the event loop with each broadcast's body; it must not block.

        Each time the subscription starts or reconnects, it gets an empty body to signal that broadcasts may have been
        missed.
        """

    async def close(self) -> None:
        """Disconnect, requeuing all unacknowledged messages."""
