"""RabbitMQ consumers with batched acks and automatic recovery.

Each consumer has its own channel. If it closes, the broker redelivers its unacknowledged messages and acking them
does nothing. An exception in ``on_message`` goes to the event loop's exception handler and leaves the message
unacknowledged.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import uuid
from collections import deque
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

from aiormq.abc import DeliveredMessage
from aiormq.channel import Channel
from aiormq.exceptions import ChannelClosed

from mtaq.broker.rabbitmq.content import GZIP, application_headers, inflate
from mtaq.broker.rabbitmq.deliveries import DeliveryAssembler
from mtaq.broker.rabbitmq.frames import ContentProperties, ack_frame, requeue_frame
from mtaq.broker.rabbitmq.ledger import AckLedger
from mtaq.broker.rabbitmq.link import RPC_TIMEOUT_S, AmqpLink, translate_errors
from mtaq.broker.rabbitmq.wire import Wire
from mtaq.model.errors import BrokerUnavailable
from mtaq.model.queue_message import QueueDelivery
from mtaq.runtime.tasks import cancel_and_wait, wait_for_event

_LOG = logging.getLogger(__name__)

#: The cap that quorum queues apply to an unlimited prefetch.
_MAX_PREFETCH = 2000

_RETRY_DELAYS_S = (0.1, 0.5, 1.0, 2.0, 5.0)
_CLOSE_TIMEOUT_S = 5.0
#: A channel forwards at most this many acks and nacks to a quorum queue at once, and buffers the others.
_BROKER_WINDOW_FRAMES = 32
#: How long a quorum queue may take to apply an ack or nack.
_APPLY_TIME_S = 1.0
#: A consumer has stalled if its prefetch window stays full for this long without a message being settled.
STALL_AFTER_S = 300.0

#: Larger bodies are decompressed in a thread, to avoid blocking the event loop.
_MAX_INLINE_INFLATE_BYTES = 256 * 1024

OnMessage = Callable[[QueueDelivery], None]


class RabbitMQMessage:
    """A ``QueueDelivery`` from RabbitMQ, bound to the channel that it arrived on."""

    __slots__ = (
        "_acks",
        "_delivery_tag",
        "body",
        "correlation_id",
        "headers",
        "interruptions",
        "priority",
        "publish_id",
        "queue",
        "redelivered",
        "type",
    )  # fmt: skip

    def __init__(
        self,
        acks: AckBatcher,
        queue: str,
        delivery_tag: int,
        redelivered: bool,
        properties: ContentProperties,
        body: bytes,
    ) -> None:
        self.queue = queue
        self.body = body
        self.redelivered = redelivered
        self.interruptions = _count_interruptions(properties) if redelivered else 0
        self.type = properties.type
        self.correlation_id = properties.correlation_id
        self.publish_id = properties.message_id
        self.priority = properties.priority
        self.headers = application_headers(properties.headers)
        self._delivery_tag = delivery_tag
        self._acks = acks

    @property
    def is_stale(self) -> bool:
        """Whether the message's channel has closed, so that it can no longer be acknowledged."""
        return self._acks.is_closed

    def ack(self) -> None:
        """Acknowledge the message."""
        self._acks.settle(self._delivery_tag, requeue=False)

    def requeue(self) -> None:
        """Return the message to its queue."""
        self._acks.settle(self._delivery_tag, requeue=True)


def _count_interruptions(properties: ContentProperties) -> int | None:
    """See ``QueueDelivery.interruptions``. Before RabbitMQ 4.3, a quorum queue also counts deliberate requeues."""
    headers = properties.headers
    count = headers.get("x-delivery-count", 0 if "x-acquired-count" in headers else None)
    return count if isinstance(count, int) else None


