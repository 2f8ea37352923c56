"""Scan a queue or its delay ladder, moving or deleting selected messages.

RabbitMQ has no random access, so a scan consumes everything and holds unselected messages unacknowledged. Closing the
channel then restores them to the head of a quorum queue (given a delivery limit, which ours have) with their order and
remaining TTL. Requeuing them one by one would reorder them and redeliver them immediately.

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

from mtaq.broker.port import REMOVE, Choose
from mtaq.broker.rabbitmq.content import GZIP, RENEWED_BY_HEADER, headers_of, inflate
from mtaq.broker.rabbitmq.delivery_limit import DeliveryLimitGuard, delivery_count
from mtaq.broker.rabbitmq.frames import Properties
from mtaq.broker.rabbitmq.holding import LONGEST_IDLE_S, HandedOut, Holder, Leaves
from mtaq.broker.rabbitmq.ladder import RUNGS, leaves_at, rung_name
from mtaq.broker.rabbitmq.link import Link, translated
from mtaq.broker.rabbitmq.others import others_of
from mtaq.broker.rabbitmq.topology import Topology
from mtaq.model.errors import BrokerUnavailable, UnconfirmedPublish
from mtaq.model.parcel import OUTBOX_TYPE, URGENT, Depth, Parcel, Scanned, copied, urgent_queue

#: Messages that are due within this time are not scanned.
SOON_S = 4.0
#: A channel's prefetch is as many messages as fit in ``PREFETCH_BYTES``, within these bounds.
MOST_PREFETCH, MOST_UNTOUCHED, LEAST_PREFETCH = 1000, 20_000, 50
PREFETCH_BYTES = 32 * 1024 * 1024
MOST_CHANNELS = 400

PUBLISH_TIMEOUT_S = 30.0
#: After this long without a delivery, check whether the queue is empty. If it is not but stays silent for
#: ``MAX_IDLE_S``, another consumer has the messages.
IDLE_S = 0.5
_TICK_S = 0.2
_CLOSE_TIMEOUT_S = 30.0
_GIVEN_BACK_S, _GIVEN_BACK_LOOKS = 0.02, 100


@dataclass(frozen=True, slots=True, kw_only=True)
class ScanOrder:
    """The arguments of ``Broker.scan``, plus adapter settings.

    Attributes:
        queue: The queue to scan, or the ladder's target queue.
        limit_bytes: Maximum decompressed body size.
        unit_s: The ladder's shortest delay.
    """

    queue: str
    choose: Choose
    to: str | None
    most: int | None
    again: Mapping[str, bool]
    limit_bytes: int
    unit_s: float


class RabbitMQWaiting(NamedTuple):
    """A ``ScannedMessage`` from RabbitMQ."""

    queue: str
    properties: Properties
    body: bytes
    least_priority: int = 0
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
        """The published priority, raised to urgent for messages in the urgent queue."""
        return max(self.properties.priority, self.least_priority)

    @property
    def headers(self) -> Mapping[str, str | int | bool]:
        """The publisher's headers."""
        return headers_of(self.properties.headers)

    @property
    def others(self) -> bytes:
        """Properties and headers that mtaq does not model."""
        return others_of(self.properties)


class Sweeper:
    """Scans the queues of one broker."""

    def __init__(
        self, link: Link, topology: Topology, publish: Callable[..., Awaitable[None]], guard: DeliveryLimitGuard
    ) -> None:
        self._guard = guard
        self._link = link
        self._topology = topology
        self._publish = publish

    async def scan_queue(self, work: ScanOrder) -> Scanned:
        """Scan the ready messages, starting with the urgent queue."""
        depth = await self._topology.depth(work.queue)
        if depth is None:
            raise UnconfirmedPublish(f"queue {work.queue} does not exist")
        total = Scanned()
        if await self._topology.has_exchange(rung_name(work.queue, 0)):
            urgent = await self._topology.depth(urgent_queue(work.queue))
            if urgent is not None and urgent.ready:
                total = await self._scan(work, urgent_queue(work.queue), None, urgent, work.most)
        left = None if work.most is None else work.most - total.seen
        return total if left == 0 else total + await self._scan(work, work.queue, None, depth, left)

    async def scan_ladder(self, work: ScanOrder) -> Scanned:
        """Scan the delay queues, longest delay first."""
        total = Scanned()
        for number in reversed(range(RUNGS)):
            left = None if work.most is None else work.most - total.seen
            if 2 ** (number + 1) * work.unit_s <= SOON_S or left == 0:
                break
            name = rung_name(work.queue, number)
            depth = await self._topology.depth(name)
            if depth is None:
                raise UnconfirmedPublish(f"queue {work.queue} was declared without delays")
            if depth.ready:
                total += await self._scan(work, name, number, depth, left)
        return total

    async def _scan(self, work: ScanOrder, queue: str, rung: int | None, depth: Depth, most: int | None) -> Scanned:
        await self._link.open()
        expected = depth.ready if most is None else min(depth.ready, most)
        if not expected:
            return Scanned()
        if most is not None:
            self._guard.check_preview_allowed(queue)
        renewal_count = await self._guard.renewal_count(queue)
        scan = _Scan(
            work,
            queue,
            rung,
            expected,
            link=self._link,
            publish=self._publish,
            guard=self._guard,
            renewal_count=renewal_count,
        )
        try:
            with translated(f"scanning {queue}"):
                await scan.run(lambda: self._is_empty(queue))
        finally:
            await scan.close()
        await self._wait_given_back(queue, depth.consumers, scan.held_count)
        return scan.scanned()

    async def _wait_given_back(self, queue: str, consumers: int, held: int) -> None:
        """Wait briefly until the held messages are ready again, unless other *consumers* may take them first."""
        for _ in range(_GIVEN_BACK_LOOKS):
            depth = await self._topology.depth(queue)
            if depth is None or (depth.consumers <= consumers and (consumers or depth.ready >= held)):
                return
            await asyncio.sleep(_GIVEN_BACK_S)

    async def _is_empty(self, queue: str) -> bool:
        depth = await self._topology.depth(queue)
        # We are a consumer, so a count of zero means that the figures are unreliable.
        return depth is None or (depth.ready == 0 and depth.consumers > 0)


