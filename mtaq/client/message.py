"""A consumed message as a script sees it: a mapping of JSON properties, plus typed accessors.

Reading and editing the mail is in ``mtaq.client.editing``, and failure handling in ``mtaq.client.consumption``.
"""

from __future__ import annotations

import asyncio
import logging
import time
import uuid
from collections.abc import Awaitable, Callable, Generator, Mapping, Sequence
from datetime import timedelta
from types import TracebackType
from typing import Any, Self

import orjson

from mtaq.client.content import UNREAD_MESSAGES
from mtaq.client.decisions import build_bcc_copy, build_decided_copy, hold_forward
from mtaq.client.editing import EditableMessage, overridable_property
from mtaq.client.encoding import correlation_id, encode_json, resolve_priority, to_seconds
from mtaq.client.forwarding import Publication
from mtaq.client.mistakes import check_cancelled_forwards, check_destination, check_late_edits
from mtaq.model.amqp_headers import (
    DEAD_QUEUE_HEADER,
    DEAD_REASON_HEADER,
    FORWARD,
    ORIGIN_HEADER,
    REDELIVERED_HEADER,
    REPLACED_KEY_HEADER,
    SCRIPT_ERROR,
    SCRIPT_HEADER,
    TRIES_HEADER,
    Headers,
)
from mtaq.model.codec import is_stored
from mtaq.model.coercion import coerce_address
from mtaq.model.copies import (
    COPIED_STEP,
    CopyIdentity,
    compute_checksum,
    compute_digest,
    derive_copy_id,
    format_amqp_id,
    identify,
    snapshot_mail,
    update_amqp_id,
)
from mtaq.model.errors import BadMessage
from mtaq.model.legacy_ids import legacy_script_copy_id, needs_legacy_copy_ids
from mtaq.model.queue_message import OUTBOX_TYPE, RESULT_TYPE, QueueDelivery, QueueMessage, is_outbox_subqueue
from mtaq.model.script_decision import (
    DEFAULT_STATUS,
    FIRST_PROPERTY,
    MAX_NOTES,
    NOTES_PROPERTY,
    Action,
    ScriptDecision,
    is_first_copy,
    parse_decision,
    read_notes,
    read_transaction_id,
    to_single_line,
)
from mtaq.model.stored_key import is_mtaq_key
from mtaq.model.times import utc_now
from mtaq.protocols.smtp.grammar import parse_mailbox

_UUID_NAMESPACE = uuid.uuid5(uuid.NAMESPACE_URL, "urn:mtaq:republished")

_log = logging.getLogger("mtaq.client")

#: Called with the exception raised in a message's block; returns whether to suppress it.
FailureHandler = Callable[["Message", Exception], Awaitable[bool]]


class _CompletedAwaitable:
    """An awaitable that completes immediately, so that ``forward`` may be awaited like ``publish``."""

    def __await__(self) -> Generator[None, None, None]:
        yield from ()


