"""Unit-test consumer scripts without a relay or a broker.

``make_message`` builds an inbox message. ``run_script`` runs a script's function against temporary in-memory queues and
returns what it published.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

import orjson

from mtaq.client import queues as async_client
from mtaq.client import sync as sync_client
from mtaq.client.consumption import Consumption
from mtaq.client.encoding import encode_new_message, new_copy_id
from mtaq.client.mail import find_sender
from mtaq.client.message import Message
from mtaq.client.unacked import TrackedDelivery
from mtaq.model.codec import encode_content
from mtaq.model.errors import UnconfirmedPublish
from mtaq.model.queue_message import INBOX_TYPE, QueueDelivery, QueueMessage, QueueSpec
from mtaq.model.times import format_time, utc_now
from mtaq.protocols.mime.recipients import extract_recipients
from mtaq.protocols.smtp.data import normalize_line_endings

__all__ = ["PublishedMessage", "make_message", "run_script"]

MessageSource = str | os.PathLike[str] | bytes | Mapping[str, Any]

_ADDRESS = "embedded:///unused"


def make_message(source: MessageSource, **properties: Any) -> Message:
    """Build a message as the SMTP server would queue it.

    Args:
        source: The path of an ``.eml`` file, its content as bytes, or a dict of JSON properties. For an email,
            ``envelope`` defaults to its sender and ``recipient`` to its first recipient.
        properties: Properties to add or replace, with ``_`` for ``-``.

    Raises:
        OSError: The file cannot be read.
        ValueError: The email names no recipient, and ``recipient`` is not given.
    """
    overrides = {name.replace("_", "-"): value for name, value in properties.items()}
    document = dict(source) if isinstance(source, Mapping) else _build_email_properties(source, overrides)
    document = {"message-id": f"test.{uuid.uuid4().hex}-1", **document, **overrides}
    delivery = _Delivery("inbox", _encode_inbox_message(document))
    return Message(delivery, orjson.loads(delivery.body), _propagate_error)


def _build_email_properties(source: str | os.PathLike[str] | bytes, overrides: Mapping[str, Any]) -> dict[str, Any]:
    raw_message = source if isinstance(source, bytes) else Path(source).read_bytes()
    raw_message = raw_message.removeprefix(b"\xef\xbb\xbf").lstrip(b"\r\n")
    # Remove an mbox separator line.
    content = normalize_line_endings(
        raw_message.partition(b"\n")[2] if raw_message.startswith(b"From ") else raw_message
    )
    recipient = overrides.get("recipient") or next(iter(extract_recipients(content)), None)
    if recipient is None:
        raise ValueError("the email has no To, Cc or Bcc address; pass the 'recipient' argument")
    envelope = ""
    with contextlib.suppress(ValueError):
        envelope = find_sender(content)
    name, text = encode_content(content)
    received_at = format_time(utc_now())
    return {"envelope": envelope, "recipient": recipient, "received": received_at, "size": len(content), name: text}


class PublishedMessage(Message):
    """A message that the script published.

    Attributes:
        delay: The delay that it was published with.
    """

    delay = timedelta()


def run_script(
    function: Callable[..., Any],
    *messages: MessageSource,
    inbox: str = "inbox",
    queues: Iterable[str] = (),
    raise_errors: bool = True,
) -> dict[str, list[PublishedMessage]]:
    """Run a consumer script on the given messages, and return the messages it published, keyed by queue name.

    Args:
        function: A sync or async function. It either takes a ``Queues`` as its argument, or takes none and calls
            ``connect``, whose address is then ignored. Its loops end when their queue is empty.
        messages: Messages, or anything that ``make_message`` accepts.
        inbox: The queue to put them in.
        queues: Queues to create in addition to *inbox*, ``outbox``, ``results`` and ``dead``.
        raise_errors: Whether an exception in a ``with message:`` block is raised here. Otherwise the message is
            retried without delay and then dead-lettered.
    """
    broker = _MemoryBroker([inbox, "outbox", "results", "dead", *queues])
    for message in messages:
        broker.add(inbox, _encode_inbox_message(message if isinstance(message, Message) else make_message(message)))

    class FiniteConsumption(Consumption):
        async def _next_delivery(self, deadline: float | None) -> TrackedDelivery | None:
            if self._prefetch_buffer.is_empty:
                await self._forward_window.drain()
            if self._prefetch_buffer.is_empty and deadline is None:
                self.stop()
            elif self._prefetch_buffer.is_empty:
                raise TimeoutError  # return a partial batch at once
            return await super()._next_delivery(deadline)

        def _retry_delay_s(self, failures: int) -> float:
            return 0.0

        async def handle_failure(self, message: Message, error: Exception) -> bool:
            return not raise_errors and await super().handle_failure(message, error)

    with (
        patch.object(async_client, "open_broker", lambda options: broker),
        patch.object(async_client, "storage_from_environment", lambda: ""),
        patch.object(async_client, "Consumption", FiniteConsumption),
        patch.object(async_client.Queues, "stop_on_signals"),
        patch.object(sync_client.Queues, "stop_on_signals"),
    ):
        _call_script(function)
    return broker.published


def _call_script(function: Callable[..., Any]) -> None:
    takes_queues = bool(inspect.signature(function).parameters)

    async def call_async() -> None:
        async with async_client.connect(_ADDRESS) as queues:
            await (function(queues) if takes_queues else function())

    if inspect.iscoroutinefunction(function):
        with ThreadPoolExecutor(1) as executor:  # the test may have its own event loop
            executor.submit(asyncio.run, call_async()).result()
    elif takes_queues:
        with sync_client.connect(_ADDRESS) as queues:
            function(queues)
    else:
        function()


def _encode_inbox_message(properties: Mapping[str, Any]) -> QueueMessage:
    return replace(encode_new_message(properties, new_copy_id()), type=INBOX_TYPE, priority=0)


async def _propagate_error(message: Message, error: Exception) -> bool:
    return False


class _Delivery:
    """A ``QueueDelivery`` that is never redelivered, so that requeuing it cannot cause an endless loop."""

    redelivered = is_stale = False
    interruptions = 0

    def __init__(self, queue: str, message: QueueMessage) -> None:
        self.queue = queue
        self.body, self.type, self.correlation_id = message.body, message.type, message.correlation_id
        self.publish_id = message.publish_id or str(uuid.uuid4())
        self.priority, self.headers = message.priority, message.headers

    def ack(self) -> None:
        pass

    def requeue(self) -> None:
        pass


@dataclass
class _MemoryQueue:
    waiting: list[QueueDelivery] = field(default_factory=list)
    on_message: Callable[[QueueDelivery], None] | None = None

    async def stop(self) -> None:
        self.on_message = None


class _MemoryBroker:
    """The part of ``Broker`` that the client uses."""

    def __init__(self, names: Sequence[str]) -> None:
        self._queues = {name: _MemoryQueue() for name in names}
        self.published: dict[str, list[PublishedMessage]] = {name: [] for name in names}

    async def start(self) -> None:
        pass

    async def close(self) -> None:
        pass

    async def declare(self, specs: Sequence[QueueSpec]) -> bool:
        for spec in specs:  # also called by ``consume``, so a consumed queue always exists
            self._queues.setdefault(spec.name, _MemoryQueue())
            self.published.setdefault(spec.name, [])
        return False

    def add(self, name: str, message: QueueMessage) -> QueueDelivery:
        queue, delivery = self._queues[name], _Delivery(name, message)
        (queue.on_message or queue.waiting.append)(delivery)
        return delivery

    async def publish(self, queue: str, message: QueueMessage, *, timeout_s: float, delay_s: float = 0.0) -> None:
        if queue not in self._queues:
            raise UnconfirmedPublish(f"queue {queue} does not exist; declare it, or pass queues=[{queue!r}]")
        published = PublishedMessage(self.add(queue, message), orjson.loads(message.body), _propagate_error)
        published.delay = timedelta(seconds=delay_s)
        self.published[queue].append(published)

    def consume(
        self,
        queue: str,
        *,
        prefetch: int,
        on_message: Callable[[QueueDelivery], None],
        on_late: Callable[[QueueDelivery], None] | None = None,
    ) -> _MemoryQueue:
        consumer = self._queues[queue]
        consumer.on_message = on_message
        waiting, consumer.waiting = consumer.waiting, []
        for delivery in waiting:
            on_message(delivery)
        return consumer
