"""Queue access for consumer scripts: connect, consume and publish.

Queues are declared by ``mtaq run``, never here. Broker failures raise ``BrokerError``.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import operator
import os
import signal
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from email.message import EmailMessage
from typing import Any, TypedDict, Unpack, overload

import orjson

from mtaq.broker import Broker, BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.client.batches import BatchConsumption
from mtaq.client.consumption import DEFAULT_RETRY_DELAYS_S, Consumption, MessageFactory
from mtaq.client.environment import storage_from_environment
from mtaq.client.mail import build_outbox_messages
from mtaq.client.message import REDELIVERED_HEADER, Message
from mtaq.client.results import DeliveryResult
from mtaq.config.storage import storage_address
from mtaq.mime.headers import body_start
from mtaq.model.codec import CONTENT_PROPERTIES, decode_content, stored_properties
from mtaq.model.coercion import coerce_properties
from mtaq.model.errors import BadMessage, ConfigError
from mtaq.model.identity import RANDOM_BYTES
from mtaq.model.queue_message import OUTBOX_TYPE, SCRIPT_HEADER, QueueMessage
from mtaq.model.stored_key import new_object_name
from mtaq.store.content import MessageStore

#: The RabbitMQ 3.x message size limit; a broker with a lower limit rejects the publish.
_MAX_SIZE_BYTES = 128 << 20
#: Larger messages go to the message store: RabbitMQ 4 accepts 16 MB by default.
_STORE_THRESHOLD_BYTES = 8 << 20
_STORE_THREADS = 4
#: Number of a message's recipients published concurrently.
_MAX_CONCURRENT_PUBLISHES = 100


@contextlib.asynccontextmanager
async def connect(
    address: str, *, timeout_s: float = 30.0, verify: bool = True, storage: str | None = None
) -> AsyncIterator[Queues]:
    """Connect to the broker for the duration of the block.

    Args:
        address: ``amqp(s)://user:password@host/vhost`` (comma-separated for a cluster), or
            ``embedded:///directory``, which requires running on the same host as the directory's owner.
        timeout_s: Publish timeout.
        verify: Whether to verify the broker's certificate.
        storage: The relay's ``storage-address``; ``None`` uses ``MTAQ_STORAGE_ADDRESS``, if set.

    Raises:
        ConfigError: An address is invalid.
        BrokerUnavailable: No broker responded in time.
    """
    options = BrokerOptions(
        addresses=parse_addresses(address),
        verify=verify,
        declare=False,
        max_size_bytes=_MAX_SIZE_BYTES,
        name="mtaq.client",
    )
    store = _open_store(storage_from_environment() if storage is None else storage, timeout_s)
    broker = open_broker(options)
    await broker.start()
    try:
        yield Queues(broker, timeout_s=timeout_s, store=store)
    finally:
        await broker.close()
        if store is not None:
            await store.close()


def _open_store(address: str, timeout_s: float) -> MessageStore | None:
    if not address:
        return None
    try:
        return MessageStore(storage_address(address), timeout_s=timeout_s, threads=_STORE_THREADS)
    except ValueError as error:
        raise ConfigError(str(error), key="storage-address") from error


class ConsumeOptions(TypedDict, total=False):
    """Keyword arguments of ``Queues.consume`` that apply with or without batching."""

    prefetch: int
    tries: int
    dead: str
    wait_s: float
    pauses_s: Sequence[float]


class Queues:
    """A broker connection for consuming and publishing messages."""

    def __init__(self, broker: Broker, *, timeout_s: float, store: MessageStore | None = None) -> None:
        self._broker = broker
        self._store = store
        self._timeout_s = timeout_s
        self._consumptions: list[Consumption] = []
        self._stopping = False

    @overload
    def consume(
        self, queue: str, *, batch: None = None, make: MessageFactory = Message, **options: Unpack[ConsumeOptions]
    ) -> Consumption: ...
    @overload
    def consume(
        self,
        queue: str,
        *,
        batch: int,
        batch_wait_s: float = 1.0,
        make: MessageFactory = Message,
        **options: Unpack[ConsumeOptions],
    ) -> BatchConsumption: ...
    def consume(
        self,
        queue: str,
        *,
        prefetch: int = 100,
        tries: int = 5,
        dead: str = "dead",
        wait_s: float = 60.0,
        pauses_s: Sequence[float] = DEFAULT_RETRY_DELAYS_S,
        batch: int | None = None,
        batch_wait_s: float = 1.0,
        make: MessageFactory = Message,
    ) -> Consumption | BatchConsumption:
        """Consume *queue* with ``async for``. Several tasks may share the iterator.

        Args:
            queue: The queue name.
            prefetch: Maximum number of unacknowledged messages.
            tries: Number of failures after which a message is moved to *dead*, with the reason in a header.
            dead: The dead-letter queue. Messages that are not JSON objects go there immediately.
            wait_s: How long to wait for a missing queue, since ``mtaq run`` may still be starting.
            pauses_s: Retry delays after the first, second, … failure. The last repeats; empty retries immediately.
            batch: Yield batches of up to this many messages; *prefetch* is raised to match.
            batch_wait_s: Maximum wait for a batch to fill, counted from its first message.
            make: The message class or factory.

        Raises:
            BrokerError: During iteration, if the queue does not exist.
        """
        consumption = Consumption(
            self.put,
            self._broker,
            queue,
            prefetch=max(prefetch, batch or 0),
            tries=tries,
            dead=dead,
            wait_s=wait_s,
            pauses_s=pauses_s,
            make=make,
            store=self._store,
        )
        self._consumptions.append(consumption)
        if self._stopping:
            consumption.stop()
        return consumption if batch is None else BatchConsumption(consumption, size=batch, wait_s=batch_wait_s)

    async def results(
        self, queue: str = "results", *, make: MessageFactory = Message, **options: Unpack[ConsumeOptions]
    ) -> AsyncGenerator[DeliveryResult, None]:
        """Consume delivery results from a result queue. Process each one in an ``async with`` block.

        Messages that are not results are dead-lettered. The other arguments are the same as for ``consume``.
        """
        async with contextlib.aclosing(self.consume(queue, make=make, **options)) as messages:
            async for message in messages:
                try:
                    result = DeliveryResult.of(message)
                except BadMessage as error:
                    await messages.refuse(message, str(error))
                else:
                    yield result

    async def publish(
        self,
        queue: str,
        message: Message | Mapping[str, Any],
        *,
        delay: float = 0.0,
        priority: int | None = None,
    ) -> None:
        """Publish *message* to *queue* and wait for the broker's confirm.

        A consumed message keeps its trace context, priority and ID. If a message store is configured, content over 8 MB
        is stored there, since the broker might reject it.

        Args:
            queue: The destination queue, which must exist.
            message: A consumed message or any JSON-serializable mapping.
            delay: Seconds before the message becomes available; only the outbox supports delays.
            priority: AMQP priority; defaults to the JSON ``priority``, then to the consumed message's priority.

        Raises:
            BrokerUnavailable: The confirm timed out. The message may still have been queued.
            QueueFull: The embedded queue's disk is almost full. The message was not queued.
            UnconfirmedPublish: The queue is missing or does not support delays, or the message is too large.
            StoreUnavailable: The content could not be written to the message store.
        """
        queue_message = _build_queue_message(queue, message, priority)
        if self._store is not None and len(queue_message.body) > _STORE_THRESHOLD_BYTES:
            queue_message = replace(queue_message, body=await _offload_content(queue_message, self._store))
        if delay > 0:  # a broker crash as the delay expires can duplicate the message
            queue_message = replace(queue_message, headers={**queue_message.headers, REDELIVERED_HEADER: True})
        await self.put(queue, queue_message, delay_s=delay)

    async def send(
        self,
        mail: EmailMessage | bytes,
        recipients: Iterable[str] | None = None,
        *,
        envelope: str | None = None,
        outbox: str = "outbox",
        delay: float = 0.0,
        **properties: Any,
    ) -> list[str]:
        """Queue *mail* for delivery, as one outbox message per recipient.

        ``Bcc`` is removed; ``Date`` and ``Message-ID`` are added if missing.

        Args:
            mail: The complete message, including headers.
            recipients: The envelope recipients; ``None`` uses To, Cc and Bcc.
            envelope: The envelope sender, ``""`` for the null sender; ``None`` uses Sender or From.
            outbox: The name of the outbox queue.
            delay: Seconds to wait before delivery.
            properties: Outbox properties, with ``_`` for ``-``: ``tags=["invoice"]``, ``idempotency_key="…"``.

        Returns:
            One ``message-id`` per recipient, in order.

        Raises:
            ValueError: There are no recipients, or an address is invalid. Nothing was queued.
            BrokerError: See ``publish``. Some recipients may have been queued.
        """
        messages = build_outbox_messages(
            mail,
            recipients,
            envelope,
            {name.replace("_", "-"): value for name, value in properties.items()},
            now=datetime.now(UTC),
            random=os.urandom(RANDOM_BYTES),
        )
        for start in range(0, len(messages), _MAX_CONCURRENT_PUBLISHES):
            chunk = messages[start : start + _MAX_CONCURRENT_PUBLISHES]
            publishes = (self.publish(outbox, message, delay=delay) for message in chunk)
            for error in await asyncio.gather(*publishes, return_exceptions=True):
                if error is not None:
                    raise error
        return [message["message-id"] for message in messages]

    async def put(self, queue: str, parcel: QueueMessage, *, delay_s: float = 0.0) -> None:
        """Publish an already encoded queue message."""
        await self._broker.publish(queue, parcel, timeout_s=self._timeout_s, delay_s=delay_s)

    def stop(self) -> None:
        """End every ``async for`` loop after its current message, and requeue prefetched messages."""
        self._stopping = True
        for consumption in self._consumptions:
            consumption.stop()

    def stop_on_signals(self) -> None:
        """Call ``stop`` on the first SIGINT or SIGTERM. A second signal has its default effect."""
        loop = asyncio.get_running_loop()

        def stop() -> None:
            for signum in (signal.SIGINT, signal.SIGTERM):
                loop.remove_signal_handler(signum)
            self.stop()

        for signum in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(signum, stop)


async def _offload_content(queue_message: QueueMessage, store: MessageStore) -> bytes:
    """Move the content to *store* and return the new JSON. Templates and already stored messages are unchanged."""
    properties = orjson.loads(queue_message.body)
    if (
        "data" in properties
        or "key" in properties
        or properties.get("inlinecss")
        or not isinstance(properties.get("mime", ""), str)
    ):
        return queue_message.body
    try:
        content = decode_content(properties)
    except BadMessage:
        return queue_message.body
    # Named after the content: a republished message stays identical, and recipients share one object.
    name = new_object_name(await store.store_id(), hashlib.sha256(content).hexdigest())
    key = await store.put(content, header_bytes=body_start(content), copies=1, name=name)
    for property_name in CONTENT_PROPERTIES:
        properties.pop(property_name, None)
    return orjson.dumps(properties | stored_properties(content[: key.header_bytes], str(key)))


def _build_queue_message(queue: str, message: Message | Mapping[str, Any], priority: int | None) -> QueueMessage:
    priority = _effective_priority(message) if priority is None else operator.index(priority)  # accepts NumPy integers
    message_id = message.get("message-id")
    correlation_id = message_id if isinstance(message_id, str) else ""
    if not isinstance(message, Message):
        return QueueMessage(
            body=orjson.dumps(dict(message)), type=OUTBOX_TYPE, correlation_id=correlation_id, priority=priority
        )
    headers = message.trace | {SCRIPT_HEADER: message.times}
    if message.redelivered:
        headers[REDELIVERED_HEADER] = True
    return QueueMessage(
        body=orjson.dumps(dict(message)),
        type=OUTBOX_TYPE,
        correlation_id=correlation_id or message.consumed.correlation_id,
        publish_id=message.next_message_id(queue),
        priority=priority,
        headers=headers,
    )


def _effective_priority(message: Message | Mapping[str, Any]) -> int:
    requested = coerce_properties({"priority": message.get("priority")}).get("priority")
    if isinstance(requested, int):
        return min(max(requested, 0), 255)
    return message.consumed.priority if isinstance(message, Message) else 0
