"""Access to the queues for consumer scripts: connect, consume, publish.

Decides with which properties a message is published on. Nothing is declared here: the queues are ``mtaq run``'s. Every
failure is a ``BrokerError``.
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
from mtaq.client.consumption import PAUSES_S, Consumption, MakeMessage
from mtaq.client.environment import storage_from_environment
from mtaq.client.mail import outbox_messages
from mtaq.client.message import REDELIVERED_HEADER, Message
from mtaq.client.results import DeliveryResult
from mtaq.config.storage import storage_address
from mtaq.mime.headers import body_start
from mtaq.model.codec import CONTENT_PROPERTIES, content_of, stored_properties
from mtaq.model.errors import BadMessage, ConfigError
from mtaq.model.identity import RANDOM_BYTES
from mtaq.model.parcel import OUTBOX_TYPE, SCRIPT_HEADER, Parcel
from mtaq.model.spellings import published_form
from mtaq.model.stored_key import new_name
from mtaq.store.content import MessageStore

#: The largest a RabbitMQ 3.x takes; a broker that takes less says so itself.
_MAX_SIZE_BYTES = 128 << 20
#: JSON of more than this is not for a broker: RabbitMQ 4 takes 16 MB as it is installed.
_LARGE_BYTES = 8 << 20
_STORE_THREADS = 4
#: Recipients of one message that are published together.
_SENT_AT_ONCE = 100


@contextlib.asynccontextmanager
async def connect(
    address: str, *, timeout_s: float = 30.0, verify: bool = True, storage: str | None = None
) -> AsyncIterator[Queues]:
    """Connect to the queues for the length of the block.

    Args:
        address: ``amqp(s)://user:password@host/vhost``, the nodes of a cluster separated by commas, or
            ``embedded:///folder`` on the host of that queue, as the user who owns it.
        timeout_s: Longest wait for a publish.
        verify: Check the broker's certificate.
        storage: The relay's ``storage-address``, where large content is; ``None`` for ``MTAQ_STORAGE_ADDRESS``, if set.

    Raises:
        ConfigError: Not such an address.
        BrokerUnavailable: No broker answered in time.
    """
    options = BrokerOptions(
        addresses=parse_addresses(address),
        verify=verify,
        declare=False,
        max_size_bytes=_MAX_SIZE_BYTES,
        name="mtaq.client",
    )
    store = _store_at(storage_from_environment() if storage is None else storage, timeout_s)
    broker = open_broker(options)
    await broker.start()
    try:
        yield Queues(broker, timeout_s=timeout_s, store=store)
    finally:
        await broker.close()
        if store is not None:
            await store.close()


def _store_at(address: str, timeout_s: float) -> MessageStore | None:
    if not address:
        return None
    try:
        return MessageStore(storage_address(address), timeout_s=timeout_s, threads=_STORE_THREADS)
    except ValueError as error:
        raise ConfigError(str(error), key="storage-address") from error


class ConsumeOptions(TypedDict, total=False):
    """What ``Queues.consume`` takes for messages and for batches."""

    prefetch: int
    tries: int
    dead: str
    wait_s: float
    pauses_s: Sequence[float]


class Queues:
    """The queues of one broker."""

    def __init__(self, broker: Broker, *, timeout_s: float, store: MessageStore | None = None) -> None:
        self._broker = broker
        self._store = store
        self._timeout_s = timeout_s
        self._consumptions: list[Consumption] = []
        self._stopping = False

    @overload
    def consume(
        self, queue: str, *, batch: None = None, make: MakeMessage = Message, **options: Unpack[ConsumeOptions]
    ) -> Consumption: ...
    @overload
    def consume(
        self,
        queue: str,
        *,
        batch: int,
        batch_wait_s: float = 1.0,
        make: MakeMessage = Message,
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
        pauses_s: Sequence[float] = PAUSES_S,
        batch: int | None = None,
        batch_wait_s: float = 1.0,
        make: MakeMessage = Message,
    ) -> Consumption | BatchConsumption:
        """Take messages from *queue*, in an ``async for``; several tasks may share one.

        Args:
            queue: What is consumed.
            prefetch: Most messages held here, unsettled, at a time.
            tries: A message on which the script has failed so often goes to *dead*, the reason in its header.
            dead: That queue. What is no JSON object goes there at once.
            wait_s: How long a missing queue is waited for: ``mtaq run`` may still be starting.
            pauses_s: Seconds until a message is tried again after the first, second, … failure; the last repeats, and
                with none it is tried again at once.
            batch: Hand them out in batches of so many, each for one ``async with``; *prefetch* is no less then.
            batch_wait_s: How long after its first message a batch comes that is not full.
            make: Class of the messages.

        Raises:
            BrokerError: From the iteration: there is no such queue.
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
        self, queue: str = "results", *, make: MakeMessage = Message, **options: Unpack[ConsumeOptions]
    ) -> AsyncGenerator[DeliveryResult, None]:
        """Take what became of messages from a result queue, each for one ``async with``.

        What is not a result goes to the dead queue. The other arguments are those of ``consume``.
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
        """Publish *message* to *queue*; when this returns it is safe there.

        A message that was consumed keeps its trace, its priority and its identity. Where there is a message store,
        content of more than 8 MB goes there: a broker may not take it.

        Args:
            queue: Where it goes; it must exist.
            message: One that was consumed, changed or not, or any mapping that JSON can hold.
            delay: Seconds until it may be taken; > 0 only for the outbox.
            priority: AMQP priority; ``None`` = the JSON's ``priority``, else the consumed message's own.

        Raises:
            BrokerUnavailable: Not confirmed in time. It may be there nevertheless.
            QueueFull: It is not there: the disk of the embedded queue is almost full.
            UnconfirmedPublish: Refused: no such queue, none with delays, too large.
            StoreUnavailable: The message store did not take the content.
        """
        parcel = _parcel(queue, message, priority)
        if self._store is not None and len(parcel.body) > _LARGE_BYTES:
            parcel = replace(parcel, body=await _without_content(parcel, self._store))
        if delay > 0:  # a broker that dies while it ends the delay may have the message twice afterwards
            parcel = replace(parcel, headers={**parcel.headers, REDELIVERED_HEADER: True})
        await self.put(queue, parcel, delay_s=delay)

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
        """Send *mail*: one outbox message for each recipient. ``Bcc`` is taken out, ``Date`` and ``Message-ID`` added.

        Args:
            mail: A message with its header section.
            recipients: Who gets it; ``None``: everybody in To, Cc and Bcc.
            envelope: The reverse-path, ``""`` for the null one; ``None``: the address in Sender or From.
            outbox: The queue.
            delay: Seconds until it may be sent.
            properties: Others of the outbox, with ``_`` for ``-``: ``tags=["invoice"]``, ``idempotency_key="…"``.

        Returns:
            The ``message-id`` of each, in the order of the recipients.

        Raises:
            ValueError: Nobody to send to, or what is written is not an address. Nothing was sent.
            BrokerError: As for ``publish``. Some may have been sent.
        """
        messages = outbox_messages(
            mail,
            recipients,
            envelope,
            {name.replace("_", "-"): value for name, value in properties.items()},
            now=datetime.now(UTC),
            random=os.urandom(RANDOM_BYTES),
        )
        for start in range(0, len(messages), _SENT_AT_ONCE):
            some = messages[start : start + _SENT_AT_ONCE]
            publishes = (self.publish(outbox, message, delay=delay) for message in some)
            for ended in await asyncio.gather(*publishes, return_exceptions=True):
                if ended is not None:
                    raise ended
        return [message["message-id"] for message in messages]

    async def put(self, queue: str, parcel: Parcel, *, delay_s: float = 0.0) -> None:
        """Publish *parcel* as it is."""
        await self._broker.publish(queue, parcel, timeout_s=self._timeout_s, delay_s=delay_s)

    def stop(self) -> None:
        """End every ``async for`` over a queue after the message it is at; what was fetched beyond it goes back."""
        self._stopping = True
        for consumption in self._consumptions:
            consumption.stop()

    def stop_on_signals(self) -> None:
        """``stop`` at the first SIGINT or SIGTERM; the second one does what it always does."""
        loop = asyncio.get_running_loop()

        def stop() -> None:
            for number in (signal.SIGINT, signal.SIGTERM):
                loop.remove_signal_handler(number)
            self.stop()

        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, stop)


async def _without_content(parcel: Parcel, store: MessageStore) -> bytes:
    """Return the JSON of *parcel* with its content in *store*; as it is if it has none, a template, or its own key."""
    properties = orjson.loads(parcel.body)
    if (
        "data" in properties
        or "key" in properties
        or properties.get("inlinecss")
        or not isinstance(properties.get("mime", ""), str)
    ):
        return parcel.body
    try:
        content = content_of(properties)
    except BadMessage:
        return parcel.body
    # Named after the content: a republished message stays identical, and recipients share one object.
    name = new_name(await store.store_id(), hashlib.sha256(content).hexdigest())
    key = await store.put(content, header_bytes=body_start(content), copies=1, name=name)
    for each in CONTENT_PROPERTIES:
        properties.pop(each, None)
    return orjson.dumps(properties | stored_properties(content[: key.header_bytes], str(key)))


def _parcel(queue: str, message: Message | Mapping[str, Any], priority: int | None) -> Parcel:
    priority = _priority(message) if priority is None else operator.index(priority)  # NumPy's integers are no int
    message_id = message.get("message-id")
    correlation_id = message_id if isinstance(message_id, str) else ""
    if not isinstance(message, Message):
        return Parcel(
            body=orjson.dumps(dict(message)), type=OUTBOX_TYPE, correlation_id=correlation_id, priority=priority
        )
    headers = message.trace | {SCRIPT_HEADER: message.times}
    if message.redelivered:
        headers[REDELIVERED_HEADER] = True
    return Parcel(
        body=orjson.dumps(dict(message)),
        type=OUTBOX_TYPE,
        correlation_id=correlation_id or message.consumed.correlation_id,
        publish_id=message.next_message_id(queue),
        priority=priority,
        headers=headers,
    )


def _priority(message: Message | Mapping[str, Any]) -> int:
    wished = published_form({"priority": message.get("priority")}).get("priority")
    if isinstance(wished, int):
        return min(max(wished, 0), 255)
    return message.consumed.priority if isinstance(message, Message) else 0
