"""Queue access for consumer scripts: connect, consume and publish.

``mtaq run`` declares the relay's queues; a script can add its own with ``declare``.
Broker failures raise ``BrokerError``.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import signal
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from email.message import EmailMessage
from typing import Any, TypedDict, TypeVar, Unpack, overload

from mtaq.broker import Broker, BrokerOptions, open_broker
from mtaq.broker.address import EmbeddedAddress, parse_addresses
from mtaq.client.batches import BatchConsumption
from mtaq.client.consumption import DEFAULT_RETRY_DELAYS_S, Consumption, MessageFactory
from mtaq.client.encoding import encode_json, encode_new_message, new_copy_id, to_seconds
from mtaq.client.environment import find_store_beside, storage_from_environment
from mtaq.client.forwarding import Publication
from mtaq.client.mail import build_outbox_messages
from mtaq.client.message import Message, is_copy_of_unread_mail
from mtaq.client.notices import number_notices
from mtaq.client.prefetch import DEFAULT_PREFETCH
from mtaq.client.registration import QueueRegistrar
from mtaq.client.renamed import renamed_arguments
from mtaq.client.reporter import ReportedConsumer, StatusReporter
from mtaq.client.results import CURRENT_RESULT, DeliveryResult
from mtaq.config.storage import parse_storage_address
from mtaq.model.amqp_headers import REDELIVERED_HEADER
from mtaq.model.errors import BadMessage, ConfigError, TopologyMismatch
from mtaq.model.identity import RANDOM_BYTES
from mtaq.model.queue_message import QueueMessage, QueueSpec
from mtaq.model.script_decision import FIRST_PROPERTY, TRANSACTION_PROPERTY
from mtaq.storage.content.offload import OFFLOAD_THRESHOLD_BYTES, offload_content, offload_queue_message
from mtaq.storage.content.store import MessageStore

ConsumptionT = TypeVar("ConsumptionT", bound=Consumption)

#: The RabbitMQ 3.x message size limit; a broker with a lower limit rejects the publish.
_MAX_SIZE_BYTES = 128 << 20
_STORE_THREADS = 4
#: Number of a message's recipients published concurrently.
_MAX_CONCURRENT_PUBLISHES = 100


@contextlib.asynccontextmanager
async def connect(
    address: str, *, timeout_s: float = 30.0, verify: bool = True, storage: str | None = None
) -> AsyncIterator[Queues]:
    """Connect to the broker for the duration of the block. On exit, wait until forwarded messages are confirmed.

    Args:
        address: ``amqp(s)://user:password@host/vhost`` (comma-separated for a cluster), or
            ``embedded:///directory``, which requires running on the same host, as the user who owns the directory.
        timeout_s: Seconds to wait for the confirm of a publish, or for the message store.
        verify: Whether to verify the broker's certificate.
        storage: The relay's ``storage-address``; ``None`` uses ``MTAQ_STORAGE_ADDRESS``, if set, or else reads from
            the store that ``mtaq init`` puts beside an embedded queue.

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
    read_store = store
    if store is None and storage is None and isinstance(options.addresses, EmbeddedAddress):
        read_store = _open_store(find_store_beside(options.addresses.path), timeout_s)
    broker = open_broker(options)
    await broker.start()
    reporter = None if isinstance(options.addresses, EmbeddedAddress) else StatusReporter(options)
    queues = Queues(broker, timeout_s=timeout_s, store=store, read_store=read_store, options=options, reporter=reporter)
    try:
        try:
            yield queues
        finally:
            await queues.close()
        queues.raise_forward_error()
    finally:
        await broker.close()
        if reporter is not None:
            await reporter.close()
        if read_store is not None:
            await read_store.close()


def _open_store(address: str, timeout_s: float) -> MessageStore | None:
    if not address:
        return None
    try:
        return MessageStore(parse_storage_address(address), timeout_s=timeout_s, threads=_STORE_THREADS)
    except ValueError as error:
        raise ConfigError(str(error), key="storage-address") from error


