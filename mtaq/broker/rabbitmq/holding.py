"""A channel that holds unacknowledged messages for the duration of a scan; see ``broker.rabbitmq.scan``."""

from __future__ import annotations

import time
import uuid
from array import array
from collections.abc import Callable
from typing import NamedTuple

from aiormq.channel import Channel

from mtaq.broker.rabbitmq.consume import ignore_delivery
from mtaq.broker.rabbitmq.deliveries import DeliveryAssembler
from mtaq.broker.rabbitmq.frames import DELIVER, METHOD, ContentProperties, ack_frame, read_routing_key, requeue_frame
from mtaq.broker.rabbitmq.ledger import AckLedger, Settlement
from mtaq.broker.rabbitmq.link import RPC_TIMEOUT_S
from mtaq.broker.rabbitmq.wire import Wire

#: Maximum wait for deliveries that are already in transit.
MAX_IDLE_S = 60.0
#: Publish times have one-second resolution, and a message that was requeued too early waits before the next try.
_EXPIRY_MARGIN_S, _REQUEUE_RETRY_S = 1.2, 0.5

DelaySchedule = tuple[float, float]
"""The Unix times at which a message leaves its current delay queue and reaches its target."""


class RawDelivery(NamedTuple):
    """A raw delivery received during a scan."""

    tag: int
    redelivered: bool
    routing_key: str
    properties: ContentProperties
    body: bytes


