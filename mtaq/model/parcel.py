# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""What goes onto a queue and what comes off it: a JSON body with its AMQP properties.

Both adapters of the broker port (``mtaq.broker``) and both services speak in these.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, Protocol

#: Values of the AMQP ``type`` property.
INBOX_TYPE: Final = "mtaq.inbox.v1"
OUTBOX_TYPE: Final = "mtaq.outbox.v1"
RESULT_TYPE: Final = "mtaq.result.v1"
REPORT_TYPE: Final = "mtaq.report.v1"
DSN_TYPE: Final = "mtaq.dsn.v1"

#: AMQP header of what belongs to one trace (W3C Trace Context).
TRACE_HEADER: Final = "traceparent"

#: AMQP header of what a script has returned: when it took the message and when it returned it, in milliseconds since
#: 1970 with a dash between them.
SCRIPT_HEADER: Final = "script"

#: AMQP header of a result: ``delivered``, ``deferred`` or ``failed``.
OUTCOME_HEADER: Final = "outcome"

#: From this AMQP priority on a message is urgent: it passes what waits in the outbox.
URGENT: Final = 5
#: While others wait, so many urgent messages go before one of them.
URGENT_TURNS: Final = 4


def urgent_queue(outbox: str) -> str:
    """Return the name of the queue in which RabbitMQ keeps the urgent messages of *outbox*."""
    return f"{outbox}.urgent"


def is_part_of(name: str, outbox: str) -> bool:
    """Is *name* one of the queues that come with *outbox*: that of urgent messages, or a delay queue?"""
    return name == urgent_queue(outbox) or name.startswith(f"{outbox}.delay.")


@dataclass(frozen=True, slots=True, kw_only=True)
class Parcel:
    """One message to publish.

    Attributes:
        body: The JSON object, UTF-8, not compressed.
        type: AMQP ``type``: ``mtaq.inbox.v1`` and its siblings.
        correlation_id: Our ``message-id``, or empty when the message has none.
        publish_id: AMQP ``message_id``. ``None`` (nearly always) has the adapter make a fresh UUID. A fixed one names a
            publish that may have to be repeated after a crash and must then be recognised (delivery's retry copies).
        priority: AMQP ``priority``; 0 when there is none. From ``URGENT`` on it passes others in the outbox.
        headers: AMQP headers: ``traceparent``, the reason on ``rabbitmq-dead`` and the like.
        others: What another program said beyond that: ``Waiting.others``.
    """

    body: bytes
    type: str
    correlation_id: str = ""
    publish_id: str | None = None
    priority: int = 0
    headers: Mapping[str, str | int | bool] = field(default_factory=dict)
    others: bytes = b""


class Consumed(Protocol):
    """One message taken from a queue and not yet settled. Exactly one of ``ack`` and ``requeue`` ends it."""

    @property
    def queue(self) -> str:
        """Name of the queue it came from."""

    @property
    def body(self) -> bytes:
        """The JSON object, decompressed."""

    @property
    def redelivered(self) -> bool:
        """Has the broker handed it out before? That consumer may have acted on it."""

    @property
    def is_stale(self) -> bool:
        """Has the connection it came by been lost? Settling does nothing any more, and it is handed out again."""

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
        """AMQP headers that hold plain values."""

    def ack(self) -> None:
        """Settle it: the queue forgets it. Does not wait and does not fail.

        When the connection it came by is gone, nothing is acked and the broker will hand it out again, redelivered.
        """

    def requeue(self) -> None:
        """Give it back, to be handed out again soon, redelivered."""


class BrokerState(enum.Enum):
    """How the broker is, seen from this process."""

    UP = "up"
    BLOCKED = "blocked"  #: it takes nothing now (memory or disk alarm)
    SILENT = "silent"  #: it is there, and confirms nothing: a cluster without its majority, or a host that stands still
    DOWN = "down"


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueSpec:
    """A queue that must exist.

    Attributes:
        name: The queue's name.
        ladder: Also build the delay ladder ``<name>.delay.*`` that leads to it.
        dead_letter_to: Queue that takes what the broker gives up on (delivery limit); ``None`` for that queue itself.
        keeps_nothing: What is published there is confirmed like anything else, and dropped.
    """

    name: str
    ladder: bool = False
    dead_letter_to: str | None = None
    keeps_nothing: bool = False


class Waiting(Protocol):
    """One message that waits in a queue, or in the delay ladder of one."""

    @property
    def queue(self) -> str:
        """Name of the queue it is in; that of a rung, where there are such."""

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
        """AMQP headers that hold plain values."""

    @property
    def others(self) -> bytes:
        """What another program said beyond that, in AMQP's own form: other properties, and headers of any type."""

    @property
    def delay_s(self) -> float:
        """Seconds until it may be consumed; 0 when it may be now."""


def copied(waiting: Waiting, headers: Mapping[str, str | int | bool], *, type: str = "") -> Parcel:
    """Return *waiting* to be published again, with *headers* for its own, and with *type* if it has none."""
    return Parcel(
        body=waiting.body,
        type=waiting.type or type,
        correlation_id=waiting.correlation_id,
        publish_id=waiting.publish_id or None,
        priority=waiting.priority,
        headers=headers,
        others=waiting.others,
    )


@dataclass(frozen=True, slots=True)
class Scanned:
    """What looking through a queue came to.

    Attributes:
        seen: Messages looked at; one may have been looked at twice.
        moved: Of those, how many were published elsewhere, or removed.
        refused: Messages that were to be moved, and stayed because their new queue does not take them.
    """

    seen: int = 0
    moved: int = 0
    refused: int = 0

    def __add__(self, other: Scanned) -> Scanned:
        return Scanned(self.seen + other.seen, self.moved + other.moved, self.refused + other.refused)


@dataclass(frozen=True, slots=True)
class Depth:
    """How many messages wait in a queue.

    Attributes:
        ready: Messages that may be handed out now.
        consumers: Who takes them: processes, or consumers where the broker counts those.
        delayed: Messages in its delay ladder by rung, the lowest first, empty ones left out. The embedded queue has no
            rungs, and counts as if it had.
    """

    ready: int
    consumers: int
    delayed: Mapping[int, int] = field(default_factory=dict)