class AckBatcher:
    """Batches the acks and nacks of one channel.

    Each frame costs an entry in the queue's Raft log, so acks are combined into as few frames as possible. A batch is
    sent well before the prefetch is exhausted, to keep deliveries flowing.
    """

    def __init__(self, channel: Channel, wire: Wire, *, prefetch: int, settle_within_s: float) -> None:
        self.channel = channel
        self._settle_within_s = settle_within_s
        self._wire = wire.for_channel(channel)
        self._loop = asyncio.get_running_loop()
        self._ledger = AckLedger()
        self._max_pending_acks = prefetch // 4 if settle_within_s else 0
        self._pending_count = 0
        self._flush_timer: asyncio.TimerHandle | None = None
        self._unacked_count = 0
        self._prefetch = prefetch
        self._full_since: float | None = None
        self._frame_times: deque[float] = deque(maxlen=_BROKER_WINDOW_FRAMES)
        self._draining = False
        self._closing = False
        self._state_changed = asyncio.Event()
        channel.closing.add_done_callback(lambda _: self._state_changed.set())
        self._task = asyncio.create_task(self._run())

    @property
    def is_closed(self) -> bool:
        """Whether the channel has closed, so that its unacknowledged messages will be redelivered."""
        return self._wire.is_closed

    def rpc_timeout(self, timeout_s: float) -> AbstractAsyncContextManager[None]:
        """See ``ChannelWire.rpc_timeout``."""
        return self._wire.rpc_timeout(timeout_s)

    def track_delivery(self) -> None:
        """Count a new unacknowledged delivery."""
        self._unacked_count += 1

    def settle(self, delivery_tag: int, *, requeue: bool) -> None:
        """Queue an ack or requeue for the next batch."""
        if self._ledger.settle(delivery_tag, requeue=requeue):
            self._unacked_count -= 1
            self._pending_count += 1
            if self._pending_count > self._max_pending_acks or self._draining:
                self._state_changed.set()
            elif self._flush_timer is None:
                self._flush_timer = self._loop.call_later(self._settle_within_s, self._state_changed.set)

    def poll_stalled(self) -> bool:
        """Return whether nothing was settled since a call found the prefetch window full, ``STALL_AFTER_S`` ago."""
        if self._full_since is None and self._unacked_count >= self._prefetch:
            self._full_since = self._loop.time()
        return self._full_since is not None and self._loop.time() - self._full_since >= STALL_AFTER_S

    def drain(self) -> None:
        """Close the channel once all deliveries are settled."""
        self._draining = True
        self._state_changed.set()

    async def close(self) -> None:
        """Flush pending acks and close the channel, which requeues the remaining deliveries."""
        self._closing = True
        self._state_changed.set()
        _, unfinished_tasks = await asyncio.wait([self._task], timeout=_CLOSE_TIMEOUT_S)
        for task in unfinished_tasks:
            task.cancel()

    def _is_done(self) -> bool:
        return self._closing or self.is_closed or (self._draining and not self._unacked_count)

    async def _run(self) -> None:
        with contextlib.suppress(BrokerUnavailable), translate_errors("settling"):  # the broker will redeliver
            while not self._is_done():
                await self._state_changed.wait()
                self._state_changed.clear()
                self._flush()
            await self._wait_for_buffered_frames()
        # Close even after a failure, or the channel would hold its messages forever.
        with contextlib.suppress(BrokerUnavailable), translate_errors("closing a channel"):
            await self._wire.close()

    async def _wait_for_buffered_frames(self) -> None:
        """After a burst of frames, give the broker time to forward them, because closing discards its buffer.

        AMQP confirms neither acks nor nacks, and a cancelled consumer has no request that would wait for them.
        """
        if len(self._frame_times) == _BROKER_WINDOW_FRAMES and not self.is_closed:
            await asyncio.sleep(self._frame_times[0] + _APPLY_TIME_S - self._loop.time())

    def _flush(self) -> None:
        if self._flush_timer is not None:
            self._flush_timer.cancel()
            self._flush_timer = None
        self._pending_count, self._full_since = 0, None
        channel_number, now = self.channel.number, self._loop.time()
        for tag, requeue, multiple in self._ledger.drain():
            self._frame_times.append(now)
            self._wire.write(
                requeue_frame(channel_number, tag) if requeue else ack_frame(channel_number, tag, multiple=multiple)
            )
        self._wire.flush()  # before the channel may be closed


