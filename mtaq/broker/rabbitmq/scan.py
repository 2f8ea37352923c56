"""Scan a queue or its delay ladder, moving or deleting selected messages.

RabbitMQ has no random access, so a scan consumes everything and holds unselected messages unacknowledged. Closing the
channel then restores them to the head of a quorum queue (provided that it has a delivery limit, as ours do) with their
order and remaining TTL. Requeuing them one by one would reorder them and redeliver them immediately.

Each ack costs a search of the channel's held messages, so the scan rotates through channels, using larger ones while
nothing is acked. They are closed in order; after a crash the order is arbitrary and some messages may be late.

A held message cannot expire, so it is requeued when it is due. Rungs are scanned from the top because messages only
move down. If the channels are full, further messages are republished with their remaining delay. Only delivery tags and
bodies being published stay in memory.

Every scan counts against the queue's delivery limit; ``delivery_limit`` explains how messages are kept below it.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
import uuid
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from mtaq.broker.port import REMOVE, ScanSelector
from mtaq.broker.rabbitmq.content import GZIP, application_headers, inflate
from mtaq.broker.rabbitmq.delivery_limit import DeliveryLimitGuard, delivery_count
from mtaq.broker.rabbitmq.extra_properties import extract_extra_properties
from mtaq.broker.rabbitmq.frames import ContentProperties
from mtaq.broker.rabbitmq.holding import MAX_IDLE_S, DelaySchedule, RawDelivery, ScanChannel
from mtaq.broker.rabbitmq.ladder import RUNGS, delay_schedule, rung_name
from mtaq.broker.rabbitmq.link import AmqpLink, translate_errors
from mtaq.broker.rabbitmq.topology import Topology
from mtaq.model.amqp_headers import RENEWED_BY_HEADER, SCAN
from mtaq.model.errors import BrokerUnavailable, UnconfirmedPublish
from mtaq.model.queue_message import (
    OUTBOX_TYPE,
    URGENT_PRIORITY,
    QueueDepth,
    QueueMessage,
    ScanCounts,
    copy_for_republish,
    urgent_queue,
)
from mtaq.runtime.tasks import wait_for_event

#: Messages that are due within this time are not scanned.
MIN_SCANNED_DELAY_S = 4.0
#: A channel's prefetch is as many messages as fit in ``PREFETCH_BYTES``, within these bounds.
MAX_PREFETCH, MAX_READ_ONLY_PREFETCH, MIN_PREFETCH = 1000, 20_000, 50
PREFETCH_BYTES = 32 * 1024 * 1024
MAX_CHANNELS = 400

PUBLISH_TIMEOUT_S = 30.0
#: After this long without a delivery, check whether the queue is empty. If it is not but stays silent for
#: ``MAX_IDLE_S``, another consumer has the messages.
IDLE_S = 0.5
_POLL_INTERVAL_S = 0.2
_CLOSE_TIMEOUT_S = 30.0
_REQUEUE_POLL_S, _MAX_REQUEUE_POLLS = 0.02, 100


@dataclass(frozen=True, slots=True, kw_only=True)
class ScanRequest:
    """The arguments of ``Broker.scan``, plus adapter settings.

    Attributes:
        queue: The queue to scan, or the ladder's target queue.
        limit_bytes: Maximum decompressed body size.
        unit_s: The ladder's shortest delay.
    """

    queue: str
    select: ScanSelector
    destination: str | None
    limit: int | None
    republish_headers: Mapping[str, bool]
    limit_bytes: int
    unit_s: float
    max_held: float = math.inf


class RabbitMQScannedMessage(NamedTuple):
    """A ``ScannedMessage`` from RabbitMQ."""

    queue: str
    properties: ContentProperties
    body: bytes
    min_priority: int = 0
    delay_s: float = 0.0

    @property
    def type(self) -> str:
        """AMQP ``type``."""
        return self.properties.type

    @property
    def correlation_id(self) -> str:
        """AMQP ``correlation_id``."""
        return self.properties.correlation_id

    @property
    def publish_id(self) -> str:
        """AMQP ``message_id``."""
        return self.properties.message_id

    @property
    def priority(self) -> int:
        """The priority set by the publisher; at least ``URGENT_PRIORITY`` for messages in the urgent queue."""
        return max(self.properties.priority, self.min_priority)

    @property
    def headers(self) -> Mapping[str, str | int | bool]:
        """The publisher's headers."""
        return application_headers(self.properties.headers)

    @property
    def queued_at(self) -> float | None:
        """AMQP ``timestamp``."""
        return self.properties.timestamp or None

    @property
    def extra_properties(self) -> bytes:
        """Properties and headers that mtaq does not model."""
        return extract_extra_properties(self.properties)


