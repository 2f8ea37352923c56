"""Consume a queue for ``mtaq script``, retrying failed messages until they expire.

The original of a failed message waits in the retry queues (``mtaq.broker.retry_queues``). Due messages join the new
mail in the prefetch buffer, so crash isolation and status reports cover both. Retries that fail get at most a quarter
of the workers' time, however many there are and however slowly they fail.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import NamedTuple

import orjson

from mtaq.broker import Broker
from mtaq.broker.port import Consumer
from mtaq.broker.retry_queues import RetryQueues
from mtaq.client.consumption import Consumption
from mtaq.client.forwarding import Publication
from mtaq.client.message import Message, copy_original
from mtaq.client.prefetch import DEFAULT_PREFETCH
from mtaq.client.queues import Queues
from mtaq.client.script.failures import OUTAGE_DELAY_S, choose_retry_delay_s, describe_exception, find_expiry
from mtaq.client.script.loading import format_traceback
from mtaq.client.script.message import ScriptMessage, finish_message
from mtaq.client.script.workers import HandlerResult
from mtaq.client.unacked import UnackedMessages
from mtaq.model.amqp_headers import (
    DEAD_QUEUE_HEADER,
    DUE_HEADER,
    FAILING_SINCE_HEADER,
    FAILURE_HEADER,
    REDELIVERED_HEADER,
    SCRIPT_ERROR,
    TRIES_HEADER,
    HeaderDict,
)
from mtaq.model.errors import (
    BrokerError,
    BrokerUnavailable,
    StoreUnavailable,
    TooLarge,
    UnconfirmedPublish,
)
from mtaq.model.queue_message import QueueDelivery, QueueMessage
from mtaq.model.script_decision import EXPIRY_DECISION
from mtaq.runtime.tasks import BackgroundTasks
from mtaq.storage.content.store import MessageStore

_WORKERS_PER_RETRY = 4
#: Three times the ``--timeout`` of new setups.
_MAX_RETRY_PAUSE_S = 360.0
#: After a crash, ``Isolation`` must see the redelivered messages first.
_RETRY_START_DELAY_S = 1.0
_EXTRA_RETRY_PREFETCH = 4
_POLL_INTERVAL_S = 1.0
_DECLARE_INTERVAL_S = 30.0
_TRACEBACK_INTERVAL_S = 60.0

_log = logging.getLogger("mtaq.client")


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptOptions:
    """The settings of ``mtaq script``.

    Attributes:
        is_inbox: Whether *queue* holds mail to deliver, so that returning delivers it and expiry bounces it.
        min_prefetch: The number of messages that the consumer wants to hold at once.
        delivers: Whether returning delivers mail although *queue* is not the inbox.
        timeout_s: How long one call may take; ``None`` leaves that to the broker.
    """

    queue: str
    is_inbox: bool
    outbox: str
    dead: str
    workers: int
    max_delivertime_s: float
    min_prefetch: int = 0
    delivers: bool = False
    timeout_s: float | None = None


class RetryPlan(NamedTuple):
    """What to do after a failure.

    Attributes:
        delay_s: One of the retry queues' delays, or ``None`` to give up.
        failure_count: The new value of the ``tries`` header.
        failing_since_ms: The new value of the ``failing-since`` header.
    """

    delay_s: int | None
    failure_count: int
    failing_since_ms: int | None


class ForwardRejected(Exception):
    """A queue that the script chose does not accept its copy. Unlike an outage, this counts as a failed try."""


class _RetryStatus:
    """The consumer of the due retries, as the relay sees it. Unless it reports, no stored content is deleted early."""

    def __init__(self) -> None:
        self.unacked = UnackedMessages()
        self.is_consuming = False


class ScriptConsumption(Consumption):
    """A ``Consumption`` of ``ScriptMessage`` objects, which are settled with ``settle``."""

    def __init__(
        self,
        put: Callable[[str, QueueMessage], Awaitable[None]],
        broker: Broker,
        queue: str,
        *,
        queues: Queues,
        options: ScriptOptions,
        forward: Callable[[Publication], Awaitable[None]],
        store: MessageStore | None,
    ) -> None:
        max_prefetch = max(DEFAULT_PREFETCH + options.workers - 1, options.min_prefetch)
        factory = functools.partial(ScriptMessage, is_delivered=options.is_inbox, delivers_mail=options.delivers)
        super().__init__(
            put, broker, queue, prefetch=None, max_prefetch=max_prefetch, tries=0,
            dead=options.dead, wait_s=60.0, retry_delays_s=(), forward=self._forward, store=store,
            message_factory=factory, outbox=options.outbox,
        )  # fmt: skip
        self._queues = queues
        self._options = options
        self._publish_copy = forward
        self._retry_queues = RetryQueues(queue, queues.is_embedded)
        self._retry_worker_count = math.ceil(options.workers / _WORKERS_PER_RETRY)
        self._has_retry_queues = False
        self._has_tried_to_declare = asyncio.Event()
        self._retry_consumer: Consumer | None = None
        self._retry_status = _RetryStatus()
        self._due_deliveries: asyncio.Queue[QueueDelivery] = asyncio.Queue()
        self._running_retries: dict[QueueDelivery, asyncio.Future[float]] = {}  # with the seconds that they wasted
        self._retry_tasks, self._failure_tasks = BackgroundTasks(), BackgroundTasks()
        self._declarations: dict[str, asyncio.Task[None]] = {}
        self._traceback_logged_at: dict[type[BaseException], float] = {}

    async def start(self, retry_pause_s: float = 0.0) -> None:
        """Wait for the queue to exist. Then create its retry queues, and start the retries after *retry_pause_s*."""
        if await self._wait_for_queue():
            self._retry_tasks.start(self._run_retries(retry_pause_s))

    def compute_retry_pause_s(self, duration_s: float) -> float:
        """Return how long a worker leaves the retries alone after one has failed in *duration_s*."""
        pause_ratio = self._retry_worker_count * _WORKERS_PER_RETRY / self._options.workers - 1
        return min(duration_s * pause_ratio, _MAX_RETRY_PAUSE_S)

    def settle(self, result: HandlerResult) -> None:
        """Publish a message's copies or its retry in the background, and then acknowledge it."""
        message, outcome, duration_s = result
        if isinstance(outcome, BaseException):
            self._failure_tasks.start(self._retry_or_expire(message.consumed, outcome))
        elif outcome is None:
            message.consumed.requeue()
        elif outcome:
            # A retry repeats the copies before a rejected one, so those for recipients go last.
            outcome.sort(key=lambda copy: 2 if copy.queue == self._outbox else 0 if copy.delay_s else 1)
            self._forward_window.submit(message.consumed, outcome)
        elif message._unread_reason:  # from a caller that does not use ``finish_message``, such as the webhook script
            self._forward_window.submit(message.consumed, finish_message(message, None))
        else:
            message.consumed.ack()
        if self._running_retries and (retry := self._running_retries.pop(message.consumed, None)) is not None:
            retry.set_result(duration_s if isinstance(outcome, BaseException) else 0.0)

    async def aclose(self) -> None:
        """Also wait for the retries that are being published, and return the due messages that have not started."""
        self.stop()
        await self._failure_tasks.wait()
        await self._retry_tasks.stop()
        self._has_tried_to_declare.set()
        consumer, self._retry_consumer = self._retry_consumer, None
        if consumer is not None:
            self._retry_status.is_consuming = False
            await consumer.stop()
        await super().aclose()
        while not self._due_deliveries.empty():
            self._due_deliveries.get_nowait().requeue()

    async def _let_loop_catch_up(self) -> None:
        """Do nothing, since the script does not run in this event loop."""

    async def _forward(self, publication: Publication) -> None:
        """Publish a copy. A queue of the script's own is created first, since ``handle`` cannot declare it."""
        if (queue := publication.queue) != self._options.outbox:
            if queue not in self._declarations:
                self._declarations[queue] = self._failure_tasks.start(self._declare(queue))
            await asyncio.wait([self._declarations[queue]])
        try:
            await self._publish_copy(publication)
        except UnconfirmedPublish as error:
            self._declarations.pop(queue, None)
            if queue == self._options.outbox or isinstance(error, TooLarge):
                raise
            raise ForwardRejected(str(error)) from None

    async def _declare(self, queue: str) -> None:
        with contextlib.suppress(BrokerError, ValueError):  # the publish fails too, unless the queue exists
            await self._queues.declare(queue, dead=self._options.dead)

    # Retries that are due.

    async def _run_retries(self, pause_s: float) -> None:
        while not await self._declare_retry_queues():  # noqa: ASYNC110  # only the broker can tell
            await asyncio.sleep(_DECLARE_INTERVAL_S)
        await asyncio.sleep(max(_RETRY_START_DELAY_S, pause_s))
        self._retry_consumer = self._broker.consume(
            self._retry_queues.due_queue,
            prefetch=self._retry_worker_count + _EXTRA_RETRY_PREFETCH,
            on_message=lambda delivery: self._due_deliveries.put_nowait(self._retry_status.unacked.track(delivery)),
        )
        self._retry_status.is_consuming = True
        self._queues.report_on(self._retry_queues.due_queue, self._retry_status)
        for _ in range(self._retry_worker_count):
            self._retry_tasks.start(self._feed_retries())

    async def _declare_retry_queues(self) -> bool:
        try:
            await self._queues.declare_specs(self._retry_queues.list_specs(self._options.dead))
            self._has_retry_queues = True
        except BrokerError as error:
            if not self._has_tried_to_declare.is_set():
                _log.warning("failed messages will wait in %s and can delay other mail: %s", self._queue, error)
        self._has_tried_to_declare.set()
        return self._has_retry_queues

    async def _feed_retries(self) -> None:
        """Pass due messages to the script one by one, with a pause after each failure."""
        while True:
            delivery = self.unacked.track(await self._due_deliveries.get())
            delivery.queue = self._queue  # the IDs of its copies must not depend on where it waited
            finished = self._running_retries[delivery] = asyncio.get_running_loop().create_future()
            self._prefetch_buffer.put(delivery, is_urgent=True)
            while not finished.done() and delivery.is_unacked:  # it may be settled without reaching the script
                await asyncio.wait([finished], timeout=_POLL_INTERVAL_S)
            self._running_retries.pop(delivery, None)
            if finished.done():
                await asyncio.sleep(self.compute_retry_pause_s(finished.result()))

    # Failures.

    async def _handle_forward_failure(self, delivery: QueueDelivery, error: Exception) -> None:
        if isinstance(error, BrokerUnavailable):
            await super()._handle_forward_failure(delivery, error)
        else:
            await self._retry_or_expire(delivery, error)

    async def _retry_or_expire(self, delivery: QueueDelivery, error: BaseException) -> None:
        """Replace a message that failed with a retry, a bounce or a dead letter. The script's edits are dropped."""
        if delivery.is_stale:  # the broker redelivers it
            return
        message = Message(delivery, orjson.loads(delivery.body), self.handle_failure)
        try:
            await self._settle(message, self._publish_replacement(message, error))
        except Exception as publish_error:  # top-level handler of this message, which was requeued
            _log.error("%r: cannot publish its retry: %s", message, publish_error)

    def plan_retry(self, message: Message, error: BaseException, now: float) -> RetryPlan:
        """Decide whether and when to retry a message that has failed at the Unix time *now*."""
        failing_since_ms = FAILING_SINCE_HEADER.read(message.consumed.headers)
        if isinstance(error, StoreUnavailable | BrokerError) and not isinstance(error, TooLarge):
            # This is not the message's fault, so it neither counts nor expires.
            return RetryPlan(OUTAGE_DELAY_S, message.tries, failing_since_ms)
        failure_count, failing_since_ms = message.tries + 1, failing_since_ms or int(now * 1000)
        expires_at = failing_since_ms / 1000 + self._options.max_delivertime_s
        if self._options.is_inbox:
            expires_at = find_expiry(message, expires_at)
        return RetryPlan(choose_retry_delay_s(failure_count, expires_at - now), failure_count, failing_since_ms)

    async def _publish_replacement(self, message: Message, error: BaseException) -> None:
        old_headers, description = message.consumed.headers, describe_exception(error)
        delay_s, failure_count, failing_since_ms = self.plan_retry(message, error, time.time())
        self._log_failure(message, error, description, delay_s)
        try:
            if delay_s is not None:
                headers = SCRIPT_ERROR.keep_headers(old_headers) | REDELIVERED_HEADER.write()
                headers |= TRIES_HEADER.write(failure_count) | FAILURE_HEADER.write(description)
                headers |= FAILING_SINCE_HEADER.write(failing_since_ms) if failing_since_ms else {}
                await self._publish_delayed(message, headers, delay_s)
            elif not (self._options.is_inbox and await self._publish_bounce(message.consumed, description)):
                await self._publish_dead_letter(message, description)
        except UnconfirmedPublish:
            await asyncio.sleep(OUTAGE_DELAY_S)  # it is requeued next, and must not spin
            raise

    async def _publish_delayed(self, message: Message, headers: HeaderDict, delay_s: int) -> None:
        await self._has_tried_to_declare.wait()
        if self._has_retry_queues:
            queue, publish_delay_s = self._retry_queues.route(delay_s)
            with contextlib.suppress(UnconfirmedPublish):  # the queue was deleted
                await self._queues.publish_encoded(queue, copy_original(message, headers), delay_s=publish_delay_s)
                return
        due_ms = int((time.time() + delay_s) * 1000)
        await self._publish(self._queue, copy_original(message, headers | DUE_HEADER.write(due_ms)))

    async def _publish_bounce(self, delivery: QueueDelivery, failure: str) -> bool:
        """Pass the original message to delivery as a rejected one; return whether that was possible.

        Only delivery knows whether the sender gets a bounce. If not, it leaves a dead letter, which needs two headers.
        """
        message = self._build_message(delivery, orjson.loads(delivery.body))
        assert isinstance(message, ScriptMessage)
        try:
            message.reject(EXPIRY_DECISION.reason, status=EXPIRY_DECISION.status)
            for queue, copy, _ in finish_message(message, None):
                headers = {**copy.headers, **DEAD_QUEUE_HEADER.write(self._queue), **FAILURE_HEADER.write(failure)}
                await self._forward(Publication(queue, replace(copy, headers=headers)))
        except (TooLarge, TypeError, ValueError):
            return False
        return True

    def _log_failure(self, message: Message, error: BaseException, description: str, delay_s: int | None) -> None:
        """Log one line, and a traceback unless this type of exception has had one recently."""
        action = "giving up" if delay_s is None else f"retrying in {delay_s} s"
        now = time.monotonic()
        if now >= self._traceback_logged_at.get(type(error), -math.inf) + _TRACEBACK_INTERVAL_S:
            self._traceback_logged_at[type(error)] = now
            description = f"{description}\n{format_traceback(error)}"
        _log.error("%r failed; %s: %s", message, action, description)