class RabbitMQConsumer:
    """Consumes one queue until stopped, resuming after connection failures."""

    def __init__(
        self,
        link: AmqpLink,
        queue: str,
        *,
        prefetch: int,
        on_message: OnMessage,
        limit_bytes: int,
        settle_within_s: float,
        on_late: OnMessage | None = None,
    ) -> None:
        self._link = link
        self.queue = queue
        self._prefetch = min(prefetch, _MAX_PREFETCH)
        self._on_message = on_message
        self._on_late = on_late
        self._limit_bytes = limit_bytes
        self._settle_within_s = settle_within_s
        self._consumer_tag = f"mtaq.{uuid.uuid4()}"
        self._acks: AckBatcher | None = None
        self._inflate_tasks: set[asyncio.Task[None]] = set()
        self._stopping = False
        self._last_logged_error = ""
        self._is_consuming = False
        self._wakeup = asyncio.Event()  # set on stop, broker cancellation or channel close
        self._task = asyncio.create_task(self._run())

    def describe_failure(self) -> str:
        """See ``Broker.describe_consumer_failure``."""
        if not self._is_consuming:
            return self._last_logged_error or f"not consuming {self.queue} yet"
        if self._acks is not None and self._acks.poll_stalled():
            return f"none of the {self._prefetch} messages in progress has finished for {STALL_AFTER_S:g} s"
        return ""

    async def stop(self) -> None:
        """Stop consuming; delivered messages can still be acknowledged."""
        await self._stop_task()
        if self._acks is not None and not self._acks.is_closed:
            with contextlib.suppress(BrokerUnavailable), translate_errors("cancelling a consumer"):
                async with self._acks.rpc_timeout(_CLOSE_TIMEOUT_S):
                    await self._acks.channel.basic_cancel(self._consumer_tag)
            self._acks.drain()

    async def close(self) -> None:
        """Stop immediately, requeuing unacknowledged messages."""
        await self._stop_task()
        await cancel_and_wait(*self._inflate_tasks)
        if self._acks is not None:
            await self._acks.close()

    def stop_dispatching(self) -> None:
        """Stop dispatching deliveries immediately; ``stop`` or ``close`` must follow."""
        self._stopping = True
        self._wakeup.set()

    async def _stop_task(self) -> None:
        self.stop_dispatching()
        # Let the task finish, because aiormq closes the channel if a pending RPC is cancelled.
        _, unfinished_tasks = await asyncio.wait([self._task], timeout=_CLOSE_TIMEOUT_S)
        if unfinished_tasks:
            self._task.cancel()
            await asyncio.wait([self._task], timeout=_CLOSE_TIMEOUT_S)

    async def _run(self) -> None:
        failure_count = 0
        while not self._stopping:
            try:
                await self._start_consuming()
                failure_count, self._last_logged_error, self._is_consuming = 0, "", True
                await self._wait()
                self._is_consuming = False
                self._log_cancellation(self._acks)
            except BrokerUnavailable as error:
                failure_count += 1
                if self._link.is_up and str(error) != self._last_logged_error:  # outages are logged elsewhere
                    self._last_logged_error = str(error)
                    _LOG.warning("%s; retrying", error)
            except Exception as error:  # the consumer must not die silently
                failure_count += 1
                report_error(f"error while consuming {self.queue}", error)
            if not self._stopping:
                await self._close_channel()
                await self._wait(_RETRY_DELAYS_S[min(failure_count, len(_RETRY_DELAYS_S) - 1)])

    async def _start_consuming(self) -> None:
        """Start consuming on a new channel. ``_wakeup`` is set when the consumer stops."""
        await self._link.open()
        while not self._link.is_up and not self._stopping:
            await self._wait(_RETRY_DELAYS_S[0])
        channel, wire = await self._link.channel_with_wire(confirms=False)
        acks = self._acks = AckBatcher(channel, wire, prefetch=self._prefetch, settle_within_s=self._settle_within_s)
        wakeup = self._wakeup = asyncio.Event()

        channel.closing.add_done_callback(lambda _: wakeup.set())
        channel.on_consumer_cancel_callbacks.add(lambda _: wakeup.set())
        with translate_errors(f"cannot consume {self.queue}"):
            async with acks.rpc_timeout(RPC_TIMEOUT_S):
                await channel.basic_qos(prefetch_count=self._prefetch)
                wire.set_handler(channel.number, DeliveryAssembler(functools.partial(self._receive, acks)).handle_frame)
                await channel.basic_consume(self.queue, ignore_delivery, consumer_tag=self._consumer_tag)

    def _log_cancellation(self, acks: AckBatcher | None) -> None:
        """Log why the broker cancelled the consumer, unless we stopped or the connection was lost."""
        if self._stopping or acks is None:
            return
        reason = "the queue was deleted, its node is stopping, or a message was held for longer than consumer_timeout"
        if acks.channel.is_closed:
            close_future = acks.channel.closing
            error = None if close_future.cancelled() else close_future.exception()
            if not isinstance(error, ChannelClosed) or type(error) is ChannelClosed:
                return
            reason = str(error)
        _LOG.warning(
            "consuming %s was cancelled by the broker: %s. Resuming; unacknowledged messages will be redelivered",
            self.queue,
            reason,
        )

    async def _close_channel(self) -> None:
        acks, self._acks = self._acks, None
        if acks is not None:
            await acks.close()

    async def _wait(self, timeout_s: float | None = None) -> None:
        """Wait until consumption ends. With a timeout, sleep for that long instead, unless the consumer is stopped."""
        if timeout_s is not None:
            self._wakeup = asyncio.Event()
        if not self._stopping:
            await wait_for_event(self._wakeup, timeout_s)

    def _receive(
        self, acks: AckBatcher, delivery_tag: int, redelivered: bool, properties: ContentProperties, body: bytes
    ) -> None:
        acks.track_delivery()
        message = RabbitMQMessage(acks, self.queue, delivery_tag, redelivered, properties, body)
        if properties.content_encoding != GZIP:
            self._dispatch(message)
        elif len(body) <= _MAX_INLINE_INFLATE_BYTES:
            message.body = inflate(body, limit_bytes=self._limit_bytes)
            self._dispatch(message)
        else:
            task = asyncio.create_task(self._inflate_in_thread(message))
            self._inflate_tasks.add(task)
            task.add_done_callback(self._inflate_tasks.discard)

    async def _inflate_in_thread(self, message: RabbitMQMessage) -> None:
        message.body = await asyncio.to_thread(inflate, message.body, limit_bytes=self._limit_bytes)
        self._dispatch(message)

    def _dispatch(self, message: RabbitMQMessage) -> None:
        callback = self._on_late if self._stopping else self._on_message
        if callback is None:
            message.requeue()
            return
        try:
            callback(message)
        except Exception as error:  # a callback bug must not stop the consumer
            report_error(f"error while handling a message from {self.queue}", error)


async def ignore_delivery(_message: DeliveredMessage) -> None:
    """Placeholder callback; deliveries are intercepted before they reach aiormq."""


def report_error(message: str, error: Exception) -> None:
    """Log an unexpected error through the event loop's exception handler."""
    asyncio.get_running_loop().call_exception_handler({"message": message, "exception": error})
