"""Revise every message in a queue, with bounded memory in the broker; see ``Broker.revise``.

RabbitMQ shows a message only when all those before it are consumed, and keeps each unacknowledged one in memory. So
each batch is republished to the back of the queue and acknowledged. After a full turn the order is the same, and the
delivery counts start afresh. A queue that fits in one batch is left in place if nothing in it changes.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import uuid
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace

from aiormq.channel import Channel

from mtaq.broker.options import BrokerOptions
from mtaq.broker.port import REVISION_BATCH_SIZE, Reviser
from mtaq.broker.rabbitmq.content import GZIP, MAX_INFLATION_RATIO, inflate
from mtaq.broker.rabbitmq.delivery_limit import DeliveryLimitGuard, delivery_count
from mtaq.broker.rabbitmq.holding import RawDelivery, ScanChannel
from mtaq.broker.rabbitmq.link import AmqpLink, translate_errors
from mtaq.broker.rabbitmq.publish import Publisher
from mtaq.broker.rabbitmq.scan import PUBLISH_TIMEOUT_S, RabbitMQScannedMessage
from mtaq.broker.rabbitmq.topology import Topology
from mtaq.broker.rabbitmq.wire import Wire
from mtaq.model.amqp_headers import PRIORITY_HEADER, REDELIVERED_HEADER, RENEWED_BY_HEADER, SCAN, Headers
from mtaq.model.errors import BrokerUnavailable, UnconfirmedPublish
from mtaq.model.queue_message import QueueDepth, QueueMessage, copy_for_republish
from mtaq.runtime.tasks import wait_for_event

#: A batch ends early after this long without a delivery, because another consumer has taken the rest.
_IDLE_S = 5.0
_REQUEUE_POLL_S, _MAX_REQUEUE_POLLS = 0.02, 100
_LARGE_BODY_BYTES = 256 * 1024


class _Window:
    """One consumer, which holds the first *size* messages of a queue. Other readers can tell that it is there."""

    def __init__(self, channel: Channel, wire: Wire, size: int) -> None:
        self._size = size
        self._held: dict[int, RawDelivery] = {}
        self._has_changed = asyncio.Event()
        self.channel = ScanChannel(channel, wire, size, self._receive, self._has_changed.set, is_last=False)

    async def fill(self) -> list[RawDelivery]:
        """Wait until the window is full or no more messages arrive, and return its messages."""
        while len(self._held) < self._size and not self.channel.is_closed:
            self._has_changed.clear()
            await wait_for_event(self._has_changed, _IDLE_S)
            if not self._has_changed.is_set():
                break
        if self.channel.is_closed:
            raise BrokerUnavailable("a channel was closed")
        return list(self._held.values())

    def ack(self, deliveries: Sequence[RawDelivery]) -> None:
        """Acknowledge messages, which makes room for the next ones."""
        for delivery in deliveries:
            del self._held[delivery.tag]
            self.channel.ack(delivery.tag)
        self.channel.settle()

    def _receive(self, channel: ScanChannel, delivery: RawDelivery) -> None:
        channel.hold(delivery, None)
        self._held[delivery.tag] = delivery
        self._has_changed.set()


class QueueReviser:
    """Implements ``Broker.revise``."""

    def __init__(
        self,
        publish_link: AmqpLink,
        consume_link: AmqpLink,
        topology: Topology,
        guard: DeliveryLimitGuard,
        options: BrokerOptions,
    ) -> None:
        self._consume_link = consume_link
        self._topology = topology
        self._guard = guard
        # Only the default exchange is certain to route a copy to the same queue and to no other.
        options = replace(options, exchange="", throttle=2 * REVISION_BATCH_SIZE)
        self._publisher = Publisher(publish_link, topology, options, unit_s=1.0)
        self._limit_bytes = MAX_INFLATION_RATIO * options.max_size_bytes

    async def revise(self, queue: str, revise_batch: Reviser) -> int | None:
        """See ``Broker.revise``."""
        depth = await self._topology.depth(queue)
        if depth is None:
            raise UnconfirmedPublish(f"queue {queue} does not exist")
        if depth.consumers:
            return None
        if not depth.ready:
            return 0
        self._guard.check_preview_allowed(queue)
        seen_count = await self._turn(queue, depth, revise_batch)
        for _ in range(_MAX_REQUEUE_POLLS):  # or the next reader could miss the messages that are being requeued
            after = await self._topology.depth(queue)
            if after is None or (not after.consumers and after.ready >= depth.ready):
                break
            await asyncio.sleep(_REQUEUE_POLL_S)
        return seen_count

    async def _turn(self, queue: str, depth: QueueDepth, revise_batch: Reviser) -> int:
        """Revise the first ``depth.ready`` messages, and return how many there were."""
        renewal_count, turn_id, seen_count = await self._guard.renewal_count(queue), uuid.uuid4().hex, 0
        async with self._open_window(queue, min(REVISION_BATCH_SIZE, depth.ready)) as window:
            while True:
                # This also follows the last batch: the refill proves that the acks were applied, which a close doesn't.
                held = await window.fill()
                batch = [item for item in held if RENEWED_BY_HEADER.read(item.properties.headers) != turn_id]
                if not (batch := batch[: depth.ready - seen_count]):
                    return seen_count
                messages = [self._to_scanned_message(queue, delivery) for delivery in batch]
                additions = await revise_batch(messages)
                seen_count += len(batch)
                # Renewing them all at once, before a scan renews only the oldest, keeps their order.
                is_worn = any(delivery_count(delivery.properties) + 1 >= renewal_count for delivery in batch)
                if len(batch) == depth.ready and not is_worn and not any(additions):
                    return seen_count
                if window.channel.is_closed:
                    raise BrokerUnavailable(f"revising {queue}: a channel was closed")
                copies = [_copy_with(*pair, turn_id) for pair in zip(messages, additions, strict=True)]
                errors = await self._publish_in_order(queue, copies)
                window.ack([delivery for delivery, error in zip(batch, errors, strict=True) if error is None])
                for error in filter(None, errors):
                    raise error

    async def _publish_in_order(self, queue: str, copies: Sequence[QueueMessage]) -> list[BaseException | None]:
        """Return the error of each publish. Large messages go alone, or others could overtake them."""
        results: list[BaseException | None] = []
        for is_large, run in itertools.groupby(copies, lambda copy: len(copy.body) > _LARGE_BODY_BYTES):
            for group in [[copy] for copy in run] if is_large else [list(run)]:
                publishes = [self._publisher.publish(queue, copy, timeout_s=PUBLISH_TIMEOUT_S) for copy in group]
                results += await asyncio.gather(*publishes, return_exceptions=True)
        return results

    @contextlib.asynccontextmanager
    async def _open_window(self, queue: str, size: int) -> AsyncIterator[_Window]:
        """Consume *queue*. The messages that are not acknowledged return to its head at the end."""
        await self._consume_link.open()
        with translate_errors(f"reading {queue}"):
            window = _Window(*await self._consume_link.channel_with_wire(confirms=False), size)
        try:
            with translate_errors(f"reading {queue}"):
                await window.channel.start(queue)
            yield window
        finally:
            with contextlib.suppress(BrokerUnavailable), translate_errors("closing a channel"):
                await window.channel.close()

    def _to_scanned_message(self, queue: str, delivery: RawDelivery) -> RabbitMQScannedMessage:
        body = delivery.body
        if delivery.properties.content_encoding == GZIP:
            body = inflate(body, limit_bytes=self._limit_bytes)
        return RabbitMQScannedMessage(queue, delivery.properties, body)


def _copy_with(message: RabbitMQScannedMessage, added_headers: Headers, turn_id: str) -> QueueMessage:
    headers = SCAN.keep_headers(message.headers) | dict(added_headers)
    headers |= REDELIVERED_HEADER.write() | RENEWED_BY_HEADER.write(turn_id)
    if message.priority:  # as an AMQP property, it would put the copy ahead of the messages that are still to come
        headers |= PRIORITY_HEADER.write(message.priority)
    return replace(copy_for_republish(message, headers), priority=0)
