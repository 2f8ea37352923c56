"""The broker port: what the queues promise, whichever adapter is behind them.

Two adapters fit it, ``mtaq.broker.rabbitmq`` and ``mtaq.broker.embedded``, and pass one suite of contract tests.
Every wait is bounded; every failure is a ``BrokerError``.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Final, Protocol

from mtaq.model.parcel import BrokerState, Consumed, Depth, Parcel, QueueSpec, Scanned, Waiting

NO_HEADERS: Mapping[str, bool] = MappingProxyType({})


class Removal(enum.Enum):
    """Has one member, so that it is told from a parcel by its type."""

    REMOVE = enum.auto()


#: For ``Choose``: the message is deleted, and nothing comes in its place.
REMOVE: Final = Removal.REMOVE

#: Says what is to be published instead of a message that waits; ``None`` leaves it where it is. Called in the event
#: loop; must not block, and must not fail on anything a stranger may have published.
Choose = Callable[[Waiting], Parcel | Removal | None]


class Consumer(Protocol):
    """One running consumption of a queue."""

    async def stop(self) -> None:
        """Take nothing more. What was handed out may still be settled until the broker is closed."""


class Broker(Protocol):
    """One process's access to the queues."""

    @property
    def state(self) -> BrokerState:
        """How the broker is now, without asking it: kept up to date by the adapter."""

    @property
    def node(self) -> str:
        """Where the queues are, without a password: of a cluster the node that is away, else those in use."""

    @property
    def trouble(self) -> str:
        """What is wrong while ``state`` is not ``UP``, for the operator."""

    @property
    def answered_at(self) -> float:
        """When it last confirmed or refused a publish, by the loop's clock; ``-inf`` for never.

        Infinity where ``state`` says all there is to know.
        """

    async def start(self) -> None:
        """Connect; afterwards the adapter reconnects by itself, consumers included.

        Raises:
            BrokerUnavailable: No broker answered in time.
        """

    async def declare(self, queues: Sequence[QueueSpec]) -> bool:
        """Create what is missing and verify the rest.

        Returns:
            Whether anything was created: a fresh quorum queue needs a moment before it survives a crash.

        Raises:
            TopologyMismatch: A queue exists with other arguments; the text names queue, argument and cure.
            BrokerUnavailable: As for ``start``.
        """

    async def publish(self, queue: str, parcel: Parcel, *, timeout_s: float, delay_s: float = 0.0) -> None:
        """Store *parcel* in *queue*; when this returns it is safe (confirmed by a majority, or synced to disk).

        Args:
            queue: Where it goes. A queue that does not exist is a failure, never a silent loss.
            parcel: What is published.
            timeout_s: Longest wait for the confirmation.
            delay_s: Seconds until it may be consumed; > 0 only for a queue declared with ``ladder=True``. Longer than
                the ladder's longest trip comes out early: the consumer looks at the time in the JSON and parks again.

        Raises:
            BrokerUnavailable: Not connected, blocked, lost meanwhile, or not confirmed in time. It may be stored
                nevertheless. ``QueueFull`` when the embedded queue keeps the rest of its disk for being emptied.
            UnconfirmedPublish: Refused or unroutable, or with properties that cannot be written.
            TooLarge: More than the broker takes.
        """

    def consume(self, queue: str, *, prefetch: int, on_message: Callable[[Consumed], None]) -> Consumer:
        """Hand each message of *queue* to *on_message*, at most *prefetch* unsettled at a time.

        *on_message* is called in the event loop and must not block; it may settle at once or any time later.
        Consumption survives a lost connection; what was unsettled then is handed out again with ``redelivered``.
        """

    async def scan(
        self,
        queue: str,
        choose: Choose,
        *,
        to: str | None = None,
        delayed: bool = False,
        most: int | None = None,
        again: Mapping[str, bool] = NO_HEADERS,
    ) -> Scanned:
        """Show each message that waits to *choose*, and publish what that returns in its place, due at once.

        What is published is safe before the message it replaces is given up: who dies in between leaves both, never
        none. What *choose* leaves keeps its place and its time; it may come out a second late, and be marked as
        redelivered. What comes in meanwhile may be seen or not. On RabbitMQ, a message that has been scanned many
        times may move to the back of its queue; see ``mtaq.broker.rabbitmq.delivery_limit``.

        Args:
            queue: Whose messages.
            to: Where they are published; ``None`` for *queue* itself.
            delayed: Those in the delay ladder of *queue*, instead of those in it.
            most: Look at no more than so many.
            again: Headers for what has to be published once more although *choose* leaves it. RabbitMQ can hold some
                hundred thousand messages that are left, and millions while none are taken; the others go to the end.

        Raises:
            BrokerUnavailable: The broker went away; what was moved until then is moved.
            UnconfirmedPublish: A queue does not exist.
        """

    async def depths(self, queues: Sequence[str]) -> Mapping[str, Depth | None]:
        """Return how many messages wait in each of *queues*; ``None`` for what does not exist.

        Raises:
            BrokerUnavailable: Not connected, or no answer.
        """

    async def members(self, queues: Sequence[str]) -> Mapping[str, frozenset[str]]:
        """Return the nodes of the cluster that keep each of *queues*, dead ones included.

        What cannot be known is left out, and nothing is raised: it takes ten seconds at most.
        """

    async def broadcast(self, exchange: str, body: bytes, *, timeout_s: float) -> None:
        """Hint something to every process that has subscribed to *exchange*, ourselves included.

        A hint may be lost, and the embedded queue carries none: listeners must find out by themselves as well.

        Raises:
            BrokerUnavailable: Not sent, or not in time.
        """

    def subscribe(self, exchange: str, on_notice: Callable[[bytes], None]) -> Consumer:
        """Hand the body of each hint to *on_notice*, which is called in the event loop and must not block.

        Survives a lost connection. Each time listening begins, *on_notice* gets an empty body: something may have been
        missed before.
        """

    async def close(self) -> None:
        """Stop; everything handed out and not settled goes back to its queue."""
