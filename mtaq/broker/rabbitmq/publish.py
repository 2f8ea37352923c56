# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Publishing with publisher confirms.

A process shares a few confirm channels, each with a bounded window. Large bodies use a separate channel, because they
block their channel while being written. Frames bypass aiormq (``broker.rabbitmq.confirms``). A publish with an
uncertain result is never retried here; the caller decides.
"""

from __future__ import annotations

import asyncio
import math
import re
import struct
import time
from collections import deque
from collections.abc import Awaitable
from typing import Final, TypeVar

from aiormq.exceptions import ChannelNotFoundEntity, ChannelPreconditionFailed

from mtaq.broker.options import BrokerOptions
from mtaq.broker.rabbitmq.confirms import Confirm, ConfirmChannel
from mtaq.broker.rabbitmq.content import GZIP, MAX_INFLATION_RATIO, deflate, generate_message_ids
from mtaq.broker.rabbitmq.extra_properties import merge_extra_properties
from mtaq.broker.rabbitmq.frames import content_header, publish_method
from mtaq.broker.rabbitmq.ladder import delay_route
from mtaq.broker.rabbitmq.link import AmqpLink, translate_errors
from mtaq.broker.rabbitmq.topology import Topology
from mtaq.broker.rabbitmq.urgent import UrgentQueues
from mtaq.model.errors import BrokerUnavailable, TooLarge, UnconfirmedPublish
from mtaq.model.queue_message import URGENT_PRIORITY, QueueMessage, urgent_queue
from mtaq.runtime.tasks import cancel_and_wait

T = TypeVar("T")

_CHANNEL_COUNT: Final = 3
_LARGE_BODY_THRESHOLD_BYTES: Final = 1024 * 1024

#: Kept small because each large body stays in memory until it is confirmed.
_MAX_LARGE_IN_FLIGHT: Final = 4

#: A channel that gets a nack is replaced if it is at least this old.
_MIN_CHANNEL_AGE_S: Final = 1.0

#: Larger bodies are compressed in a thread, to avoid blocking the event loop.
_MAX_INLINE_COMPRESS_BYTES: Final = 256 * 1024

#: Since this version, quorum queues use strict priorities and give messages without one this default.
_STRICT_PRIORITY_VERSION, _DEFAULT_PRIORITY = (4, 3), 4


class _UnroutableError(UnconfirmedPublish):
    """The destination queue does not exist."""


class Publisher:
    """Publishes all of a process's messages.

    Attributes:
        last_confirm_at: Event loop time of the last confirm or nack.
    """

    def __init__(self, link: AmqpLink, topology: Topology, options: BrokerOptions, *, unit_s: float) -> None:
        self._link = link
        self._topology = topology
        self._options = options
        self._unit_s = unit_s
        self._channels = [_WindowedChannel(link, options.throttle) for _ in range(_CHANNEL_COUNT)]
        self._large_body_channel = _WindowedChannel(link, min(_MAX_LARGE_IN_FLIGHT, options.throttle))
        self._urgent_queues = UrgentQueues(topology)
        self._message_ids = generate_message_ids()
        self._known_exchanges = {""}
        self._exchange_checks: dict[str, asyncio.Task[bool]] = {}
        self._in_flight: dict[str, asyncio.Event | None] = {}  # by message ID; with an event if a publish is waiting
        self.last_confirm_at = -math.inf

    async def publish(self, queue: str, message: QueueMessage, *, timeout_s: float, delay_s: float = 0.0) -> None:
        """See ``Broker.publish``. Fails immediately while the broker is down or blocked."""
        deadline = asyncio.get_running_loop().time() + timeout_s
        try:
            if message.priority >= URGENT_PRIORITY and await _await_until(deadline, self._has_urgent_queue(queue)):
                try:
                    await self._route_and_send(queue, message, delay_s, deadline, urgent=True)
                    return
                except _UnroutableError:  # the urgent queue was deleted
                    self._urgent_queues.mark_missing(queue)
            await self._route_and_send(queue, message, delay_s, deadline, urgent=False)
        except TimeoutError as error:
            raise BrokerUnavailable(f"publishing to {queue}: not confirmed within {timeout_s:g} s") from error
        except (Exception, asyncio.CancelledError):
            with translate_errors(f"publishing to {queue}"):
                raise

    async def close(self) -> None:
        """Cancel background checks left by abandoned publishes."""
        await cancel_and_wait(*self._exchange_checks.values())

    async def _has_urgent_queue(self, queue: str) -> bool:
        return not self._link.is_blocked and bool(await self._urgent_queues.exists_for(queue))

    async def _route_and_send(
        self, queue: str, message: QueueMessage, delay_s: float, deadline: float, *, urgent: bool
    ) -> None:
        if delay_s > 0:
            exchange, routing_key = delay_route(queue, delay_s, self._unit_s, urgent=urgent)
            amqp_priority = 0  # only the head of a queue expires, so delay queues must stay FIFO
        else:
            exchange, routing_key = self._options.exchange, urgent_queue(queue) if urgent else queue
            amqp_priority = self._to_amqp_priority(message.priority)
        if exchange not in self._known_exchanges:
            await _await_until(deadline, self._require_exchange(exchange))
        body, max_bytes = message.body, self._options.max_size_bytes
        if self._options.encoding == GZIP:
            body = await _compress(body, MAX_INFLATION_RATIO * max_bytes, deadline)
        if len(body) > max_bytes:
            raise TooLarge(f"message of {len(body)} bytes exceeds the broker's limit of {max_bytes}")
        message_id = message.publish_id
        if message_id is None:
            await self._send(exchange, routing_key, body, message, next(self._message_ids), amqp_priority, deadline)
            return
        # Returns are matched by message_id, so publishes with the same ID must not overlap.
        while message_id in self._in_flight:
            finished = self._in_flight[message_id] = self._in_flight[message_id] or asyncio.Event()
            await _await_until(deadline, finished.wait())
        self._in_flight[message_id] = None
        try:
            await self._send(exchange, routing_key, body, message, message_id, amqp_priority, deadline)
        finally:
            self._end_publish(message_id)

    def _end_publish(self, message_id: str) -> None:
        finished = self._in_flight.pop(message_id)
        if finished is not None:
            finished.set()

    def _to_amqp_priority(self, priority: int) -> int:
        """Convert a priority to an AMQP priority that never ranks below a message with no priority."""
        if (
            0 < priority < _DEFAULT_PRIORITY
            and self._options.type == "quorum"
            and self._link.server_version >= _STRICT_PRIORITY_VERSION
        ):
            return _DEFAULT_PRIORITY
        return priority

    async def _send(
        self,
        exchange: str,
        routing_key: str,
        body: bytes,
        message: QueueMessage,
        message_id: str,
        amqp_priority: int,
        deadline: float,
    ) -> None:
        self._raise_if_blocked()
        channel = self._large_body_channel if len(body) > _LARGE_BODY_THRESHOLD_BYTES else self._channels[0]
        if channel.full_windows() and channel is not self._large_body_channel:
            channel = min(self._channels, key=_WindowedChannel.full_windows)
        options = self._options
        try:
            method = publish_method(exchange, routing_key)
            header = content_header(
                message, len(body), message_id=message_id, timestamp=int(time.time()),
                persistent=options.persistent, encoding=options.encoding, amqp_priority=amqp_priority,
            )  # fmt: skip
            if message.extra_properties:
                header = merge_extra_properties(header, message.extra_properties, delayed=exchange != options.exchange)
        except (ValueError, TypeError, struct.error) as error:  # for example, an ID over 255 bytes
            raise UnconfirmedPublish(f"cannot encode a message for {routing_key}: {error}") from error
        try:
            confirm = await channel.send(method, header, body, message_id, deadline)
        except ChannelNotFoundEntity:
            self._known_exchanges = {""}  # an exchange was deleted
            raise
        except ChannelPreconditionFailed as rejection:
            _raise_if_too_large(len(body), rejection)
            raise
        self.last_confirm_at = asyncio.get_running_loop().time()
        if confirm == "refused":
            raise UnconfirmedPublish(f"the broker rejected a message for {routing_key}")
        if confirm == "returned":
            raise _UnroutableError(f"queue {routing_key} does not exist")

    def _raise_if_blocked(self) -> None:
        if self._link.is_blocked:
            raise BrokerUnavailable("the broker is blocked: it is low on memory or disk space")

    async def _require_exchange(self, exchange: str) -> None:
        # Publishing to a missing exchange would close the channel and fail other publishes.
        self._raise_if_blocked()
        check_task = self._exchange_checks.get(exchange)
        if check_task is None:  # share one check, which outlives a cancelled caller
            check_task = self._exchange_checks[exchange] = asyncio.create_task(self._exchange_exists(exchange))
            check_task.add_done_callback(lambda _: self._exchange_checks.pop(exchange))
        await asyncio.wait([check_task])
        if check_task.cancelled():
            raise BrokerUnavailable("closed")
        if (failure := check_task.exception()) is not None:
            raise BrokerUnavailable(str(failure)) from failure
        if not check_task.result():
            raise UnconfirmedPublish(f"exchange {exchange} does not exist")

    async def _exchange_exists(self, exchange: str) -> bool:
        while True:
            declare_count = self._topology.declare_count
            if await self._topology.has_exchange(exchange):
                self._known_exchanges.add(exchange)
                return True
            if declare_count == self._topology.declare_count:  # otherwise it may have just been declared
                return False


async def _await_until(deadline: float, awaitable: Awaitable[T]) -> T:
    """Await *awaitable* until *deadline*.

    This creates a timer per call, so it is used only for rare waits. Publisher confirms share a single timer instead.
    """
    async with asyncio.timeout_at(deadline):
        return await awaitable


async def _compress(body: bytes, max_bytes: int, deadline: float) -> bytes:
    if len(body) > max_bytes:
        raise TooLarge(f"message of {len(body)} bytes exceeds the uncompressed size limit of {max_bytes}")
    if len(body) > _MAX_INLINE_COMPRESS_BYTES:
        return await _await_until(deadline, asyncio.to_thread(deflate, body))
    return deflate(body)


class _WindowedChannel:
    """A confirm channel that limits the number of unconfirmed publishes. It is opened and reopened on demand."""

    def __init__(self, link: AmqpLink, window: int) -> None:
        self._link = link
        self._window = window
        self._open_lock = asyncio.Lock()
        self._channel: ConfirmChannel | None = None
        self._opened_at = 0.0
        self._in_flight = 0
        self._waiters: deque[asyncio.Future[None]] = deque()

    def full_windows(self) -> int:
        """Return how many full windows of publishes are unconfirmed or waiting; 0 if the channel has room.

        All channels with spare capacity return 0, so one fills before the next is used. This is more efficient, because
        a busy channel gets more confirms per frame.
        """
        return 0 if self._in_flight < self._window else 1 + len(self._waiters) // self._window

    async def send(self, method: bytes, header: bytes, body: bytes, message_id: str, deadline: float) -> Confirm:
        """Publish and return the confirm. Raises aiormq's exceptions, or ``TimeoutError`` at *deadline*."""
        if self._in_flight < self._window:
            self._in_flight += 1
        else:
            await self._wait_for_slot(deadline)
        try:
            channel = self._channel
            if channel is None or channel.is_closed:
                channel = await _await_until(deadline, self._open())
            confirm = await channel.publish(method, header, body, message_id, deadline)
            if confirm == "refused":
                self._replace(channel)
            return confirm
        finally:
            self._release_slot()

    def _replace(self, channel: ConfirmChannel) -> None:
        """Stop using a channel after a nack.

        If a channel first publishes to a quorum queue whose leader has just died, RabbitMQ 3.10 keeps trying that node,
        and nacks every message until it is back.
        """
        if channel is self._channel and time.monotonic() - self._opened_at >= _MIN_CHANNEL_AGE_S:
            self._channel = None
            channel.drain()

    async def _wait_for_slot(self, deadline: float) -> None:
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        try:
            await _await_until(deadline, waiter)
        except BaseException:
            if not waiter.cancelled():  # the slot was granted just as the wait ended
                self._release_slot()
            raise

    def _release_slot(self) -> None:
        while self._waiters:
            waiter = self._waiters.popleft()
            if not waiter.cancelled():
                waiter.set_result(None)
                return
        self._in_flight -= 1

    async def _open(self) -> ConfirmChannel:
        async with self._open_lock:
            if self._channel is None or self._channel.is_closed:
                self._channel = ConfirmChannel(*await self._link.channel_with_wire(confirms=True))
                self._opened_at = time.monotonic()
            return self._channel


_TOO_LARGE_PATTERN: Final = re.compile(r"message size \d+ is larger than configured max size (\d+)")


def _raise_if_too_large(size_bytes: int, error: ChannelPreconditionFailed) -> None:
    """Raise ``TooLarge`` if this message, rather than another on its channel, exceeded the broker's size limit."""
    match = _TOO_LARGE_PATTERN.search(str(error))
    if match and size_bytes > int(match[1]):
        raise TooLarge(f"message of {size_bytes} bytes exceeds the broker's limit of {match[1]}") from error
