"""RabbitMQ consumers with batched acks and automatic recovery.

Each consumer has its own channel. If that is lost, the broker redelivers its unacknowledged messages and acking them
does nothing. An exception in ``on_message`` goes to the event loop's exception handler and leaves the message
unacknowledged.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import uuid
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

from aiormq.abc import DeliveredMessage
from aiormq.channel import Channel
from aiormq.exceptions import ChannelClosed

from mtaq.broker.rabbitmq.content import GZIP, headers_of, inflate
from mtaq.broker.rabbitmq.deliveries import Deliveries
from mtaq.broker.rabbitmq.frames import Properties, ack_frame, requeue_frame
from mtaq.broker.rabbitmq.ledger import Ledger
from mtaq.broker.rabbitmq.link import RPC_TIMEOUT_S, Link, translated
from mtaq.broker.rabbitmq.wire import Wire
from mtaq.model.errors import BrokerUnavailable
from mtaq.model.parcel import Consumed

_LOG = logging.getLogger(__name__)

#: The cap that quorum queues apply to an unlimited prefetch.
_MOST_PREFETCH = 2000

_BACKOFF_S = (0.1, 0.5, 1.0, 2.0, 5.0)
_CLOSE_TIMEOUT_S = 5.0

#: Larger bodies are decompressed in a thread, to avoid blocking the event loop.
_INFLATE_ASIDE_BYTES = 256 * 1024

OnMessage = Callable[[Consumed], None]


class RabbitMQMessage:
    """A ``QueueDelivery`` from RabbitMQ, bound to the channel that it arrived on."""

    __slots__ = (
        "_delivery_tag",
        "_settlements",
        "body",
        "correlation_id",
        "headers",
        "priority",
        "publish_id",
        "queue",
        "redelivered",
        "type",
    )  # fmt: skip

    def __init__(
        self,
        settlements: Settlements,
        queue: str,
        delivery_tag: int,
        redelivered: bool,
        properties: Properties,
        body: bytes,
    ) -> None:
        self.queue = queue
        self.body = body
        self.redelivered = redelivered
        self.type = properties.type
        self.correlation_id = properties.correlation_id
        self.publish_id = properties.message_id
        self.priority = properties.priority
        self.headers = headers_of(properties.headers)
        self._delivery_tag = delivery_tag
        self._settlements = settlements

    @property
    def is_stale(self) -> bool:
        """Whether its channel has closed."""
        return self._settlements.is_closed

    def ack(self) -> None:
        """Acknowledge the message."""
        self._settlements.settle(self._delivery_tag, requeue=False)

    def requeue(self) -> None:
        """Return the message to its queue."""
        self._settlements.settle(self._delivery_tag, requeue=True)


class Settlements:
    """Batches the acks and nacks of one channel.

    Each frame costs an entry in the queue's Raft log, so fewer is better. A batch is sent well before the prefetch is
    exhausted, to keep deliveries flowing.
    """

    def __init__(self, channel: Channel, wire: Wire, *, prefetch: int, settle_within_s: float) -> None:
        self.channel = channel
        self._settle_within_s = settle_within_s
        self._wire = wire.of(channel)
        self._loop = asyncio.get_running_loop()
        self._ledger = Ledger()
        self._most_untold = prefetch // 4 if settle_within_s else 0
        self._untold = 0
        self._telling: asyncio.TimerHandle | None = None
        self._open = 0
        self._draining = False
        self._leaving = False
        self._changed = asyncio.Event()
        channel.closing.add_done_callback(lambda _: self._changed.set())
        self._task = asyncio.create_task(self._run())

    @property
    def is_closed(self) -> bool:
        """Whether the channel has closed, so that its unacknowledged messages will be redelivered."""
        return self._wire.is_closed

    def asking(self, timeout_s: float) -> AbstractAsyncContextManager[None]:
        """See ``ChannelWire.rpc_timeout``."""
        return self._wire.asking(timeout_s)

    def hand_out(self) -> None:
        """Count a new unacknowledged delivery."""
        self._open += 1

    def settle(self, delivery_tag: int, *, requeue: bool) -> None:
        """Queue an ack or requeue for the next batch."""
        if self._ledger.settle(delivery_tag, requeue=requeue):
            self._open -= 1
            self._untold += 1
            if self._untold > self._most_untold or self._draining:
                self._changed.set()
            elif self._telling is None:
                self._telling = self._loop.call_later(self._settle_within_s, self._changed.set)

    def drain(self) -> None:
        """Close the channel once all deliveries are settled."""
        self._draining = True
        self._changed.set()

    async def leave(self) -> None:
        """Flush pending acks and close the channel, which requeues the remaining deliveries."""
        self._leaving = True
        self._changed.set()
        _, unfinished = await asyncio.wait([self._task], timeout=_CLOSE_TIMEOUT_S)
        for task in unfinished:
            task.cancel()

    def _is_over(self) -> bool:
        return self._leaving or self.is_closed or (self._draining and not self._open)

    async def _run(self) -> None:
        with contextlib.suppress(BrokerUnavailable), translated("settling"):  # the broker will redeliver
            while not self._is_over():
                await self._changed.wait()
                self._changed.clear()
                self._flush()
        # Close even after a failure, or the channel would hold its messages forever.
        with contextlib.suppress(BrokerUnavailable), translated("closing a channel"):
            await self._wire.close()

    def _flush(self) -> None:
        if self._telling is not None:
            self._telling.cancel()
            self._telling = None
        self._untold = 0
        number = self.channel.number
        for tag, requeue, multiple in self._ledger.take():
            self._wire.write(requeue_frame(number, tag) if requeue else ack_frame(number, tag, multiple=multiple))
        self._wire.flush()  # before the channel may be closed


class RabbitMQConsumer:
    """Consumes one queue until stopped, resuming after connection failures."""

    def __init__(
        self,
        link: Link,
        queue: str,
        *,
        prefetch: int,
        on_message: OnMessage,
        limit_bytes: int,
        settle_within_s: float,
    ) -> None:
        self._link = link
        self._queue = queue
        self._prefetch = min(prefetch, _MOST_PREFETCH)
        self._on_message = on_message
        self._limit_bytes = limit_bytes
        self._settle_within_s = settle_within_s
        self._tag = f"mtaq.{uuid.uuid4()}"
        self._settlements: Settlements | None = None
        self._inflating: set[asyncio.Task[None]] = set()
        self._stopping = False
        self._told = ""
        self._nudge = asyncio.Event()  # set on stop, broker cancellation or channel close
        self._task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        """Stop consuming; delivered messages can still be acknowledged."""
        await self._end()
        if self._settlements is not None and not self._settlements.is_closed:
            with contextlib.suppress(BrokerUnavailable), translated("cancelling a consumer"):
                async with self._settlements.asking(_CLOSE_TIMEOUT_S):
                    await self._settlements.channel.basic_cancel(self._tag)
            self._settlements.drain()

    async def close(self) -> None:
        """Stop immediately, requeuing unacknowledged messages."""
        await self._end()
        for task in self._inflating:
            task.cancel()
        await asyncio.gather(*self._inflating, return_exceptions=True)
        if self._settlements is not None:
            await self._settlements.leave()

    def refuse(self) -> None:
        """Stop dispatching deliveries immediately; ``stop`` or ``close`` must follow."""
        self._stopping = True
        self._nudge.set()

    async def _end(self) -> None:
        self.refuse()
        # Let the task finish, because aiormq closes the channel if a pending RPC is cancelled.
        _, unfinished = await asyncio.wait([self._task], timeout=_CLOSE_TIMEOUT_S)
        if unfinished:
            self._task.cancel()
            await asyncio.wait([self._task], timeout=_CLOSE_TIMEOUT_S)

    async def _run(self) -> None:
        failures = 0
        while not self._stopping:
            try:
                await self._begin()
                failures, self._told = 0, ""
                await self._wait()
                self._tell_end(self._settlements)
            except BrokerUnavailable as error:
                failures += 1
                if self._link.is_up and str(error) != self._told:  # outages are logged elsewhere
                    self._told = str(error)
                    _LOG.warning("%s; retrying", error)
            except Exception as error:  # the consumer must not die silently
                failures += 1
                report(f"error while consuming {self._queue}", error)
            if not self._stopping:
                await self._abandon()
                await self._wait(_BACKOFF_S[min(failures, len(_BACKOFF_S) - 1)])

    async def _begin(self) -> None:
        """Start consuming on a new channel; ``_wakeup`` is set when that ends."""
        await self._link.open()
        while not self._link.is_up and not self._stopping:
            await self._wait(_BACKOFF_S[0])
        channel, wire = await self._link.wired_channel(confirms=False)
        settlements = self._settlements = Settlements(
            channel, wire, prefetch=self._prefetch, settle_within_s=self._settle_within_s
        )
        ended = self._nudge = asyncio.Event()

        channel.closing.add_done_callback(lambda _: ended.set())
        channel.on_consumer_cancel_callbacks.add(lambda _: ended.set())
        with translated(f"cannot consume {self._queue}"):
            async with settlements.asking(RPC_TIMEOUT_S):
                await channel.basic_qos(prefetch_count=self._prefetch)
                wire.tap(channel.number, Deliveries(functools.partial(self._receive, settlements)).hear)
                await channel.basic_consume(self._queue, _receive_nothing, consumer_tag=self._tag)

    def _tell_end(self, settlements: Settlements | None) -> None:
        """Log why the broker cancelled the consumer, unless we stopped or the connection was lost."""
        if self._stopping or settlements is None:
            return
        why = "the queue was deleted, its node is stopping, or a message was held for longer than consumer_timeout"
        if settlements.channel.is_closed:
            closing = settlements.channel.closing
            error = None if closing.cancelled() else closing.exception()
            if not isinstance(error, ChannelClosed) or type(error) is ChannelClosed:
                return
            why = str(error)
        _LOG.warning(
            "consuming %s was cancelled by the broker: %s. Resuming; unacknowledged messages will be redelivered",
            self._queue,
            why,
        )

    async def _abandon(self) -> None:
        settlements, self._settlements = self._settlements, None
        if settlements is not None:
            await settlements.leave()

    async def _wait(self, most_s: float | None = None) -> None:
        """Wait until consumption ends or, if *timeout_s* is given, until the timeout or a stop."""
        if most_s is not None:
            self._nudge = asyncio.Event()
        if not self._stopping:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(most_s):
                    await self._nudge.wait()

    def _receive(
        self, settlements: Settlements, delivery_tag: int, redelivered: bool, properties: Properties, body: bytes
    ) -> None:
        settlements.hand_out()
        message = RabbitMQMessage(settlements, self._queue, delivery_tag, redelivered, properties, body)
        if properties.content_encoding != GZIP:
            self._hand_on(message)
        elif len(body) <= _INFLATE_ASIDE_BYTES:
            message.body = inflate(body, limit_bytes=self._limit_bytes)
            self._hand_on(message)
        else:
            task = asyncio.create_task(self._inflate_aside(message))
            self._inflating.add(task)
            task.add_done_callback(self._inflating.discard)

    async def _inflate_aside(self, message: RabbitMQMessage) -> None:
        message.body = await asyncio.to_thread(inflate, message.body, limit_bytes=self._limit_bytes)
        self._hand_on(message)

    def _hand_on(self, message: RabbitMQMessage) -> None:
        if self._stopping:
            message.requeue()
            return
        try:
            self._on_message(message)
        except Exception as error:  # a callback bug must not stop the consumer
            report(f"error while handling a message from {self._queue}", error)


async def _receive_nothing(_delivered: DeliveredMessage) -> None:
    """Placeholder callback; deliveries are intercepted before they reach aiormq."""


def report(what: str, error: Exception) -> None:
    """Log an unexpected error through the event loop's exception handler."""
    asyncio.get_running_loop().call_exception_handler({"message": what, "exception": error})