class ConsumeOptions(TypedDict, total=False):
    """Keyword arguments of ``Queues.consume`` that apply with or without batching."""

    prefetch: int | None
    tries: int
    dead: str
    wait_s: float
    retry_delays_s: Sequence[float]
    outbox: str


class Queues:
    """A broker connection for consuming and publishing messages. ``connect`` creates it."""

    def __init__(
        self,
        broker: Broker,
        *,
        timeout_s: float,
        store: MessageStore | None = None,
        read_store: MessageStore | None = None,
        options: BrokerOptions | None = None,
        reporter: StatusReporter | None = None,
    ) -> None:
        self._reporter = reporter
        self._options = options
        self._broker = broker
        self._store = store
        self._read_store = read_store or store
        self._timeout_s = timeout_s
        self._consumptions: list[Consumption] = []
        self._stopping = False
        is_rabbitmq = options is not None and not isinstance(options.addresses, EmbeddedAddress)
        self._registrar = QueueRegistrar(broker) if is_rabbitmq else None

    @property
    def is_embedded(self) -> bool:
        """Whether this is a connection to the embedded queue."""
        return self._registrar is None

    async def declare(self, *queues: str, dead: str = "dead") -> None:
        """Create *queues* and their dead-letter queue, *dead*. Existing queues are left as they are.

        The relay learns of these queues, as it does of every queue that a script publishes to.

        Raises:
            ValueError: A name is empty.
            BrokerError: A name is invalid, or the broker user may not declare queues.
        """
        if not all(isinstance(name, str) and name for name in queues):
            raise ValueError("declare() requires non-empty queue names")
        # The same arguments as a relay's defaults, so that it does not matter which of the two starts first.
        specs = [
            QueueSpec(name=name, ladder=name == "outbox", dead_letter_to=None if name == dead else dead)
            for name in dict.fromkeys((dead, *queues))
        ]
        await self.declare_specs(specs)

    async def declare_specs(self, specs: Sequence[QueueSpec]) -> None:
        """Like ``declare``, for queues with other arguments."""
        missing_specs = [spec for spec in specs if not await self._exists(spec.name)]
        if missing_specs:
            await self._create(missing_specs)
        if self._registrar is not None and (missing_specs or any(self._registrar.is_due(spec.name) for spec in specs)):
            await self._registrar.register(*(spec.name for spec in specs))

    async def _create(self, specs: Sequence[QueueSpec]) -> None:
        assert self._options is not None
        broker = open_broker(replace(self._options, declare=True))
        await broker.start()
        try:
            created_queues = await broker.declare(specs)
        finally:
            await broker.close()
        if created_queues and not isinstance(self._options.addresses, EmbeddedAddress):
            from mtaq.broker.setup import POST_DECLARE_DELAY_S  # slow to import

            await asyncio.sleep(POST_DECLARE_DELAY_S)

    async def _exists(self, queue: str) -> bool:
        try:
            await self._broker.declare([QueueSpec(name=queue)])  # this connection only verifies
        except TopologyMismatch:
            return False
        return True

    @overload
    def consume(
        self,
        queue: str,
        *,
        batch: None = None,
        message_factory: MessageFactory = Message,
        **options: Unpack[ConsumeOptions],
    ) -> Consumption: ...
    @overload
    def consume(
        self,
        queue: str,
        *,
        batch: int,
        batch_wait_s: float = 1.0,
        message_factory: MessageFactory = Message,
        **options: Unpack[ConsumeOptions],
    ) -> BatchConsumption: ...
    @renamed_arguments(pauses_s="retry_delays_s", make="message_factory")
    def consume(
        self,
        queue: str,
        *,
        prefetch: int | None = None,
        tries: int = 5,
        dead: str = "dead",
        wait_s: float = 60.0,
        retry_delays_s: Sequence[float] = DEFAULT_RETRY_DELAYS_S,
        batch: int | None = None,
        batch_wait_s: float = 1.0,
        message_factory: MessageFactory = Message,
        outbox: str = "outbox",
    ) -> Consumption | BatchConsumption:
        """Consume *queue* with ``async for``. Several tasks may share the iterator.

        Each item is a ``Message``, or with *batch* a ``MessageBatch``. Process it in an ``async with`` block.

        Args:
            queue: The queue name.
            prefetch: Maximum number of unacknowledged messages; by default 100, or fewer while they are large.
            tries: Number of failures after which a message is moved to *dead*, with the reason in a header.
            dead: The dead-letter queue. Messages that are not JSON objects go there immediately.
            wait_s: How long to wait for a missing queue, since ``mtaq run`` may still be starting.
            retry_delays_s: Delays after the first, second, … failure. The last delay is repeated. If empty, messages
                are retried immediately.
            batch: Yield batches of up to this many messages; *prefetch* is raised to match.
            batch_wait_s: Maximum wait for a batch to fill, counted from its first message.
            message_factory: The message class or factory.
            outbox: The name of the outbox, which receives decisions and Bcc copies.

        Raises:
            BrokerError: During iteration, if the queue does not exist or a forwarded message was rejected.
        """
        if batch is not None:
            prefetch = max(DEFAULT_PREFETCH if prefetch is None else prefetch, batch)
        factory = functools.partial(
            Consumption,
            prefetch=prefetch,
            tries=tries,
            dead=dead,
            wait_s=wait_s,
            retry_delays_s=retry_delays_s,
            message_factory=message_factory,
            outbox=outbox,
        )
        consumption = self.add_consumption(queue, factory)
        return consumption if batch is None else BatchConsumption(consumption, size=batch, wait_s=batch_wait_s)

    def add_consumption(self, queue: str, factory: Callable[..., ConsumptionT]) -> ConsumptionT:
        """Create a consumer that this connection reports on, stops and closes."""
        consumption = factory(self.publish_encoded, self._broker, queue, forward=self._publish, store=self._read_store)
        self._consumptions.append(consumption)
        self.report_on(queue, consumption)
        if self._stopping:
            consumption.stop()
        return consumption

    def report_on(self, queue: str, consumer: ReportedConsumer) -> None:
        """Answer the relay's queries about the messages of *queue* that *consumer* holds."""
        if self._reporter is not None:
            self._reporter.add(queue, consumer)

    @renamed_arguments(make="message_factory")
    async def results(
        self, queue: str = "results", *, message_factory: MessageFactory = Message, **options: Unpack[ConsumeOptions]
    ) -> AsyncGenerator[DeliveryResult, None]:
        """Consume results from *queue* with ``async for``. Process each ``DeliveryResult`` in ``async with``.

        Messages that are not results are dead-lettered.

        Args:
            options: *prefetch*, *tries*, *dead*, *wait_s*, *retry_delays_s* and *outbox*, as for ``consume``.
        """
        async with contextlib.aclosing(self.consume(queue, message_factory=message_factory, **options)) as messages:
            async for message in messages:
                try:
                    result = DeliveryResult.from_message(message)
                except BadMessage as error:
                    await messages.dead_letter(message, str(error))
                else:
                    yield result

    async def publish(
        self,
        queue: str,
        message: Message | Mapping[str, Any],
        *,
        delay: float | timedelta = 0.0,
        priority: int | None = None,
    ) -> None:
        """Publish *message* to *queue* and wait for the broker's confirm.

        A consumed message keeps its trace context, priority and ID. If a message store is configured, content over 8 MB
        is stored there, since the broker might reject it. A message that the script has rejected, discarded or held
        is not published to the outbox.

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
        if isinstance(message, Message):
            if message._withhold(queue, to_seconds(delay), priority):
                return
            queue_message = message.encode(queue, priority)
        elif is_copy_of_unread_mail(message):
            return
        else:
            queue_message = encode_new_message(message, new_copy_id(), priority)
        await self._publish(Publication(queue, queue_message, to_seconds(delay)))

    async def _publish(self, publication: Publication) -> None:
        queue, queue_message, delay_s = publication
        if self._store is not None and len(queue_message.body) > OFFLOAD_THRESHOLD_BYTES:
            queue_message = await offload_queue_message(queue_message, self._store)
        if delay_s > 0:  # a broker crash as the delay expires can duplicate the message
            queue_message = replace(queue_message, headers={**queue_message.headers, **REDELIVERED_HEADER.write()})
        await self.publish_encoded(queue, queue_message, delay_s=delay_s)

    async def send(
        self,
        mail: EmailMessage | bytes | str,
        recipients: Iterable[str] | None = None,
        *,
        envelope: str | None = None,
        outbox: str = "outbox",
        delay: float | timedelta = 0.0,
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
            random_bytes=os.urandom(RANDOM_BYTES),
        )
        if self._store is not None and len(encode_json(messages[0])) > OFFLOAD_THRESHOLD_BYTES:
            offloaded_message = await offload_content(messages[0], self._store, copies=len(messages))
            messages = [
                offloaded_message | {name: queued_message[name] for name in ("recipient", "message-id")}
                for queued_message in messages
            ]
        if (result := CURRENT_RESULT.get()) is not None and not result.is_settled:
            number_notices(result, messages)
        if outbox != "outbox":  # it may be a script's queue
            transaction = {TRANSACTION_PROPERTY: messages[0]["message-id"].rpartition(".")[0]}
            messages = [item | transaction | {FIRST_PROPERTY: item is messages[0]} for item in messages]
        for start in range(0, len(messages), _MAX_CONCURRENT_PUBLISHES):
            chunk = messages[start : start + _MAX_CONCURRENT_PUBLISHES]
            queue_messages = (encode_new_message(message, message["message-id"]) for message in chunk)
            publishes = (self._publish(Publication(outbox, item, to_seconds(delay))) for item in queue_messages)
            for error in await asyncio.gather(*publishes, return_exceptions=True):
                if error is not None:
                    raise error
        return [message["message-id"] for message in messages]

    @renamed_arguments(parcel="queue_message")
    async def publish_encoded(self, queue: str, queue_message: QueueMessage, *, delay_s: float = 0.0) -> None:
        """Publish an already encoded queue message."""
        await self._broker.publish(queue, queue_message, timeout_s=self._timeout_s, delay_s=delay_s)
        # Only outboxes support delays. They are left out to spare short-lived senders a second publish.
        if self._registrar is not None and queue != "outbox" and not delay_s and self._registrar.is_due(queue):
            await self._registrar.register(queue)

    put = publish_encoded  # former name

    async def drain(self) -> None:
        """Stop consuming, and wait until every forwarded message is confirmed or requeued.

        Leaving the ``connect`` block does this too, so call it only to publish something afterwards.
        """
        for consumption in self._consumptions:
            await consumption.aclose()

    async def close(self) -> None:
        """Drain, and return the messages that the script has not settled. ``connect`` calls this on exit."""
        await self.drain()
        for consumption in self._consumptions:
            await consumption.abandon()
        if self._registrar is not None:
            await self._registrar.close()

    def raise_forward_error(self) -> None:
        """Raise the error from a rejected ``forward``, unless a consumer loop has already raised it."""
        for consumption in self._consumptions:
            consumption.raise_forward_error()

    def stop(self) -> None:
        """End every ``consume`` and ``results`` loop after its current message, and requeue prefetched messages.

        In ``mtaq.client.sync``, it may be called from a signal handler or another thread.
        """
        self._stopping = True
        for consumption in self._consumptions:
            consumption.stop()

    def stop_on_signals(self) -> None:
        """Call ``stop`` on the first SIGINT or SIGTERM. A second signal has its default effect.

        Call it from the main thread.
        """
        loop = asyncio.get_running_loop()

        def stop() -> None:
            for signum in (signal.SIGINT, signal.SIGTERM):
                loop.remove_signal_handler(signum)
            self.stop()

        for signum in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(signum, stop)
