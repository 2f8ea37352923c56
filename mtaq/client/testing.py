"""Unit-test consumer scripts without a relay or a broker.

``make_messages`` builds inbox messages. ``run_handler`` calls a ``handle`` function on them, and ``run_script`` runs a
script's own loop against in-memory queues.

Unlike the rest of the client, this module is above both services in the layers: it uses the SMTP server's code to build
messages, and the delivery service's code to check the output.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import os
import uuid
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal, TypeVar
from unittest.mock import patch

import orjson

from mtaq.client import queues as async_client
from mtaq.client import sync as sync_client
from mtaq.client.consumption import Consumption
from mtaq.client.encoding import encode_new_message, new_copy_id
from mtaq.client.mail import find_sender
from mtaq.client.message import Message
from mtaq.client.script.failures import describe_exception
from mtaq.client.script.loading import Handler, check_handler, is_async
from mtaq.client.script.message import ScriptMessage, is_unreadable
from mtaq.client.script.workers import HandlerResult, call_async_handler, call_handler
from mtaq.client.unacked import TrackedDelivery
from mtaq.config import DeliverOptions
from mtaq.config.settings import build_settings
from mtaq.deliver.attempt_result import HostFailure
from mtaq.deliver.contents import needs_store
from mtaq.deliver.intake import parse_envelope, prepare_content
from mtaq.model.address import Address
from mtaq.model.codec import CONTENT_PROPERTIES, encode_content
from mtaq.model.errors import BadMessage, UnconfirmedPublish
from mtaq.model.queue_message import INBOX_TYPE, QueueDelivery, QueueMessage, QueueSpec
from mtaq.model.script_decision import DECISION_PROPERTY
from mtaq.model.times import format_time, utc_now
from mtaq.protocols.mime.recipients import extract_recipients, parse_mailboxes
from mtaq.protocols.smtp.grammar import parse_mailbox
from mtaq.receive.offline import clean_saved_message, find_addresses, receive_offline
from mtaq.storage.journal.claimed import read_delivery
from mtaq.templating.render import render_message

__all__ = ["HandledMessage", "PublishedMessage", "make_message", "make_messages", "run_handler", "run_script"]

T = TypeVar("T")

MailSource = str | os.PathLike[str] | bytes
MessageSource = MailSource | Mapping[str, Any]

_PLACEHOLDER = Address("recipient", "example.invalid")
_ADDRESS = "embedded:///unused"


def make_messages(source: MailSource, *, recipients: Iterable[str] | None = None, **properties: Any) -> list[Message]:
    """Pass an email through the SMTP server's own code, and return the inbox message of each recipient.

    Args:
        source: The path of an ``.eml`` file, or its content as bytes. ``envelope`` defaults to its sender.
        recipients: The envelope recipients; by default the ``recipient`` property, or else To, Cc and Bcc.
        properties: Properties to add or replace, with ``_`` for ``-``.

    Raises:
        OSError: The file cannot be read.
        ValueError: There is no recipient, an address is invalid, or the server would reject the email.
    """
    return _receive(_read_mail(source), recipients, _to_json_names(properties))


def make_message(source: MessageSource, **properties: Any) -> Message:
    """Like ``make_messages``, but return only the first recipient's message, and add no headers to the content.

    It also accepts an email that the SMTP server would reject, which then has only the basic properties.

    Args:
        source: The path of an ``.eml`` file, its content as bytes, or a dict of JSON properties.
        properties: Properties to add or replace, with ``_`` for ``-``.
    """
    return _make_unchanged_messages(source, _to_json_names(properties))[0]


def _make_unchanged_messages(source: MessageSource, overrides: Mapping[str, Any]) -> list[Message]:
    if isinstance(source, Mapping):
        return [_build_message({"message-id": new_copy_id(), **source, **overrides})]
    content = _read_mail(source)
    name, text = encode_content(content)
    has_content = any(key in overrides for key in (*CONTENT_PROPERTIES, "key"))
    properties = overrides if has_content else {name: text, **overrides}
    try:
        return _receive(content, None, properties)
    except ValueError:  # the SMTP server would reject it, but another program could queue it
        recipient = overrides.get("recipient") or next(iter(extract_recipients(content)), None)
        if recipient is None:
            raise
    defaults = {"envelope": "", "recipient": recipient, "received": format_time(utc_now()), "size": len(content)}
    with contextlib.suppress(ValueError):
        defaults["envelope"] = find_sender(content)
    return _make_unchanged_messages(defaults, properties)


def _to_json_names(properties: Mapping[str, Any]) -> dict[str, Any]:
    return {name.replace("_", "-"): value for name, value in properties.items()}


def _read_mail(source: MailSource) -> bytes:
    return clean_saved_message(source if isinstance(source, bytes) else Path(source).read_bytes())


def _receive(content: bytes, recipients: Iterable[str] | None, overrides: Mapping[str, Any]) -> list[Message]:
    if recipients is not None:
        texts = [recipients] if isinstance(recipients, str) else recipients
        addresses = [
            parse_mailbox(each, strict=False, smtputf8=True) for text in texts for each in parse_mailboxes(text)
        ]
    elif overrides.get("recipient"):
        addresses = [_parse_address(overrides["recipient"]) or _PLACEHOLDER]
    else:
        addresses = (
            find_addresses(content, b"resent-to", b"resent-cc", b"resent-bcc")
            or find_addresses(content, b"to", b"cc", b"bcc")
            or find_addresses(content, b"delivered-to", b"x-original-to")
        )
    if not addresses:
        raise ValueError("the email has no To, Cc or Bcc address; pass the 'recipient' argument")
    sender = None
    with contextlib.suppress(ValueError):
        sender = _parse_address(overrides["envelope"] if "envelope" in overrides else find_sender(content))
    messages = []
    for queue_message in _run_in_thread(receive_offline(content, sender, addresses)):
        properties = orjson.loads(queue_message.body)
        for name in CONTENT_PROPERTIES if any(name in overrides for name in (*CONTENT_PROPERTIES, "key")) else ():
            properties.pop(name, None)
        messages.append(_build_message({**properties, **overrides}))
    return messages


def _parse_address(value: object) -> Address | None:
    """Return ``None`` for an invalid address, which a test may want its script to see."""
    try:
        return parse_mailbox(str(value), strict=False, smtputf8=True)
    except ValueError:
        return None


def _build_message(properties: Mapping[str, Any]) -> Message:
    delivery = _Delivery("inbox", _encode_inbox_message(properties))
    return Message(delivery, orjson.loads(delivery.body), _propagate_error)


def _run_in_thread(coroutine: Coroutine[Any, Any, T]) -> T:
    with ThreadPoolExecutor(1) as executor:  # the test may have its own event loop
        return executor.submit(asyncio.run, coroutine).result()


class PublishedMessage(Message):
    """A ``Message`` that the script published. Its ``queue`` is the destination.

    Attributes:
        delay: The delay that it was published with.
    """

    delay = timedelta()


@dataclass(frozen=True, kw_only=True)
class HandledMessage:
    """What a ``handle`` function did with one recipient's message, as ``run_handler`` returns it.

    Attributes:
        outcome: ``deliver``, or the script's decision. It is ``forward`` if the message went only to other queues,
            ``acknowledge`` if it went nowhere, ``retry`` if the function failed, ``invalid`` if delivery would not
            accept the output, and ``dead-letter`` if a parser limit hid something that the function asked for.
        reason: The reason for the decision, or the error.
        original: The message without the function's changes.
        message: The message with the function's changes.
        published: Everything that would be published, including Bcc copies and new mail. Each has its ``queue``.
        held: The copies that ``hold`` keeps, which are not in *published*.
        error: The exception behind ``retry`` or ``invalid``, if ``run_handler`` was told not to raise it.
    """

    outcome: Literal[
        "deliver", "reject", "discard", "hold", "forward", "acknowledge", "retry", "invalid", "dead-letter"
    ]
    reason: str = ""
    original: Message
    message: Message
    published: Sequence[PublishedMessage] = ()
    held: Sequence[PublishedMessage] = ()
    error: BaseException | None = None


def run_handler(
    handle: Handler, *messages: MessageSource, queue: str = "inbox", deliver: bool = False, raise_errors: bool = True
) -> list[HandledMessage]:
    """Call a plain or async *handle* function as ``mtaq script`` does, and return one result for each recipient.

    Args:
        messages: Emails as for ``make_messages``, messages, or dicts of JSON properties.
        queue: As for ``--queue``. With any queue other than ``inbox``, returning only acknowledges a message.
        deliver: As for ``--deliver``: returning delivers the message from *queue* too.
        raise_errors: Whether to raise the function's exceptions, and ``BadMessage`` if its output is invalid.
    """
    check_handler(handle)
    inputs = [
        each
        for item in messages
        for each in ([make_message(item)] if isinstance(item, Mapping) else make_messages(item))
    ]
    results = iter_handled_messages(lambda: handle, inputs, queue=queue, deliver=deliver)
    if is_async(handle):
        with ThreadPoolExecutor(1) as executor:  # the test may have its own event loop
            handled_messages = executor.submit(list, results).result()
    else:
        handled_messages = list(results)
    for handled in handled_messages:
        if raise_errors and handled.error is not None:
            raise handled.error
    return handled_messages


def iter_handled_messages(
    load: Callable[[], Handler], messages: Iterable[Message], *, queue: str, deliver: bool
) -> Iterator[HandledMessage]:
    """Yield each outcome of the function that *load* returns, before the next call, in this thread."""
    handle = load()
    with asyncio.Runner() if is_async(handle) else contextlib.nullcontext() as runner:
        for original in messages:
            delivery = _Delivery(queue, _encode_inbox_message(original))
            message = ScriptMessage(
                delivery,
                orjson.loads(delivery.body),
                _propagate_error,
                is_delivered=queue == "inbox",
                delivers_mail=deliver,
            )
            result = (
                call_handler(handle, message) if runner is None else runner.run(call_async_handler(handle, message))
            )
            if isinstance(result.outcome, KeyboardInterrupt):
                raise result.outcome
            yield _describe_result(original, result)


def _describe_result(original: Message, result: HandlerResult) -> HandledMessage:
    message, publications = result.message, result.outcome or []
    if isinstance(publications, BaseException):
        reason = describe_exception(publications)
        return HandledMessage(outcome="retry", reason=reason, original=original, message=original, error=publications)
    published = [_build_published(*publication) for publication in publications]
    build = functools.partial(HandledMessage, original=original, message=message, published=published)
    if is_unreadable(message):
        return build(outcome="dead-letter", reason=message._unread_reason, message=original)
    problems = {_find_problem(each.queue_message) for each in publications if each.queue == message.outbox}
    if problem := min(problems - {"", _find_problem(_encode_inbox_message(original))}, default=""):
        return build(outcome="invalid", reason=problem, error=BadMessage(problem))
    copies = [each for each in published if each.get("message-id") == message.get("message-id")]
    if (decision := message.decision) is not None:
        return build(
            outcome=decision.action,
            reason=decision.reason,
            published=[each for each in published if DECISION_PROPERTY not in each],
            held=[each for each in published if DECISION_PROPERTY in each and decision.action == "hold"],
        )
    own_copies = copies[len(message.bcc_addresses) :]  # the Bcc copies come first
    if delivered_copies := [each for each in own_copies if each.queue == message.outbox]:
        return build(outcome="deliver", message=delivered_copies[0])
    return build(outcome="forward" if own_copies else "acknowledge")


def _build_published(queue: str, message: QueueMessage, delay_s: float) -> PublishedMessage:
    published = PublishedMessage(_Delivery(queue, message), orjson.loads(message.body), _propagate_error)
    published.delay = timedelta(seconds=delay_s)
    return published


def _find_problem(queue_message: QueueMessage) -> str:
    """Return why delivery would dead-letter an outbox message or fail it unsent; empty if it would not."""
    try:
        message = read_delivery(_Delivery("outbox", queue_message), "outbox").message
        if message.decision is None:
            parse_envelope(message, _get_default_options())
            if not needs_store(message):
                prepare_content(message if message.template is None else render_message(message, now=utc_now()))
    except BadMessage as error:
        return str(error)
    except HostFailure as failure:
        return failure.result.description
    return ""


@functools.cache
def _get_default_options() -> DeliverOptions:
    return build_settings({}).deliver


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
        messages: Messages, or anything that ``make_message`` accepts. An email becomes one message per recipient.
        inbox: The queue to put them in.
        queues: Queues to create in addition to *inbox*, ``outbox``, ``results`` and ``dead``.
        raise_errors: Whether an exception in a ``with message:`` block is raised here. Otherwise the message is
            retried without delay and then dead-lettered.

    Raises:
        BadMessage: Delivery would not accept a message that the script published to the outbox. Without
            *raise_errors*, it is returned under ``dead``.
    """
    broker = _MemoryBroker([inbox, "outbox", "results", "dead", *queues])
    accepted_problems = {""}  # a test may use a dict that was no valid mail to begin with
    for source in messages:
        for message in [source] if isinstance(source, Message) else _make_unchanged_messages(source, {}):
            queue_message = _encode_inbox_message(message)
            accepted_problems.add(_find_problem(queue_message))
            broker.add(inbox, queue_message)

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
    outbox, broker.published["outbox"] = broker.published["outbox"], []
    for published in outbox:
        problem = _find_problem(_encode_inbox_message(published))
        if raise_errors and problem not in accepted_problems:
            raise BadMessage(f"delivery would not accept the message for {published.recipient}: {problem}")
        broker.published["outbox" if problem in accepted_problems else "dead"].append(published)
    return broker.published


def _call_script(function: Callable[..., Any]) -> None:
    takes_queues = bool(inspect.signature(function).parameters)

    async def call_async() -> None:
        async with async_client.connect(_ADDRESS) as queues:
            await (function(queues) if takes_queues else function())

    if inspect.iscoroutinefunction(function):
        _run_in_thread(call_async())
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

    def add(self, name: str, message: QueueMessage) -> None:
        queue = self._queues[name]
        (queue.on_message or queue.waiting.append)(_Delivery(name, message))

    async def publish(self, queue: str, message: QueueMessage, *, timeout_s: float, delay_s: float = 0.0) -> None:
        if queue not in self._queues:
            raise UnconfirmedPublish(f"queue {queue} does not exist; declare it, or pass queues=[{queue!r}]")
        self.add(queue, message)
        self.published[queue].append(_build_published(queue, message, delay_s))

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