class _Scan:
    """A single pass over one queue."""

    def __init__(
        self,
        work: ScanOrder,
        queue: str,
        rung: int | None,
        expected: int,
        *,
        link: Link,
        publish: Callable[..., Awaitable[None]],
        guard: DeliveryLimitGuard,
        renewal_count: float,
    ) -> None:
        self._id = uuid.uuid4().hex
        self._guard = guard
        self._renewal_count = renewal_count
        self._renewed = 0
        self._work = work
        self._queue = queue
        self._rung = rung
        self._expected = expected
        self._link = link
        self._publish = publish
        self._loop = asyncio.get_running_loop()
        self._holders: list[Holder] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._failure: Exception | None = None
        self._changed = asyncio.Event()
        self._seen = self._moved = self._refused = 0
        self._bytes = 0
        self._heard_at = self._loop.time()

    def scanned(self) -> Scanned:
        """Return the scan's counts."""
        return Scanned(self._seen, self._moved, self._refused)

    @property
    def held_count(self) -> int:
        """The number of messages held."""
        return sum(holder.held_count for holder in self._holders)

    async def run(self, is_empty: Callable[[], Awaitable[bool]]) -> None:
        """Scan the queue and wait for pending publishes."""
        while not await self._is_over(is_empty):
            if any(holder.is_closed for holder in self._holders):
                raise BrokerUnavailable(f"scanning {self._queue}: a channel was closed")
            if not self._holders or (self._holders[-1].is_full and len(self._holders) < MOST_CHANNELS):
                await self._take_over()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_TICK_S):
                    await self._changed.wait()
            self._changed.clear()
            for holder in self._holders:
                holder.settle()
        await self._stop_if_renewing()
        if self._tasks:
            await asyncio.wait(self._tasks)
        if self._failure is not None:
            raise self._failure

    async def close(self) -> None:
        """Close the channels, requeuing all held messages."""
        self._expected = self._seen  # only hold any further deliveries
        with contextlib.suppress(BrokerUnavailable), translated("cancelling a consumer"):
            await self._stop_if_renewing()
        self._renewal_count = math.inf  # too late to acknowledge the original
        if self._tasks:  # let pending moves finish and ack, or they would be duplicated
            _, unfinished = await asyncio.wait(self._tasks, timeout=PUBLISH_TIMEOUT_S)
            for task in unfinished:
                task.cancel()
        for holder in self._holders:  # send all acks first, because closing is slow
            holder.settle()
        with contextlib.suppress(BrokerUnavailable), translated("closing a channel"):
            async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                for holder in self._holders:  # or the last channel would receive requeued messages out of order
                    await holder.stop()
                for holder in self._holders:
                    await holder.close()

    async def _stop_if_renewing(self) -> None:
        """Cancel the consumer, or each ack would fetch another message that needs renewing."""
        if self._renewed and not self._holders[-1].is_closed:
            await self._holders[-1].stop()

    async def _is_over(self, is_empty: Callable[[], Awaitable[bool]]) -> bool:
        if self._failure is not None or self._seen >= self._expected:
            return True
        heard_at = self._heard_at
        idle_s = self._loop.time() - heard_at
        if idle_s < IDLE_S or self._tasks or not self._holders:
            return False
        if idle_s >= LONGEST_IDLE_S:
            return True
        if not await is_empty():
            return False
        # Deliveries may still be in transit; a round trip flushes them.
        await self._holders[-1].wait_for_answer()
        return self._heard_at == heard_at

    async def _take_over(self) -> None:
        """Continue the scan on a new channel."""
        channel, wire = await self._link.wired_channel(confirms=False)
        average = self._bytes // max(self._seen, 1)
        fitting = PREFETCH_BYTES // max(average, 1)
        most = MOST_UNTOUCHED if self._holders and not (self._moved or self._renewed) else MOST_PREFETCH
        prefetch = min(max(fitting, LEAST_PREFETCH), most, self._expected - self._seen)
        is_last = len(self._holders) + 1 >= MOST_CHANNELS
        holder = Holder(channel, wire, prefetch, self._receive, self._changed.set, is_last=is_last)
        older = self._holders[-1:]
        self._holders.append(holder)  # before deliveries arrive, so that the last channel never fills up
        for one in older:  # stop it first to preserve the message order
            await one.stop()
        await holder.start(self._queue)
        self._heard_at = self._loop.time()

    def _receive(self, holder: Holder, delivery: HandedOut) -> None:
        self._heard_at = self._loop.time()
        leaves = self._leaves_at(delivery)
        if delivery.properties.headers.get(RENEWED_BY_HEADER) == self._id:  # our own copy; the original was seen
            holder.hold(delivery, leaves)
            return
        if self._seen >= self._expected or self._failure is not None:
            self._keep(holder, delivery, leaves)
            return
        self._seen += 1
        self._bytes += len(delivery.body)
        found = self._found(delivery, leaves)
        answer = self._work.choose(found)
        if answer is REMOVE:
            self._moved += 1
            holder.ack(delivery.tag)
        elif answer is not None:
            self._begin(self._move(holder, delivery, answer, leaves))
        elif not holder.is_full or len(self._holders) < MOST_CHANNELS:
            self._keep(holder, delivery, leaves)
        else:
            self._begin(self._put_back(holder, delivery, found, leaves))
        if self._seen >= self._expected or holder.is_full:
            self._changed.set()

    def _keep(self, holder: Holder, delivery: HandedOut, leaves: Leaves | None) -> None:
        """Leave a message in the queue, renewing it if it is approaching the delivery limit."""
        if delivery_count(delivery.properties) < self._renewal_count:
            holder.hold(delivery, leaves)
        else:
            self._renewed += 1
            self._begin(self._renew(holder, delivery, leaves))

    async def _renew(self, holder: Holder, delivery: HandedOut, leaves: Leaves | None) -> None:
        if await self._guard.renew(self._found(delivery, leaves), self._id):
            holder.ack(delivery.tag)
        else:
            holder.hold(delivery, leaves)

    def _found(self, delivery: HandedOut, leaves: Leaves | None) -> RabbitMQWaiting:
        body = delivery.body
        if delivery.properties.content_encoding == GZIP:
            body = inflate(body, limit_bytes=self._work.limit_bytes)
        least_priority = URGENT if self._queue == urgent_queue(self._work.queue) else 0
        return RabbitMQWaiting(self._queue, delivery.properties, body, least_priority, _left_s(leaves))

    def _leaves_at(self, delivery: HandedOut) -> Leaves | None:
        sent_at_s = delivery.properties.time_s
        if self._rung is None or not sent_at_s:
            return None
        return leaves_at(self._rung, delivery.key, sent_at_s, self._work.unit_s)

    # Publishing.

    def _begin(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not self._tasks:
            self._changed.set()

    async def _move(self, holder: Holder, delivery: HandedOut, parcel: Parcel, leaves: Leaves | None) -> None:
        if await self._published(self._work.to or self._work.queue, parcel, 0.0):
            self._moved += 1
            holder.ack(delivery.tag)
        else:
            self._keep(holder, delivery, leaves)

    async def _put_back(
        self, holder: Holder, delivery: HandedOut, found: RabbitMQWaiting, leaves: Leaves | None
    ) -> None:
        """Republish a message that cannot be held, with its remaining delay."""
        parcel = copied(found, {**found.headers, **self._work.again}, type=OUTBOX_TYPE)
        if await self._published(self._work.queue, parcel, _left_s(leaves)):
            holder.ack(delivery.tag)
        else:
            holder.hold(delivery, leaves)

    async def _published(self, queue: str, parcel: Parcel, delay_s: float) -> bool:
        try:
            await self._publish(queue, parcel, timeout_s=PUBLISH_TIMEOUT_S, delay_s=delay_s)
        except UnconfirmedPublish:
            self._refused += 1
            return False
        except BrokerUnavailable as error:
            self._failure = self._failure or error
            return False
        return True


def _left_s(leaves: Leaves | None) -> float:
    return 0.0 if leaves is None else max(0.0, leaves[1] - time.time())
