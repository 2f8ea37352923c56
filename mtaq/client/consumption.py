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
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Self

import orjson

from mtaq.broker import Broker
from mtaq.client.forwarding import ForwardWindow, Publication
from mtaq.client.isolation import Isolation, release_on_sigterm
from mtaq.client.message import FailureHandler, Message, build_dead_letter, copy_original
from mtaq.client.prefetch import DEFAULT_PREFETCH, PrefetchBuffer
from mtaq.client.renamed import renamed_arguments
from mtaq.client.unacked import TrackedDelivery, UnackedMessages
from mtaq.model.amqp_headers import (
    DUE_HEADER,
    REDELIVERED_HEADER,
    SCRIPT_ERROR,
    SCRIPT_WAIT,
    TRIES_HEADER,
)
from mtaq.model.errors import (
    AccessRefused,
    BrokerError,
    BrokerUnavailable,
    StoreUnavailable,
    TooLarge,
    TopologyMismatch,
)
from mtaq.model.queue_message import QueueDelivery, QueueMessage, QueueSpec
from mtaq.storage.content.store import MessageStore

#: Delay after a broker outage, and between checks for a missing queue.
_RETRY_DELAY_S = 1.0
#: Retry delays after the first, second, … failure; long enough for a service that the script needs to restart.
DEFAULT_RETRY_DELAYS_S = (1.0, 5.0, 30.0, 120.0)
PAUSES_S = DEFAULT_RETRY_DELAYS_S  # former name
#: Maximum time a message that is not yet due may occupy a prefetch slot.
_MAX_HOLD_S = 5.0
#: After a message that took this long, the event loop gets time for its I/O.
_SLOW_MESSAGE_S = 0.2
_MIN_CATCH_UP_S, _MAX_CATCH_UP_S = 0.002, 1.0

_log = logging.getLogger("mtaq.client")

MessageFactory = Callable[[QueueDelivery, dict[str, Any], FailureHandler], Message]