class QueueScanner:
    """Scans the queues of one broker."""

    def __init__(
        self, link: AmqpLink, topology: Topology, publish: Callable[..., Awaitable[None]], guard: DeliveryLimitGuard
    ) -> None:
        self._guard = guard
        self._link = link
        self._topology = topology
        self._publish = publish

    async def scan_queue(self, request: ScanRequest) -> ScanCounts:
        """Scan the ready messages. For an outbox, the urgent queue comes first and the host queues last."""
        depth = await self._topology.depth(request.queue)
        if depth is None:
            raise UnconfirmedPublish(f"queue {request.queue} does not exist")
        if not await self._topology.has_ladder(request.queue):
            return await self._scan_queues(request, {request.queue: depth}, ScanCounts())
        urgent_queue_name = urgent_queue(request.queue)
        depths = {urgent_queue_name: await self._topology.depth(urgent_queue_name), request.queue: depth}
        total_counts = await self._scan_queues(request, depths, ScanCounts())
        # Counted only now, because mail moves on to these queues during the scan.
        return await self._scan_queues(request, await self._topology.host_queue_depths(request.queue), total_counts)

    async def _scan_queues(
        self, request: ScanRequest, depths: Mapping[str, QueueDepth | None], total_counts: ScanCounts
    ) -> ScanCounts:
        """Scan several queues in turn until the request's message limit is reached; return the updated totals."""
        for queue, depth in depths.items():
            if depth is not None:
                remaining_count = None if request.limit is None else request.limit - total_counts.seen
                total_counts += await self._scan(request, queue, None, depth, remaining_count)
        return total_counts

    async def scan_ladder(self, request: ScanRequest) -> ScanCounts:
        """Scan the delay queues, longest delay first."""
        total_counts = ScanCounts()
        for rung_number in reversed(range(RUNGS)):
            remaining_count = None if request.limit is None else request.limit - total_counts.seen
            if 2 ** (rung_number + 1) * request.unit_s <= MIN_SCANNED_DELAY_S or remaining_count == 0:
                break
            name = rung_name(request.queue, rung_number)
            depth = await self._topology.depth(name)
            if depth is None:
                raise UnconfirmedPublish(f"queue {request.queue} has no delay queues")
            if depth.ready:
                total_counts += await self._scan(request, name, rung_number, depth, remaining_count)
        return total_counts

    async def _scan(
        self, request: ScanRequest, queue: str, rung: int | None, depth: QueueDepth, limit: int | None
    ) -> ScanCounts:
        await self._link.open()
        expected_count = depth.ready if limit is None else min(depth.ready, limit)
        if not expected_count:
            return ScanCounts()
        if limit is not None:
            self._guard.check_preview_allowed(queue)
        renewal_count = await self._guard.renewal_count(queue)
        scan = _Scan(
            request,
            queue,
            rung,
            expected_count,
            link=self._link,
            publish=self._publish,
            guard=self._guard,
            renewal_count=renewal_count,
        )
        try:
            with translate_errors(f"scanning {queue}"):
                await scan.run(lambda: self._is_empty(queue))
        finally:
            await scan.close()
        await self._wait_until_requeued(queue, depth.consumers, scan.held_count)
        return scan.counts()

    async def _wait_until_requeued(self, queue: str, consumer_count: int, held_count: int) -> None:
        """Wait briefly for the scanned messages to reappear in the queue, unless other consumers may take them."""
        for _ in range(_MAX_REQUEUE_POLLS):
            depth = await self._topology.depth(queue)
            if depth is None or (depth.consumers <= consumer_count and (consumer_count or depth.ready >= held_count)):
                return
            await asyncio.sleep(_REQUEUE_POLL_S)

    async def _is_empty(self, queue: str) -> bool:
        depth = await self._topology.depth(queue)
        # We are a consumer, so a count of zero means that the figures are unreliable.
        return depth is None or (depth.ready == 0 and depth.consumers > 0)


