"""Consume a queue, retrying and dead-lettering messages that the script fails on.

A failed message is republished to the back of its queue with a header that counts the tries, and then acknowledged.
Unlike the broker's delivery count, which also grows on every restart, this counts only script failures. It works on
both brokers, and a bad message does not block the others. A crash between the two steps leaves two copies
(at-least-once).

The copy also carries its retry time. Only the outbox supports delays, so a copy that arrives early is held in memory.
It occupies a prefetch slot, so after a few seconds it is moved to the back of the queue.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Self

import orjson

from mtaq.broker import Broker
from mtaq.broker.port import Consumer
from mtaq.client.message import (
    DUE_HEADER,
    ORIGIN_HEADER,
    REDELIVERED_HEADER,
    RETRY_HEADERS,
    TRIES_HEADER,
    FailureHandler,
    Message,
)
from mtaq.model.errors import AccessRefused, BrokerError, BrokerUnavailable, StoreUnavailable, TopologyMismatch
from mtaq.model.queue_message import OUTBOX_TYPE, QueueDelivery, QueueMessage, QueueSpec
from mtaq.store.content import MessageStore

#: Delay after a broker outage, and between checks for a missing queue.
_RETRY_DELAY_S = 1.0
#: Retry delays after the first, second, … failure; long enough for a service that the script needs to restart.
DEFAULT_RETRY_DELAYS_S = (1.0, 5.0, 30.0, 120.0)
#: Maximum time a message that is not yet due may occupy a prefetch slot.
_MAX_HOLD_S = 5.0

_log = logging.getLogger("mtaq.client")

MessageFactory = Callable[[QueueDelivery, dict[str, Any], FailureHandler], Message]


class Consumption:
    """An async iterator over a queue's messages."""

    def __init__(
        self,
        put: Callable[[str, QueueMessage], Awaitable[None]],
        broker: Broker,
        queue: str,
        *,
        prefetch: int,
        tries: int,
        dead: str,
        wait_s: float,
        pauses_s: Sequence[float],
        make: MessageFactory,
        store: MessageStore | None = None,
    ) -> None:
        self._publish = put
        self._store = store
        self._broker = broker
        self._queue = queue
        self._prefetch = prefetch
        self._max_tries = tries
        self._dead_letter_queue = dead
        self._wait_s = wait_s
        self._retry_delays_s = pauses_s
        self._message_factory = make
        self._consumer: Consumer | None = None
        self._prefetched: asyncio.Queue[QueueDelivery | None] = asyncio.Queue()
        self._held: dict[int, QueueDelivery] = {}  # messages not yet due, keyed by id()
        self._start_lock = asyncio.Lock()
        self._stopped = asyncio.Event()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Message:
        message = await self.next()
        if message is None:
            raise StopAsyncIteration
        return message

    @property
    def is_stopped(self) -> bool:
        """Whether the iteration has been stopped."""
        return self._stopped.is_set()

    async def next(self, give_up: float | None = None) -> Message | None:
        """Return the next message, or ``None`` when stopped or when the deadline *give_up* (event loop time) passes.

        Raises:
            BrokerError: The queue does not exist.
        """
        async with self._start_lock:
            if self._consumer is None and not self._stopped.is_set():
                await self._start()
        while not self._stopped.is_set():
            try:
                async with asyncio.timeout_at(give_up):
                    delivery = await self._prefetched.get()
            except TimeoutError:
                return None
            if self._stopped.is_set():
                self._prefetched.put_nowait(delivery)  # wakes the next task, or is requeued below
            elif delivery is not None and not await self._hold_if_not_due(delivery):
                message = await self._parse_or_dead_letter(delivery)
                if message is not None:
                    return message
        await self._requeue_prefetched()
        return None

    async def _hold_if_not_due(self, delivery: QueueDelivery) -> bool:
        """Withhold a message that is stale or not yet due; return whether it was withheld."""
        was_held = self._held.pop(id(delivery), None) is not None
        if delivery.is_stale:  # its connection was lost, so the broker will redeliver it
            return True
        due = delivery.headers.get(DUE_HEADER)
        remaining_s = due / 1000 - time.time() if isinstance(due, int) else 0.0
        if remaining_s <= 0:
            return False
        if was_held:
            message = Message(delivery, {}, self.failed)
            headers = {name: value for name, value in delivery.headers.items() if name in RETRY_HEADERS}
            await self._settle(
                message, self._publish(self._queue, _copy_original(message, headers, delivery.publish_id))
            )
        else:
            self._held[id(delivery)] = delivery
            asyncio.get_running_loop().call_later(min(remaining_s, _MAX_HOLD_S), self._release_held, delivery)
        return True

    def _release_held(self, delivery: QueueDelivery) -> None:
        if id(delivery) in self._held:  # otherwise it was requeued
            self._prefetched.put_nowait(delivery)

    async def aclose(self) -> None:
        """Stop consuming and requeue prefetched messages, for example after a ``break``."""
        self.stop()
        await self._requeue_prefetched()

    async def _start(self) -> None:
        if await self._wait_for_queue():
            self._consumer = self._broker.consume(
                self._queue, prefetch=self._prefetch, on_message=self._prefetched.put_nowait
            )

    async def _wait_for_queue(self) -> bool:
        """Wait for the queue to exist; return ``False`` if stopped first."""
        deadline = asyncio.get_running_loop().time() + self._wait_s
        has_warned = False
        while not self._stopped.is_set():
            try:
                await self._broker.declare([QueueSpec(name=self._queue)])
                return True
            except AccessRefused as error:
                raise BrokerError(str(error)) from error
            except TopologyMismatch as error:
                if asyncio.get_running_loop().time() >= deadline:
                    problem = f"there is no queue {self._queue!r}: `mtaq run` declares only the configured queues"
                    raise BrokerError(problem) from error
            if not has_warned:
                _log.warning("there is no queue %r yet; waiting up to %g s for it", self._queue, self._wait_s)
                has_warned = True
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stopped.wait(), _RETRY_DELAY_S)
        return False

    def stop(self) -> None:
        """End the iteration. Safe to call from inside the loop."""
        self._stopped.set()
        self._prefetched.put_nowait(None)

    async def _requeue_prefetched(self) -> None:
        if self._consumer is not None:
            await self._consumer.stop()
        while not self._prefetched.empty():
            if (delivery := self._prefetched.get_nowait()) is not None:
                self._held.pop(id(delivery), None)
                delivery.requeue()
        while self._held:
            self._held.popitem()[1].requeue()
        self._prefetched.put_nowait(None)

    async def _parse_or_dead_letter(self, delivery: QueueDelivery) -> Message | None:
        try:
            properties = orjson.loads(delivery.body)
            if isinstance(properties, dict):
                return self._build_message(delivery, properties)
            reason = "a JSON object is expected"
        except orjson.JSONDecodeError as error:
            reason = f"not JSON: {error}"
        await self.refuse(Message(delivery, {}, self.failed), reason)
        return None

    def _build_message(self, delivery: QueueDelivery, properties: dict[str, Any]) -> Message:
        message = self._message_factory(delivery, properties, self.failed)
        message.store = self._store
        return message

    def afresh(self, message: Message) -> Message:
        """Return an unmodified copy of *message* for another try."""
        copy = self._build_message(message.consumed, orjson.loads(message.consumed.body))
        copy.was_handed_out = True
        return copy

    async def refuse(self, message: Message, reason: str) -> None:
        """Move an unparsable message to the dead-letter queue."""
        await self._settle(message, self._dead_letter(message, reason))

    async def failed(self, message: Message, error: Exception) -> bool:
        """Retry or dead-letter *message* after its block raised *error*.

        Returns:
            Whether the script should continue. A rejected publish stops it, since that usually means a missing queue.
        """
        if isinstance(error, BrokerUnavailable | StoreUnavailable):
            await self._requeue_and_back_off(message, error)
            return True
        failures = message.tries + 1
        _log.error("%r: try %d of %d failed", message, failures, self._max_tries, exc_info=error)
        if failures < self._max_tries:
            await self._settle(message, self._publish_retry(message, failures))
        else:
            await self._settle(message, self._dead_letter(message, f"{type(error).__name__}: {error}"))
        return not isinstance(error, BrokerError)

    async def _settle(self, message: Message, publish: Awaitable[None]) -> None:
        """Acknowledge *message* once *publish* succeeds; otherwise leave it in its queue."""
        try:
            await publish
        except BrokerUnavailable as error:
            await self._requeue_and_back_off(message, error)
        except BaseException:
            message.requeue()
            raise
        else:
            message.ack()

    async def _requeue_and_back_off(self, message: Message, error: BrokerUnavailable | StoreUnavailable) -> None:
        _log.warning("requeueing %r: %s", message, error)
        message.requeue()
        await asyncio.sleep(_RETRY_DELAY_S)

    async def _publish_retry(self, message: Message, failures: int) -> None:
        headers: dict[str, str | int | bool] = {
            TRIES_HEADER: failures,
            REDELIVERED_HEADER: True,
            ORIGIN_HEADER: message.origin,
        }
        if self._retry_delays_s:
            delay_s = self._retry_delays_s[min(failures, len(self._retry_delays_s)) - 1]
            headers[DUE_HEADER] = int((time.time() + delay_s) * 1000)
        copy = _copy_original(message, headers, message.derived_id(self._queue, f"try {failures}"))
        await self._publish(self._queue, copy)

    async def _dead_letter(self, message: Message, reason: str) -> None:
        headers = {"reason": reason[:1000], "queue": self._queue}
        await self._publish(
            self._dead_letter_queue,
            _copy_original(message, headers, message.derived_id(self._dead_letter_queue, "dead")),
        )


def _copy_original(message: Message, headers: Mapping[str, str | int | bool], publish_id: str | None) -> QueueMessage:
    """Copy the message as it was received, ignoring the script's changes."""
    delivery = message.consumed
    return QueueMessage(
        body=delivery.body,
        type=delivery.type or OUTBOX_TYPE,
        correlation_id=delivery.correlation_id,
        publish_id=publish_id,
        priority=delivery.priority,
        headers={**message.trace, **headers},
    )