class Consumption:
    """The async iterator of ``Message`` objects that ``Queues.consume`` returns."""

    @renamed_arguments(pauses_s="retry_delays_s", make="message_factory")
    def __init__(
        self,
        put: Callable[[str, QueueMessage], Awaitable[None]],
        broker: Broker,
        queue: str,
        *,
        prefetch: int | None,
        tries: int,
        dead: str,
        wait_s: float,
        retry_delays_s: Sequence[float],
        message_factory: MessageFactory,
        store: MessageStore | None = None,
        forward: Callable[[Publication], Awaitable[None]] | None = None,
        outbox: str = "outbox",
        max_prefetch: int = DEFAULT_PREFETCH,
    ) -> None:
        """Prepare to consume *queue*.

        *put* publishes retries and dead letters unchanged. *forward* publishes the messages that the script forwards.
        """
        self._publish = put
        self._store = store
        self._broker = broker
        self._queue = queue
        self._outbox = outbox
        self._max_tries = tries
        self._dead_letter_queue = dead
        self._wait_s = wait_s
        self._retry_delays_s = retry_delays_s
        self._message_factory = message_factory
        self.unacked = UnackedMessages()
        self._isolation = Isolation(
            put, broker, queue, dead, self.unacked, close=self.abandon, max_suspects=prefetch or max_prefetch
        )
        self._prefetch_buffer = PrefetchBuffer(
            broker, queue, prefetch, self.unacked, self._isolation.requeue_unused, max_prefetch
        )
        self._forward_window = ForwardWindow(
            forward or (lambda item: put(item.queue, item.queue_message)), self._handle_forward_failure
        )
        self._has_forward_failed = False
        self._pending_error: Exception | None = None
        self._last_outage_log_at = -math.inf
        self._last_request_at = math.inf
        self._held_deliveries: dict[int, TrackedDelivery] = {}  # messages not yet due, keyed by id()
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

    @property
    def is_consuming(self) -> bool:
        """Whether the broker has been asked to deliver messages."""
        return self._prefetch_buffer.is_consuming

    @renamed_arguments(give_up="deadline")
    async def next(self, deadline: float | None = None, *, fills_batch: bool = False) -> Message | None:
        """Return the next message, or ``None`` when stopped or when *deadline* passes.

        Args:
            deadline: A value of ``asyncio.get_running_loop().time()``; ``None`` waits indefinitely.
            fills_batch: Also return ``None`` if the next message may not be processed together with the last one.

        Raises:
            BrokerError: The queue does not exist, or the broker rejected a forwarded message.
        """
        if not self._prefetch_buffer.is_started:
            async with self._start_lock:
                if not self._prefetch_buffer.is_started and await self._wait_for_queue():
                    self._prefetch_buffer.start()
        while not self._stopped.is_set():
            if fills_batch and self._isolation.is_exclusive:
                return None
            try:
                delivery = await self._next_delivery(deadline)
            except TimeoutError:
                return None
            if self._stopped.is_set():
                self._prefetch_buffer.put(delivery)  # wakes the next task, or is requeued below
            elif delivery is not None and not await self._hold_if_not_due(delivery):
                if self._isolation.applies_to(delivery):
                    if fills_batch and self._isolation.would_wait(delivery):
                        self._prefetch_buffer.put_back(delivery)
                        return None
                    if not await self._isolation.admit(delivery, self._stopped):
                        continue
                    release_on_sigterm(delivery)
                delivery.is_handed_out = True
                message = await self._parse_or_dead_letter(delivery)
                if message is not None:
                    return message
        await self.aclose()
        self.raise_forward_error()
        return None

    @property
    def has_ready_message(self) -> bool:
        """Whether a prefetched message can be taken without waiting."""
        return not (self._prefetch_buffer.is_empty or self._forward_window.is_full or self.is_stopped)

    async def _next_delivery(self, deadline: float | None) -> TrackedDelivery | None:
        now = time.monotonic()
        is_slow, self._last_request_at = now - self._last_request_at > _SLOW_MESSAGE_S, now
        if is_slow and deadline is None and self.has_ready_message:
            await self._let_loop_catch_up()
        if self.has_ready_message:
            return await self._prefetch_buffer.get()
        if deadline is None and not self._forward_window.is_empty:
            # Forwarding messages in bursts costs the script and the broker much less CPU time than one at a time.
            await self._prefetch_buffer.linger()
        async with asyncio.timeout_at(deadline):
            await self._forward_window.wait_for_room()
            return await self._prefetch_buffer.get()

    async def _let_loop_catch_up(self) -> None:
        """Finish the pending forwards and acks, which would time out if the script blocks the loop on every message."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_MAX_CATCH_UP_S):
                await self._forward_window.drain()
        await asyncio.sleep(_MIN_CATCH_UP_S)
        self._last_request_at = time.monotonic()

    async def _hold_if_not_due(self, delivery: TrackedDelivery) -> bool:
        """Withhold a message that is stale or not yet due; return whether it was withheld."""
        was_held = self._held_deliveries.pop(id(delivery), None) is not None
        if delivery.is_stale:  # its connection was lost, so the broker will redeliver it
            return True
        due_ms = DUE_HEADER.read(delivery.headers)
        remaining_s = 0.0 if due_ms is None else due_ms / 1000 - time.time()
        if remaining_s <= 0:
            return False
        if was_held:
            message = Message(delivery, {}, self.handle_failure)
            headers = SCRIPT_WAIT.keep_headers(delivery.headers)
            await self._settle(message, self._publish(self._queue, copy_original(message, headers)))
        else:
            self._held_deliveries[id(delivery)] = delivery
            asyncio.get_running_loop().call_later(min(remaining_s, _MAX_HOLD_S), self._release_held, delivery)
        return True

    def _release_held(self, delivery: TrackedDelivery) -> None:
        if id(delivery) in self._held_deliveries:  # otherwise it was requeued
            self._prefetch_buffer.put(delivery)

    async def aclose(self) -> None:
        """Stop consuming (after a ``break``, say), wait for pending confirms, and requeue prefetched messages."""
        self.stop()
        await self._prefetch_buffer.stop()
        # Acknowledge first: a quorum queue can ignore acks that follow many requeues just before the channel closes.
        await self._forward_window.drain()
        await self._requeue_prefetched()
        await self._isolation.drain()

    async def abandon(self) -> None:
        """Like ``aclose``, but also return the messages that the script has not settled, because it is exiting."""
        await self.aclose()
        for delivery in self.unacked.snapshot():
            if delivery.is_handed_out:
                self._isolation.requeue_abandoned(delivery)
        await self._isolation.drain()

    def raise_forward_error(self) -> None:
        """Raise the error from the failed ``forward`` that stopped this consumer, unless it was already raised."""
        error, self._pending_error = self._pending_error, None
        if error is not None:
            raise error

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
        self._prefetch_buffer.put(None)

    async def _requeue_prefetched(self) -> None:
        while not self._prefetch_buffer.is_empty:
            if (delivery := await self._prefetch_buffer.get()) is not None:
                self._held_deliveries.pop(id(delivery), None)
                self._isolation.requeue_unused(delivery)
        while self._held_deliveries:
            self._held_deliveries.popitem()[1].requeue()
        self._prefetch_buffer.put(None)

    async def _parse_or_dead_letter(self, delivery: QueueDelivery) -> Message | None:
        try:
            properties = orjson.loads(delivery.body)
            if isinstance(properties, dict):
                return self._build_message(delivery, properties)
            reason = "expected a JSON object"
        except orjson.JSONDecodeError as error:
            reason = f"not JSON: {error}"
        await self.dead_letter(Message(delivery, {}, self.handle_failure), reason)
        return None

    def _build_message(self, delivery: QueueDelivery, properties: dict[str, Any]) -> Message:
        message = self._message_factory(delivery, properties, self.handle_failure)
        # This bypasses the slow check that catches a script's mistaken assignments.
        vars(message).update(
            store=self._store,
            outbox=self._outbox,
            on_forward=self._forward_window.submit,
            _dead_letter_queue=self._dead_letter_queue,
        )
        return message

    def copy_for_retry(self, message: Message) -> Message:
        """Return an unmodified copy of *message* for another try."""
        copy = self._build_message(message.consumed, orjson.loads(message.consumed.body))
        copy.was_processed = True
        return copy

    async def dead_letter(self, message: Message, reason: str) -> None:
        """Move *message* to the dead-letter queue as it was received, with *reason* and without retrying it."""
        await self._settle(message, self._publish_dead_letter(message, reason))

    async def handle_failure(self, message: Message, error: Exception) -> bool:
        """Retry or dead-letter a message whose ``with`` block raised an exception.

        Returns:
            Whether the script should continue. False if a publish was rejected, which usually means a missing queue.
        """
        if isinstance(error, BrokerUnavailable | StoreUnavailable):
            await self._requeue_and_back_off(message, error)
            return True
        failure_count = message.tries + 1
        _log.error("%r: try %d of %d failed", message, failure_count, self._max_tries, exc_info=error)
        if failure_count < self._max_tries:
            await self._settle(message, self._publish_retry(message, failure_count))
        else:
            await self._settle(message, self._publish_dead_letter(message, f"{type(error).__name__}: {error}"))
        return not isinstance(error, BrokerError)

    async def _handle_forward_failure(self, delivery: QueueDelivery, error: Exception) -> None:
        """Settle a message whose forward failed, and stop the script if other forwards would fail too."""
        if isinstance(error, BrokerUnavailable | StoreUnavailable):
            if time.monotonic() >= self._last_outage_log_at + _RETRY_DELAY_S:  # the whole window fails at once
                self._last_outage_log_at = time.monotonic()
                _log.warning("cannot forward messages from %s; requeueing them: %s", self._queue, error)
            await asyncio.sleep(_RETRY_DELAY_S)
            delivery.requeue()
            return
        if self._has_forward_failed:  # a missing queue costs only one message a try
            delivery.requeue()
            return
        if not isinstance(error, TooLarge):
            self._stop_with_error(error)
        try:
            await self.handle_failure(Message(delivery, orjson.loads(delivery.body), self.handle_failure), error)
        except Exception as retry_error:  # top-level handler of the forward's task; the message was requeued
            self._stop_with_error(retry_error)

    def _stop_with_error(self, error: Exception) -> None:
        if not self._has_forward_failed:
            self._has_forward_failed, self._pending_error = True, error
        self.stop()

    async def _settle(self, message: Message, publish: Awaitable[None]) -> None:
        """Acknowledge a message once its retry or dead-letter copy is published; requeue it if publishing fails."""
        message.cancel_forwards()
        message._unread_reason = ""  # or acknowledging it would publish a dead letter too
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

    async def _publish_retry(self, message: Message, failure_count: int) -> None:
        headers = SCRIPT_ERROR.keep_headers(message.consumed.headers)
        headers |= TRIES_HEADER.write(failure_count) | REDELIVERED_HEADER.write()
        if delay_s := self._retry_delay_s(failure_count):
            headers |= DUE_HEADER.write(int((time.time() + delay_s) * 1000))
        await self._publish(self._queue, copy_original(message, headers))

    def _retry_delay_s(self, failure_count: int) -> float:
        delays_s = self._retry_delays_s
        return delays_s[min(failure_count, len(delays_s)) - 1] if delays_s else 0.0

    async def _publish_dead_letter(self, message: Message, reason: str) -> None:
        await self._publish(self._dead_letter_queue, build_dead_letter(message, reason))

    # Former names.
    afresh = copy_for_retry
    refuse = dead_letter
    failed = handle_failure