class Message(EditableMessage):
    """One recipient's copy of a mail: a mutable mapping of its JSON properties, with attributes that edit the mail.

    ``message["tags"] = ["seen"]`` sets a property, and ``get``, ``items`` and ``del`` work as on a dictionary.

    In your own loop, ``async with message:`` acknowledges it when the block ends, so call ``forward`` in the block to
    deliver it. If the block raises, the message is retried, and dead-lettered after the last try (see
    ``Queues.consume``). Use ``ack`` and ``requeue`` for manual control; only the first such call has an effect.
    Under ``mtaq script``, ``handle`` gets a ``ScriptMessage``, which needs no block.
    """

    # An assignment goes through ``__setattr__``, which is slow, so the constructor has as few as possible.
    outbox = "outbox"  #: the queue that decisions and Bcc copies are published to
    #: Publishes the forwards and then acknowledges the message; set by the consumer.
    on_forward: Callable[[QueueDelivery, Sequence[Publication]], None] | None = None
    was_processed = False  #: already processed by this script in a batch that failed
    _identity: CopyIdentity
    _received_mail: list[Any] | None
    _original_key: Any
    _on_failure: FailureHandler
    _received_ms: int
    _pending_forwards: list[Publication]
    _first_recipients: dict[str, Any]  # by queue
    _publish_counts: dict[tuple[str, str, str], int]
    _is_settled = False
    _in_with_block = False
    _decision: ScriptDecision | None = None
    _bcc_addresses: tuple[str, ...] = ()
    _are_decisions_encoded = False
    _dead_letter_queue = "dead"
    _notice_count = 0  # see ``mtaq.client.notices``

    def __init__(self, consumed: QueueDelivery, properties: dict[str, Any], failed: FailureHandler) -> None:
        self.consumed = consumed
        #: The AMQP ``message_id`` to keep when the message is retried or dead-lettered.
        self.amqp_id = self.origin or str(uuid.uuid4())
        vars(self).update(
            _json=properties,
            _identity=identify(self.amqp_id, consumed.body, properties),  # before the script changes anything
            _received_mail=snapshot_mail(properties),
            _original_key=properties.get("key"),
            _on_failure=failed,
            _received_ms=int(time.time() * 1000),
            _pending_forwards=[],
            _first_recipients={},
            _publish_counts={},
            _checks_attributes=True,
        )

    def __repr__(self) -> str:
        return f"<Message {self.get('message-id', '')} for {self.recipient} from queue {self.queue}>"

    @property
    def copy_id(self) -> str:
        """The ID of this copy. It is the parent ID of every copy that the script publishes from it."""
        return self._identity.id if self.consumed.type != RESULT_TYPE else self._identity.parent_id

    @overridable_property
    def transaction_id(self) -> str:
        """The ID of the mail, which the copies for all its recipients share."""
        return read_transaction_id(self._json) or self.copy_id

    @overridable_property
    def is_first(self) -> bool:
        """Whether this is the mail's first copy in its queue. It stays true when the message is retried."""
        return is_first_copy(self._json)

    @property
    def queue(self) -> str:
        """The name of the queue the message was consumed from."""
        return self.consumed.queue

    @property
    def redelivered(self) -> bool:
        """Whether a consumer may already have processed this message or an earlier copy.

        Check it before a step that must not run twice. It can be true for a message that no script has seen.
        """
        headers = self.consumed.headers
        return self.consumed.redelivered or self.was_processed or REDELIVERED_HEADER.is_true(headers) or self.tries > 0

    @property
    def tries(self) -> int:
        """The number of times a consumer has failed on this message."""
        return TRIES_HEADER.read(self.consumed.headers) or 0

    @property
    def origin(self) -> str:
        """The AMQP ``message_id`` that the message was first published with; empty if the publisher set none.

        It stays the same when the message is retried, so it identifies a message that has no ``message-id`` property.
        """
        return ORIGIN_HEADER.read_or(self.consumed.headers, self.consumed.publish_id)

    @property
    def trace_headers(self) -> dict[str, str | int | bool]:
        """The headers to propagate on publish, which say where the mail came from. Excludes broker headers."""
        return FORWARD.keep_headers(self.consumed.headers)

    @property
    def script_times(self) -> str:
        """The ``SCRIPT_HEADER`` value: the time the first script received the message, and the current time."""
        received_ms = SCRIPT_HEADER.read_or(self.consumed.headers, str(self._received_ms)).partition("-")[0]
        return f"{received_ms}-{int(time.time() * 1000)}"

    @property
    def is_settled(self) -> bool:
        """Whether the message has been acknowledged or requeued, or will be once its forwards are confirmed."""
        return self._is_settled

    def forward(
        self, queue: str = "outbox", *, delay: float | timedelta = 0.0, priority: int | None = None
    ) -> Awaitable[None]:
        """Take a snapshot of the message, and publish it to *queue* if its ``with`` block ends without an error.

        The loop does not wait for the confirm: the original is acknowledged when the confirm arrives, and redelivered
        if the publish fails. Call it several times for several copies. In async code, ``await`` is optional. A copy for
        the outbox is left out if the block calls ``reject`` or ``discard``, and is held if it calls ``hold``.

        Args:
            queue: The destination queue, which must exist; see ``Queues.declare``.
            delay: Seconds before the message becomes available; only the outbox supports delays.
            priority: AMQP priority; defaults to the JSON ``priority``, then to the consumed message's priority.

        Raises:
            RuntimeError: The call is outside the message's block, or after ``ack`` or ``requeue``.
            TypeError: A property cannot be serialized as JSON.
        """
        if self._is_settled or not self._in_with_block:
            raise RuntimeError("call forward() inside `with message:` or `with batch:`, and before ack() or requeue()")
        if not isinstance(queue, str):
            raise TypeError(f"forward() takes the name of a queue, not {type(queue).__name__}")
        if queue != self.outbox:
            check_destination(queue, to_seconds(delay))
        self._pending_forwards.append(Publication(queue, self.encode(queue, priority), to_seconds(delay)))
        return _CompletedAwaitable()

    def reject(self, reason: str, *, status: str = DEFAULT_STATUS) -> None:
        """Fail this copy instead of delivering it.

        Like ``discard``, this takes effect when the message is acknowledged, and replaces every ``forward`` to the
        outbox. Only the first call to ``reject``, ``discard`` or ``hold`` counts.

        Args:
            reason: The text for the bounce, the result and the trace. It is cut to one line of 500 characters.
            status: The enhanced status code (RFC 3463).

        Raises:
            ValueError: *status* is not a permanent enhanced status code.
        """
        self._decide("reject", reason, status)

    def discard(self, reason: str | None = None) -> None:
        """Drop this copy, without a bounce or a result. The trace shows *reason*. See also ``reject``."""
        self._decide("discard", reason)

    def hold(self, reason: str) -> None:
        """Keep this copy, with the script's changes, until an operator releases or rejects it.

        ``mtaq release --list`` and the console show *reason*. A released copy goes straight to the outbox. Each copy
        that the script forwards to the outbox is held too.
        """
        self._decide("hold", reason)

    def _decide(self, action: Action, reason: object, status: str = DEFAULT_STATUS) -> None:
        self._check_unsettled(action)
        try:
            decision = parse_decision({"action": action, "reason": str(reason or ""), "status": status})
        except BadMessage as error:
            raise ValueError(f"expected a permanent status code, such as {DEFAULT_STATUS}, not {status!r}") from error
        self._decision = self._decision or decision

    def bcc(self, address: str) -> None:
        """Also send the message to *address*, with all of the script's changes and whatever it decides.

        The sender gets no bounce or other DSN for that copy.

        Raises:
            ValueError: *address* is not one valid address.
        """
        self._check_unsettled("bcc")
        if not isinstance(address, str):
            raise TypeError(f"bcc() takes one address, not {type(address).__name__}")
        try:
            bare_address = coerce_address(address) if address.strip().isprintable() else address
            mailbox = str(parse_mailbox(bare_address, strict=False, smtputf8=True))
        except ValueError as error:
            raise ValueError(f"bcc({address!r}): {error}") from error
        if mailbox not in self._bcc_addresses:
            self._bcc_addresses += (mailbox,)

    def _check_unsettled(self, method: str) -> None:
        if self._is_settled:
            raise RuntimeError(f"call {method}() before the message's block ends, and before ack() or requeue()")

    def add_note(self, text: str) -> None:
        """Add *text*, as one line, to the trace of the copies that are published from now on.

        A message keeps its last ten notes, and a repeated note is ignored.
        """
        if (note := to_single_line(text)) not in (notes := read_notes(self._json)):
            self._json[NOTES_PROPERTY] = [*notes, note][-MAX_NOTES:]

    @overridable_property
    def notes(self) -> list[str]:
        """The lines that ``add_note`` has added."""
        return read_notes(self._properties)

    @overridable_property
    def decision(self) -> ScriptDecision | None:
        """The first call to ``reject``, ``discard`` or ``hold``, if any."""
        return self._decision

    @overridable_property
    def bcc_addresses(self) -> tuple[str, ...]:
        """The addresses that ``bcc`` has added."""
        return self._bcc_addresses

    def is_withheld_from(self, queue: str) -> bool:
        """Return whether a decision keeps this message from being published to *queue*."""
        return self._decision is not None and (queue == self.outbox or is_outbox_subqueue(queue, self.outbox))

    def _withhold(self, queue: str, delay_s: float, priority: int | None) -> bool:
        """Turn a ``publish`` into a forward if the end of the block must decide about it; return whether it did."""
        if not (self.is_withheld_from(queue) or (self._unread_reason and not self._is_settled)):
            return False
        self._pending_forwards.append(Publication(queue, self.encode(queue, priority), delay_s))
        return True

    def encode_decisions(self) -> None:
        """Turn the decision and the Bcc addresses into forwards. Called when the block ends.

        Raises:
            TypeError: A property cannot be serialized as JSON.
        """
        if self._is_settled or self._are_decisions_encoded:
            return
        forwards = self._pending_forwards
        if self._unread_reason and not self._is_only_rejected():
            _log.error("%r: dead-lettering it. %s", self, self._unread_reason)
            self._pending_forwards = [
                Publication(self._dead_letter_queue, build_dead_letter(self, self._unread_reason))
            ]
        elif self._decision or self._bcc_addresses:
            withheld = [forward for forward in forwards if self.is_withheld_from(forward.queue)]
            # One forward and a Bcc copy or a hold may well be meant to differ.
            if len(forwards) > 1 and (not self._decision or (self._decision.action == "hold" and len(withheld) > 1)):
                self._check_late_edits()
            self._review_edits()
            copies = [build_bcc_copy(self._properties, address) for address in self._bcc_addresses]
            # These go first, so that nothing is forwarded if the outbox has another name.
            self._pending_forwards = [
                *(Publication(self.outbox, self._encode(copy, self.outbox, None)) for copy in copies),
                *(self._encode_decision(self._decision, withheld) if self._decision else ()),
                *(forward for forward in forwards if not self.is_withheld_from(forward.queue)),
            ]
        else:
            self._check_late_edits()
            return
        self._are_decisions_encoded = True

    def _is_only_rejected(self) -> bool:
        """Return whether the message is rejected, and no copy of it goes anywhere."""
        if self._decision is None or self._decision.action != "reject" or self._bcc_addresses:
            return False
        return all(self.is_withheld_from(forward.queue) for forward in self._pending_forwards)

    def _check_late_edits(self) -> None:
        if self._unused_edits and self._pending_forwards:
            last_body = self._pending_forwards[-1].queue_message.body
            check_late_edits(self._unused_edits, self._properties, last_body, self.consumed.body)

    def _encode_decision(self, decision: ScriptDecision, withheld: list[Publication]) -> list[Publication]:
        """Return the copies that carry out *decision*, in place of the *withheld* forwards to the outbox."""
        check_cancelled_forwards(decision.action, len(withheld))
        if decision.action == "discard" and self.consumed.type == RESULT_TYPE:
            return []  # or it would add a step to the trace of the message that the result reports on
        properties, held = self._properties, withheld if decision.action == "hold" else []
        recipients = [str(orjson.loads(forward.queue_message.body).get("recipient")).lower() for forward in held]
        if recipients == [self.recipient.lower()]:  # a single copy also gets the edits after its forward
            held = [
                held[0]._replace(queue_message=self._encode(properties, self.outbox, held[0].queue_message.priority))
            ]
        copies = [hold_forward(forward, decision, utc_now()) for forward in held]
        if self.recipient.lower() not in recipients:
            decided_copy = build_decided_copy(properties, decision)
            copies.append(Publication(self.outbox, self._encode(decided_copy, self.outbox, None)))
        return copies

    def ack(self) -> None:
        """Acknowledge the message, removing it from the queue. The end of a ``with`` block does this for you.

        If the message was forwarded, it is acknowledged after the confirm. Otherwise the mail is not delivered.
        """
        if self._is_settled:
            return
        self.encode_decisions()
        self._is_settled = True
        forwards, self._pending_forwards = self._pending_forwards, []
        if forwards and self.on_forward is not None:
            self._call_in_loop(self.on_forward, self.consumed, forwards)
        else:
            self._call_in_loop(self.consumed.ack)

    def requeue(self) -> None:
        """Return the message to its queue for immediate redelivery, without the script's changes and forwards.

        This does not count as a failed try. To retry after a delay, raise an exception in the ``with`` block.
        """
        if not self._is_settled:
            self._is_settled = True
            self._call_in_loop(self.consumed.requeue)

    def cancel_forwards(self) -> None:
        """Undo the ``forward`` and ``bcc`` calls and the decision of the current ``with`` block."""
        self._pending_forwards, self._first_recipients = [], {}
        self._decision, self._bcc_addresses, self._are_decisions_encoded = None, (), False

    def _call_in_loop(self, function: Callable[..., None], *args: Any) -> None:
        function(*args)

    def encode(self, queue: str, priority: int | None = None) -> QueueMessage:
        """Encode a copy of this message for *queue*, keeping its trace context, priority and identity."""
        if queue == self.outbox or self.is_strict:  # another queue's consumer may want a changed ``extracted``
            self._review_edits()
        self._record_read()
        return self._encode(self._properties, queue, priority)

    def _encode(self, properties: Mapping[str, Any], queue: str, priority: int | None) -> QueueMessage:
        if queue != self.outbox and is_first_copy(properties):
            recipient = properties.get("recipient")
            if self._first_recipients.setdefault(queue, recipient) != recipient:
                properties = {**properties, FIRST_PROPERTY: False}
        headers = self.trace_headers | SCRIPT_HEADER.write(self.script_times)
        if self.redelivered:
            headers |= REDELIVERED_HEADER.write()
        amqp_id = self.next_message_id(queue, properties)
        # Content that a script assigns stays inline for other consumers, which may have no access to the store.
        if self._was_read_from_store and (self._was_edited or self.is_strict or queue == self.outbox):
            inline_properties, properties = properties, self._move_back_to_store(properties)
            amqp_id = amqp_id if properties is inline_properties else update_amqp_id(amqp_id, properties)
        key = self._original_key
        if key is not None and is_mtaq_key(key) and not (is_stored(properties) and properties["key"] == key):
            headers |= REPLACED_KEY_HEADER.write(key)  # so that the store can delete the original early
        return QueueMessage(
            body=encode_json(properties),
            type=OUTBOX_TYPE,
            correlation_id=correlation_id(properties) or self.consumed.correlation_id,
            publish_id=amqp_id,
            priority=resolve_priority(properties, priority, self.consumed.priority),
            headers=headers,
        )

    def next_message_id(self, queue: str, properties: Mapping[str, Any] | None = None) -> str:
        """Return the AMQP message_id for the next publish of this message, which holds the new copy's ID.

        The ID depends on the consumed message, both queues, the copy's content and destination, and the number of such
        copies so far. A script that publishes the same copy again produces the same ID, so only one of them is sent.
        """
        identity, consumed = self._identity, self.consumed
        properties = self._properties if properties is None else properties
        if self._received_mail is not None and snapshot_mail(properties) == self._received_mail:
            checksum, digest = identity.checksum, identity.digest
        else:
            checksum, digest = compute_checksum(properties), compute_digest(properties) if identity.digest else ""
        is_legacy = needs_legacy_copy_ids(consumed, self.amqp_id, identity)
        # Without a digest, mtaq 0.3 may have queued it, and a script of that version may have forwarded it already.
        step = COPIED_STEP + digest if digest else ""
        sender, recipient = str(properties.get("envelope") or ""), str(properties.get("recipient") or "")
        destination = (queue, sender, recipient if is_legacy else checksum + step)
        number = self._publish_counts[destination] = self._publish_counts.get(destination, 0) + 1
        if is_legacy:
            return legacy_script_copy_id(consumed, self.amqp_id, destination, number)
        seed = (identity.former_key or identity.key) + f"{consumed.queue}\0{queue}\0{checksum}{step}\0{number}".encode()
        return format_amqp_id(derive_copy_id(identity.id, seed), checksum, self.copy_id, step)

    def derived_id(self, queue: str, purpose: str) -> str | None:
        """Return an AMQP message_id derived from ``origin``, or ``None`` if the origin is unknown."""
        return str(uuid.uuid5(_UUID_NAMESPACE, f"{self.origin}\n{queue}\n{purpose}")) if self.origin else None

    def enter_block(self) -> None:
        """Enable ``forward``. Called on entering the ``with`` block of this message or of its batch."""
        self._in_with_block = True

    async def __aenter__(self) -> Self:
        self.enter_block()
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        if error is None:
            try:
                self.encode_decisions()
            except Exception as encoding_error:  # it counts as an error in the block
                if await self.__aexit__(type(encoding_error), encoding_error, None):
                    return False
                raise
            was_forwarded = bool(self._pending_forwards)
            self.ack()
            if was_forwarded:
                await asyncio.sleep(0)  # start the publish even if the script never waits for anything
        elif not isinstance(error, Exception):  # cancelled, interrupted: not the message's fault
            self.requeue()
        elif not self._is_settled:
            self.cancel_forwards()
            return await self._on_failure(self, error)
        return False

    # Former names.
    trace = trace_headers
    times = script_times

    @property
    def was_handed_out(self) -> bool:
        """The former name of ``was_processed``."""
        return self.was_processed

    @was_handed_out.setter
    def was_handed_out(self, value: bool) -> None:
        self.was_processed = value


def is_copy_of_unread_mail(properties: Mapping[str, Any]) -> bool:
    """Return whether a dictionary was made from a message that is about to be dead-lettered for a parser limit."""
    for reference in UNREAD_MESSAGES.get():
        message = reference()
        if (
            message is not None
            and not message.is_settled
            and message.get("message-id", "") == properties.get("message-id")
        ):
            return True
    return False


def copy_original(message: Message, headers: Headers) -> QueueMessage:
    """Copy the message as it was received, with the same identity and without the script's changes."""
    delivery = message.consumed
    return QueueMessage(
        body=delivery.body,
        type=delivery.type or OUTBOX_TYPE,
        correlation_id=delivery.correlation_id,
        publish_id=message.amqp_id,
        priority=delivery.priority,
        headers=headers,
    )


def build_dead_letter(message: Message, reason: str) -> QueueMessage:
    """Copy the original for the dead-letter queue, from where ``mtaq requeue`` returns it to the script."""
    headers = SCRIPT_ERROR.keep_headers(message.consumed.headers)
    headers |= DEAD_REASON_HEADER.write(reason[:1000]) | DEAD_QUEUE_HEADER.write(message.queue)
    return copy_original(message, headers)
