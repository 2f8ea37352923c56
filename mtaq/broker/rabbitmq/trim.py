"""Delete the oldest messages of a queue that has no consumer; see ``Broker.trim``.

A trim takes a batch from the head of the queue, and only then counts the messages that are still ready. That count
excludes whatever another process holds, so concurrent trims need no lock: each deletes only messages that have enough
others behind them.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence

from mtaq.broker.rabbitmq.content import GZIP, inflate
from mtaq.broker.rabbitmq.delivery_limit import DeliveryLimitGuard, delivery_count
from mtaq.broker.rabbitmq.holding import RawDelivery, ScanChannel
from mtaq.broker.rabbitmq.link import AmqpLink, translate_errors
from mtaq.broker.rabbitmq.scan import MAX_PREFETCH, MIN_PREFETCH, PREFETCH_BYTES, RabbitMQScannedMessage
from mtaq.broker.rabbitmq.topology import Topology
from mtaq.model.errors import BrokerUnavailable
from mtaq.model.queue_message import ScanCounts, ScannedMessage
from mtaq.runtime.tasks import wait_for_event

#: The messages that stay are held in place for this many batches. Those of later batches move to the back of the queue.
MAX_HELD_BATCHES = 10
#: A batch does not fill up if another process takes the messages.
_BATCH_TIMEOUT_S = 10.0
_CLOSE_TIMEOUT_S = 30.0
_REQUEUE_POLL_S, _MAX_REQUEUE_POLLS = 0.02, 100


class QueueTrim:
    """One trim of one queue."""

    def __init__(
        self, queue: str, link: AmqpLink, topology: Topology, guard: DeliveryLimitGuard, *, limit_bytes: int
    ) -> None:
        self._queue = queue
        self._link = link
        self._topology = topology
        self._guard = guard
        self._limit_bytes = limit_bytes
        self._channels: list[ScanChannel] = []

    async def run(self, keep: int, is_expendable: Callable[[ScannedMessage], bool]) -> ScanCounts:
        """Examine the messages that are older than the newest *keep*, and delete the expendable ones."""
        depth = await self._topology.depth(self._queue)
        if depth is None or depth.consumers or depth.ready <= keep:
            return ScanCounts()
        await self._link.open()
        try:
            with translate_errors(f"trimming {self._queue}"):
                return await self._trim(depth.ready - keep, keep, is_expendable)
        finally:
            with contextlib.suppress(BrokerUnavailable), translate_errors("closing a channel"):
                async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                    for channel in self._channels:  # in order, which restores the order of their messages
                        await channel.close()
            await self._wait_until_requeued(keep + sum(channel.held_count for channel in self._channels[:-1]))

    async def _wait_until_requeued(self, min_ready_count: int) -> None:
        """Wait briefly until the queue has the held messages again, which happens after their channels have closed."""
        for _ in range(_MAX_REQUEUE_POLLS if self._channels else 0):
            await asyncio.sleep(_REQUEUE_POLL_S)
            depth = await self._topology.depth(self._queue)
            if depth is None or (not depth.consumers and depth.ready >= min_ready_count):
                return

    async def _trim(self, excess: int, keep: int, is_expendable: Callable[[ScannedMessage], bool]) -> ScanCounts:
        self._guard.check_preview_allowed(self._queue)
        renewal_count = await self._guard.renewal_count(self._queue)
        counts, batch_size, is_settled = ScanCounts(), MIN_PREFETCH, True
        while counts.seen < excess and is_settled:
            batch = await self._take_batch(min(batch_size, excess - counts.seen))
            surplus = batch[: await self._count_surplus(len(batch), keep)]
            expendable_tags = {item.tag for item in surplus if is_expendable(self._to_scanned_message(item))}
            counts += ScanCounts(len(surplus), len(expendable_tags))
            may_hold = len(self._channels) <= MAX_HELD_BATCHES
            is_settled = await self._settle(batch, expendable_tags, renewal_count if may_hold else 0)
            if not batch or len(surplus) < len(batch):
                break
            average_bytes = sum(len(delivery.body) for delivery in batch) // len(batch)
            batch_size = min(max(PREFETCH_BYTES // max(average_bytes, 1), 1), MAX_PREFETCH)
        if self._channels:
            # Closing a channel drops the acks that it still buffers. Once a later consumer is cancelled, it has none.
            await self._channels[-1].round_trip()
            await self._settle(await self._take_batch(1), set(), renewal_count)
        if not is_settled:
            raise BrokerUnavailable(f"{self._queue} has other mail that could not be moved to the back of the queue")
        return counts

    async def _count_surplus(self, taken_count: int, keep: int) -> int:
        """Return how many of the messages just taken have *keep* others behind them; none if a consumer has come."""
        depth = await self._topology.depth(self._queue)
        if depth is None or depth.consumers > len(self._channels):  # a channel that holds messages counts as one
            return 0
        return max(taken_count + depth.ready - keep, 0)

    async def _take_batch(self, count: int) -> list[RawDelivery]:
        """Take up to *count* messages on a new channel, and stop consuming, so that acks fetch no further ones."""
        batch: list[RawDelivery] = []
        is_done = asyncio.Event()

        def receive(_: ScanChannel, delivery: RawDelivery) -> None:
            batch.append(delivery)
            if len(batch) >= count:
                is_done.set()

        amqp_channel, wire = await self._link.channel_with_wire(confirms=False)
        channel = ScanChannel(amqp_channel, wire, count, receive, is_done.set, is_last=False)
        self._channels.append(channel)
        await channel.start(self._queue)
        await wait_for_event(is_done, _BATCH_TIMEOUT_S)
        await channel.stop()
        taken = batch.copy()
        batch.clear()  # the channel may stay open, and must not keep the bodies in memory
        return taken

    async def _settle(self, batch: Sequence[RawDelivery], expendable_tags: set[int], renewal_count: float) -> bool:
        """Delete the expendable messages of the latest batch, and hold the others.

        Those that were delivered *renewal_count* times are republished instead. Return whether that succeeded.
        """
        worn = [
            item
            for item in batch
            if item.tag not in expendable_tags and delivery_count(item.properties) >= renewal_count
        ]
        confirms = await asyncio.gather(*(self._guard.renew(self._to_scanned_message(item), "") for item in worn))
        done_tags = expendable_tags | {item.tag for item, is_sent in zip(worn, confirms, strict=True) if is_sent}
        channel = self._channels[-1]
        for delivery in batch:
            if delivery.tag in done_tags:
                channel.ack(delivery.tag)
            else:
                channel.hold(delivery, None)
        channel.settle()
        if not channel.held_count:
            await self._channels.pop().close()
        return all(confirms)

    def _to_scanned_message(self, delivery: RawDelivery) -> RabbitMQScannedMessage:
        body = delivery.body
        if delivery.properties.content_encoding == GZIP:
            body = inflate(body, limit_bytes=self._limit_bytes)
        return RabbitMQScannedMessage(self._queue, delivery.properties, body)
