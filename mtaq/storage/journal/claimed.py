# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""An outbox message with its identity, from the moment it is consumed until it is acknowledged."""

from __future__ import annotations

import time
import uuid
from dataclasses import dataclass, replace
from typing import Final

import orjson

from mtaq.model.amqp_headers import (
    IMPORT_HEADER,
    PARKED_UNTIL_HEADER,
    REDELIVERED_HEADER,
    UNRECORDED_HEADER,
    describe_returned_result,
)
from mtaq.model.copies import CopyIdentity, derive_copy_id, format_amqp_id, identify, was_received_by_older_release
from mtaq.model.errors import BadMessage
from mtaq.model.legacy_ids import legacy_result_recipient
from mtaq.model.message import OutboxMessage
from mtaq.model.outbox import load_outbox_json, parse_outbox_properties
from mtaq.model.queue_message import QueueDelivery, is_outbox_subqueue
from mtaq.model.script_decision import without_decision

#: A result that was sent back to the outbox after this many rejections is going round in a loop.
MAX_RETURNED_FAILURES: Final = 10
#: The same for attempts of any kind. It is higher because a script may schedule its own retries.
MAX_RETURNED_RESULTS: Final = 100


@dataclass(slots=True)
class ClaimedMessage:
    """An outbox message that this process is handling.

    Attributes:
        key: The journal key: ``identity.key``, unless ``DeliveryJournal.choose_key`` has replaced it.
        consumed_ms: When this process read it, in Unix milliseconds.
        copy_number: Its ordinal among identical messages without an AMQP ``message_id``; 0 if it has one.
        nonce: A random value that tells it apart from those messages; empty if it has a ``message_id``.
        has_legacy_ids: See ``mtaq.storage.journal.codec``, which alone uses this.
        stored_names: The objects in the message store that it refers to, once they have been searched for.
    """

    delivery: QueueDelivery
    identity: CopyIdentity
    key: bytes
    message: OutboxMessage
    consumed_ms: int
    copy_number: int = 0
    nonce: bytes = b""
    has_legacy_ids: bool = False
    stored_names: list[str] | None = None

    @property
    def id_seed(self) -> bytes:
        """The value from which the IDs of its retry, DSN and parked copy are derived."""
        return self.nonce or self.key

    @property
    def is_in_history(self) -> bool:
        """Whether it was already saved in the message history when it was first consumed."""
        headers = self.delivery.headers
        was_scheduled = self.message.due_at is not None and REDELIVERED_HEADER.is_in(headers)
        was_consumed = self.message.attempts > 0 or PARKED_UNTIL_HEADER.is_in(headers) or was_scheduled
        return was_consumed and not UNRECORDED_HEADER.is_in(headers)

    @property
    def may_have_other_key(self) -> bool:
        """Whether ``DeliveryJournal.choose_key`` must be asked."""
        if not is_first_delivery(self.delivery) or self.message.attempts:
            return True
        return IMPORT_HEADER.is_in(self.delivery.headers) or was_received_by_older_release(self.identity)

    @property
    def priority(self) -> int:
        """The AMQP priority, falling back to the priority in the JSON."""
        return self.delivery.priority or min(max(self.message.priority, 0), 255)

    @property
    def default_message_id(self) -> str:
        """The ``message-id`` for a templated message that has none."""
        delivery = self.delivery
        foreign_id = "" if self.identity.is_issued_by_mtaq else delivery.publish_id
        return delivery.correlation_id or foreign_id or self.identity.id


def read_delivery(delivery: QueueDelivery, outbox: str) -> ClaimedMessage:
    """Identify and parse an outbox message, and check that it may be sent and that its results can be published.

    Raises:
        BadMessage: The message must be dead-lettered.
    """
    properties = load_outbox_json(delivery.body)
    identity = ensure_id(identify(delivery.publish_id, delivery.body, properties))
    is_returned_result = properties.get("copy-id") not in (None, identity.id)
    properties["copy-id"] = identity.id
    if identity.parent_id:
        properties["parent-copy-id"] = identity.parent_id
    else:
        properties.pop("parent-copy-id", None)
    message = parse_outbox_properties(properties)
    if message.decision is not None:  # a result that is sent again must not repeat the decision
        message = replace(message, properties=without_decision(message.properties))
    if message.queues:
        validate_result_queues(message, outbox)
    if message.attempts:
        _reject_result_loop(message, is_returned_result)
    try:  # check before sending: orjson can parse JSON nested over 254 levels but not serialize it
        orjson.dumps(message.properties)
    except TypeError as error:
        raise BadMessage(f"cannot be serialized as JSON: {error}") from error
    nonce = b"" if delivery.publish_id else uuid.uuid4().bytes
    return ClaimedMessage(delivery, identity, identity.key, message, time.time_ns() // 1_000_000, 0, nonce)


def ensure_id(identity: CopyIdentity) -> CopyIdentity:
    """Give a random copy ID to a message that has no AMQP ``message_id``."""
    if identity.id:
        return identity
    return CopyIdentity(derive_copy_id("", uuid.uuid4().bytes), identity.parent_id, identity.checksum, identity.key)


def format_next_amqp_id(identity: CopyIdentity, step_seed: bytes, checksum: str = "") -> str:
    """Return the AMQP ``message_id`` for the next queue message that carries a copy, such as its retry.

    Args:
        step_seed: A digest that is the same if the publish is repeated after a crash.
        checksum: The checksum of the new body, if it may differ.
    """
    return format_amqp_id(identity.id, checksum or identity.checksum, identity.parent_id, step_seed[:8].hex())


def is_first_delivery(delivery: QueueDelivery) -> bool:
    """Return whether neither the broker nor the publisher marked this as a redelivery."""
    return not (delivery.redelivered or REDELIVERED_HEADER.read(delivery.headers))


def validate_result_queues(message: OutboxMessage, outbox: str) -> None:
    """Check that no result is routed back to the outbox; only bounces may be.

    Raises:
        BadMessage: A result queue is the outbox or one of its internal queues.
    """
    for purpose, name in message.queues.items():
        if name is not None and ((name == outbox and purpose != "dsn") or is_outbox_subqueue(name, outbox)):
            raise BadMessage(f"queues.{purpose}: {name} is reserved for outgoing mail and cannot receive results")


def _reject_result_loop(message: OutboxMessage, is_returned_result: bool) -> None:
    """Stop a delivery result that a script has forwarded to the outbox, where it would produce another result."""
    results = [result for result in message.properties["results"] if isinstance(result, dict)]
    for result in results:
        if result.get("result") == "accepted":
            recipient = result.get("recipient") or legacy_result_recipient(message.properties) or message.recipient
            if str(recipient).lower() == message.recipient.lower():
                detail = (
                    "a successful delivery to the same recipient; to send it again, use `mtaq resend ID`, or have your "
                    "script remove the `results` property"
                )
                raise BadMessage(describe_returned_result(detail))
    if not is_returned_result:
        return
    if sum([str(result.get("code"))[:1] == "5" for result in results]) >= MAX_RETURNED_FAILURES:
        detail = f"a delivery that was rejected {MAX_RETURNED_FAILURES} times"
    elif len(results) >= MAX_RETURNED_RESULTS:
        detail = f"a delivery that was attempted {MAX_RETURNED_RESULTS} times or more"
    else:
        return
    raise BadMessage(describe_returned_result(f"{detail}; check whether your script forwards results to the outbox"))