class _Scan:
    """A single pass over one queue."""

    def __init__(
        self,
        request: ScanRequest,
        queue: str,
        rung: int | None,
        expected_count: int,
        *,
        link: AmqpLink,
        publish: Callable[..., Awaitable[None]],
        guard: DeliveryLimitGuard,
        renewal_count: float,
    ) -> None:
        self._id = uuid.uuid4().hex
        self._guard = guard
        self._renewal_threshold = renewal_count
        self._renewed_count = 0
        self._request = request
        self._queue = queue
        self._rung = rung
        self._expected_count = expected_count
        self._link = link
        self._publish = publish
        self._loop = asyncio.get_running_loop()
        self._channels: list[ScanChannel] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._failure: Exception | None = None
        self._state_changed = asyncio.Event()
        self._seen_count = self._moved_count = self._rejected_count = 0
        self._seen_bytes = 0
        self._last_delivery_at = self._loop.time()

    def counts(self) -> ScanCounts:
        """Return the scan's counts."""
        return ScanCounts(self._seen_count, self._moved_count, self._rejected_count)

    @property
    def held_count(self) -> int:
        """The number of unacknowledged messages that this scan holds."""
        return sum(scan_channel.held_count for scan_channel in self._channels)

    async def run(self, is_empty: Callable[[], Awaitable[bool]]) -> None:
        """Scan the queue and wait for pending publishes."""
        while not await self._is_done(is_empty):
            if any(scan_channel.is_closed for scan_channel in self._channels):
                raise BrokerUnavailable(f"scanning {self._queue}: a channel was closed")
            if not self._channels or (self._channels[-1].is_full and len(self._channels) < MAX_CHANNELS):
                await self._open_next_channel()
            await wait_for_event(self._state_changed, _POLL_INTERVAL_S)
            self._state_changed.clear()
            for scan_channel in self._channels:
                scan_channel.settle()
        await self._stop_if_renewing()
        if self._tasks:
            await asyncio.wait(self._tasks)
        if self._failure is not None:
            raise self._failure

    async def close(self) -> None:
        """Close the channels, requeuing all held messages."""
        self._expected_count = self._seen_count  # only hold any further deliveries
        with contextlib.suppress(BrokerUnavailable), translate_errors("cancelling a consumer"):
            await self._stop_if_renewing()
        self._renewal_threshold = math.inf  # too late to acknowledge the original
        if self._tasks:  # let pending moves finish and ack, or they would be duplicated
            _, unfinished_tasks = await asyncio.wait(self._tasks, timeout=PUBLISH_TIMEOUT_S)
            for task in unfinished_tasks:
                task.cancel()
        for scan_channel in self._channels:  # send all acks first, because closing is slow
            scan_channel.settle()
        with contextlib.suppress(BrokerUnavailable), translate_errors("closing a channel"):
            async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                for scan_channel in self._channels:  # or the last channel would receive requeued messages out of order
                    await scan_channel.stop()
                for scan_channel in self._channels:
                    await scan_channel.close()

    async def _stop_if_renewing(self) -> None:
        """Cancel the consumer if this scan has republished messages to reset their delivery count.

        Their originals are acknowledged only after that.
        """
        if self._renewed_count and not self._channels[-1].is_closed:
            await self._channels[-1].stop()

    async def _is_done(self, is_empty: Callable[[], Awaitable[bool]]) -> bool:
        if self._failure is not None or self._seen_count >= self._expected_count:
            return True
        if self.held_count >= self._request.max_held:
            return True
        last_delivery_at = self._last_delivery_at
        idle_s = self._loop.time() - last_delivery_at
        if idle_s < IDLE_S or self._tasks or not self._channels:
            return False
        if idle_s >= MAX_IDLE_S:
            return True
        if not await is_empty():
            return False
        # Deliveries may still be in transit; a round trip flushes them.
        await self._channels[-1].round_trip()
        return self._last_delivery_at == last_delivery_at

    async def _open_next_channel(self) -> None:
        """Continue the scan on a new channel."""
        channel, wire = await self._link.channel_with_wire(confirms=False)
        average_bytes = self._seen_bytes // max(self._seen_count, 1)
        max_prefetch_by_size = PREFETCH_BYTES // max(average_bytes, 1)
        limit = (
            MAX_READ_ONLY_PREFETCH
            if self._channels and not (self._moved_count or self._renewed_count)
            else MAX_PREFETCH
        )
        prefetch = min(max(max_prefetch_by_size, MIN_PREFETCH), limit, self._expected_count - self._seen_count)
        is_last = len(self._channels) + 1 >= MAX_CHANNELS
        scan_channel = ScanChannel(channel, wire, prefetch, self._receive, self._state_changed.set, is_last=is_last)
        previous_channels = self._channels[-1:]
        self._channels.append(scan_channel)  # before deliveries arrive, so that the last channel never fills up
        for previous_channel in previous_channels:  # stop it first to preserve the message order
            await previous_channel.stop()
        await scan_channel.start(self._queue)
        self._last_delivery_at = self._loop.time()

    def _receive(self, scan_channel: ScanChannel, delivery: RawDelivery) -> None:
        self._last_delivery_at = self._loop.time()
        schedule = self._read_delay_schedule(delivery)
        if RENEWED_BY_HEADER.read(delivery.properties.headers) == self._id:  # our own copy; the original was seen
            scan_channel.hold(delivery, schedule)
            return
        if self._seen_count >= self._expected_count or self._failure is not None:
            self._keep_in_queue(scan_channel, delivery, schedule)
            return
        self._seen_count += 1
        self._seen_bytes += len(delivery.body)
        scanned_message = self._to_scanned_message(delivery, schedule)
        action = self._request.select(scanned_message)
        if action is REMOVE:
            self._moved_count += 1
            scan_channel.ack(delivery.tag)
        elif action is not None:
            self._start_task(self._move(scan_channel, delivery, action, schedule))
        elif not scan_channel.is_full or len(self._channels) < MAX_CHANNELS:
            self._keep_in_queue(scan_channel, delivery, schedule)
        else:
            self._start_task(self._republish(scan_channel, delivery, scanned_message, schedule))
        if self._seen_count >= self._expected_count or scan_channel.is_full:
            self._state_changed.set()

    def _keep_in_queue(self, scan_channel: ScanChannel, delivery: RawDelivery, schedule: DelaySchedule | None) -> None:
        """Leave a message in the queue, republishing it if it is approaching the delivery limit."""
        if delivery_count(delivery.properties) < self._renewal_threshold:
            scan_channel.hold(delivery, schedule)
        else:
            self._renewed_count += 1
            self._start_task(self._renew_message(scan_channel, delivery, schedule))

    async def _renew_message(
        self, scan_channel: ScanChannel, delivery: RawDelivery, schedule: DelaySchedule | None
    ) -> None:
        if await self._guard.renew(self._to_scanned_message(delivery, schedule), self._id):
            scan_channel.ack_after_stop(delivery.tag)
        else:
            scan_channel.hold(delivery, schedule)

    def _to_scanned_message(self, delivery: RawDelivery, schedule: DelaySchedule | None) -> RabbitMQScannedMessage:
        body = delivery.body
        if delivery.properties.content_encoding == GZIP:
            body = inflate(body, limit_bytes=self._request.limit_bytes)
        min_priority = URGENT_PRIORITY if self._queue == urgent_queue(self._request.queue) else 0
        return RabbitMQScannedMessage(
            self._queue, delivery.properties, body, min_priority, _compute_remaining_delay_s(schedule)
        )

    def _read_delay_schedule(self, delivery: RawDelivery) -> DelaySchedule | None:
        sent_at_s = delivery.properties.timestamp
        if self._rung is None or not sent_at_s:
            return None
        return delay_schedule(self._rung, delivery.routing_key, sent_at_s, self._request.unit_s)

    # Publishing.

    def _start_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not self._tasks:
            self._state_changed.set()

    async def _move(
        self, scan_channel: ScanChannel, delivery: RawDelivery, message: QueueMessage, schedule: DelaySchedule | None
    ) -> None:
        if await self._try_publish(self._request.destination or self._request.queue, message, 0.0):
            self._moved_count += 1
            scan_channel.ack(delivery.tag)
        else:
            self._keep_in_queue(scan_channel, delivery, schedule)

    async def _republish(
        self,
        scan_channel: ScanChannel,
        delivery: RawDelivery,
        scanned_message: RabbitMQScannedMessage,
        schedule: DelaySchedule | None,
    ) -> None:
        """Republish a message with its remaining delay, when the scan cannot keep it unacknowledged."""
        headers = {**SCAN.keep_headers(scanned_message.headers), **self._request.republish_headers}
        message = copy_for_republish(scanned_message, headers, type=OUTBOX_TYPE)
        if await self._try_publish(self._request.queue, message, _compute_remaining_delay_s(schedule)):
            scan_channel.ack(delivery.tag)
        else:
            scan_channel.hold(delivery, schedule)

    async def _try_publish(self, queue: str, message: QueueMessage, delay_s: float) -> bool:
        try:
            await self._publish(queue, message, timeout_s=PUBLISH_TIMEOUT_S, delay_s=delay_s)
        except UnconfirmedPublish:
            self._rejected_count += 1
            return False
        except BrokerUnavailable as error:
            self._failure = self._failure or error
            return False
        return True


def _compute_remaining_delay_s(schedule: DelaySchedule | None) -> float:
    return 0.0 if schedule is None else max(0.0, schedule[1] - time.time())