class ScanChannel:
    """A channel with one consumer and the messages that it holds."""

    def __init__(
        self,
        channel: Channel,
        wire: Wire,
        prefetch: int,
        on_delivery: Callable[[ScanChannel, RawDelivery], None],
        on_close: Callable[[], None],
        *,
        is_last: bool,
    ) -> None:
        self._channel = channel
        self._is_last_channel = is_last
        self._wire = wire.for_channel(channel)
        self._prefetch = prefetch
        self._on_delivery = on_delivery
        self._assembler = DeliveryAssembler(self._receive)
        self._routing_key = ""
        self._consumer_tag = f"mtaq.scan.{uuid.uuid4()}"
        self._is_stopped = False
        self._is_cancelled = False  # the broker has confirmed the stop
        self._held_count = 0
        self._held_tags = _HeldTags()
        self._acks = _PendingAcks()
        self._tags_to_ack_after_stop: list[int] = []
        wire.set_handler(channel.number, self._handle_frame)
        channel.closing.add_done_callback(lambda _: on_close())

    @property
    def is_closed(self) -> bool:
        """Whether the channel has closed, releasing its messages."""
        return self._wire.is_closed

    @property
    def held_count(self) -> int:
        """The number of unacknowledged messages that this channel holds."""
        return self._held_count

    @property
    def is_full(self) -> bool:
        """Whether the channel is close enough to its prefetch limit to switch to a new one.

        RabbitMQ reorders deliveries in transit to a cancelled consumer, so a channel without acks fills its whole
        prefetch first. The last channel keeps spare capacity for the remaining messages.
        """
        use_full_prefetch = self._acks.is_unused and not self._is_last_channel
        return self._held_count >= (self._prefetch if use_full_prefetch else 0.75 * self._prefetch)

    async def start(self, queue: str) -> None:
        """Start consuming *queue*."""
        async with self._wire.rpc_timeout(RPC_TIMEOUT_S):
            await self._channel.basic_qos(prefetch_count=self._prefetch)
            await self._channel.basic_consume(queue, ignore_delivery, consumer_tag=self._consumer_tag)

    async def stop(self) -> None:
        """Cancel the consumer but keep the held messages."""
        if self._is_stopped:
            return
        self._is_stopped = True
        async with self._wire.rpc_timeout(RPC_TIMEOUT_S):
            await self._channel.basic_cancel(self._consumer_tag)
        self._is_cancelled = True
        self._held_count -= len(self._tags_to_ack_after_stop)
        while self._tags_to_ack_after_stop:
            self.ack(self._tags_to_ack_after_stop.pop())
        self.settle()

    async def round_trip(self) -> None:
        """Make a round trip to the broker, so that all deliveries in transit have arrived."""
        async with self._wire.rpc_timeout(MAX_IDLE_S):
            await self._channel.basic_qos(prefetch_count=1)

    async def close(self) -> None:
        """Close the channel, requeuing the held messages. Raises aiormq's exceptions.

        RabbitMQ forwards 32 of a channel's acks to a quorum queue at a time, and drops those still buffered when the
        channel closes. The ``basic.cancel`` reply confirms that the forwarded acks are written, and one more round trip
        ensures that the rest are forwarded.
        """
        self._wire.flush()
        if not self.is_closed:
            await self.stop()
            await self.round_trip()
        await self._wire.close()

    def hold(self, delivery: RawDelivery, schedule: DelaySchedule | None) -> None:
        """Hold a message until the scan ends or its delay queue's TTL expires."""
        self._held_count += 1
        self._acks.disable_multiple()
        if schedule is not None:
            earliest_requeue_at = time.time() + _REQUEUE_RETRY_S if delivery.redelivered else 0.0
            self._held_tags.add(delivery.tag, max(schedule[0] + _EXPIRY_MARGIN_S, earliest_requeue_at))

    def ack(self, tag: int) -> None:
        """Acknowledge a message that has been safely moved."""
        if self._acks.add(tag) >= max(self._prefetch // 8, 1):
            self.settle()

    def ack_after_stop(self, tag: int) -> None:
        """Acknowledge a message once the consumer is cancelled, so that the ack does not fetch another message.

        A message that is in transit when the scan ends is requeued unseen, which counts against its delivery limit.
        """
        if self._is_cancelled:
            self.ack(tag)
        else:
            self._held_count += 1
            self._acks.disable_multiple()
            self._tags_to_ack_after_stop.append(tag)

    def settle(self) -> None:
        """Send pending acks, and requeue expired messages so that the broker dead-letters them to the next queue.

        Acks are batched because each frame costs an entry in the queue's Raft log.
        """
        channel_number, due_tags, acks = self._channel.number, self._held_tags.pop_due(time.time()), self._acks.drain()
        self._held_count -= len(due_tags)
        self._wire.write(*(ack_frame(channel_number, ack.delivery_tag, multiple=ack.multiple) for ack in acks))
        self._wire.write(*(requeue_frame(channel_number, tag) for tag in due_tags))

    def _handle_frame(self, frame_type: int, payload: bytes) -> bool:
        if frame_type == METHOD and payload[:4] == DELIVER:
            self._routing_key = read_routing_key(payload)
        return self._assembler.handle_frame(frame_type, payload)

    def _receive(self, tag: int, redelivered: bool, properties: ContentProperties, body: bytes) -> None:
        self._on_delivery(self, RawDelivery(tag, redelivered, self._routing_key, properties, body))


class _HeldTags:
    """The delivery tags of held messages, each with the time to requeue it. Uses 16 bytes per message."""

    def __init__(self) -> None:
        self._tags = array("Q")
        self._requeue_times = array("d")
        self._first_index = 0

    def add(self, tag: int, requeue_at: float) -> None:
        """Add a delivery tag and its requeue time. Tags must be added in roughly ascending order of time."""
        self._tags.append(tag)
        self._requeue_times.append(requeue_at)

    def pop_due(self, now: float) -> list[int]:
        """Remove and return the delivery tags of the messages that are due to be requeued."""
        start = self._first_index
        while self._first_index < len(self._requeue_times) and self._requeue_times[self._first_index] <= now:
            self._first_index += 1
        return list(self._tags[start : self._first_index])


class _PendingAcks:
    """Acks that have not been sent yet. They are merged using AMQP's ``multiple`` flag while no message is held."""

    def __init__(self) -> None:
        self._ledger: AckLedger | None = AckLedger()
        self._pending_settlements: list[Settlement] = []
        self._ack_count = 0
        self.is_unused = True  #: no ack has ever been added

    def add(self, tag: int) -> int:
        """Queue an ack and return the number pending."""
        if self._ledger is None:
            self._pending_settlements.append(Settlement(tag))
        else:
            self._ledger.settle(tag, requeue=False)
        self._ack_count += 1
        self.is_unused = False
        return self._ack_count

    def disable_multiple(self) -> None:
        """Stop using AMQP's ``multiple`` flag, which would also acknowledge held messages."""
        if self._ledger is not None:
            self._pending_settlements = self._ledger.drain()
            self._ledger = None

    def drain(self) -> list[Settlement]:
        """Remove and return the pending acks."""
        if self._ledger is not None:
            self._pending_settlements = self._ledger.drain()
        pending, self._pending_settlements, self._ack_count = self._pending_settlements, [], 0
        return pending
