# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Identify and parse outbox messages, and build their SMTP transactions.

An unparsable message raises ``BadMessage``. An invalid address is an ordinary delivery failure (``HostFailure`` with
``process``/``invalid``).
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any, Final

import orjson

from mtaq.config import DeliverOptions
from mtaq.deliver.attempt_result import AttemptResult, HostFailure
from mtaq.deliver.combine import count_copies, is_combinable, list_option_names
from mtaq.mime.edit import edit_headers
from mtaq.model.address import Address
from mtaq.model.errors import BadMessage
from mtaq.model.message import OutboxMessage
from mtaq.model.outbox import decode_outbox
from mtaq.model.queue_message import STABLE_ID_PREFIX, QueueDelivery, is_outbox_subqueue
from mtaq.smtp.client_commands import OnContent, Transaction
from mtaq.smtp.data import normalize_line_endings
from mtaq.smtp.dsn import RecipientDsn
from mtaq.smtp.grammar import parse_mailbox
from mtaq.store.line_endings import normalize_body_line_endings

#: AMQP header marking a possible duplicate. It is set on anything that may be published twice after a crash, including
#: parked messages.
REDELIVERED_HEADER: Final = "redelivered"


def journal_key(delivery: QueueDelivery) -> bytes:
    """Return the journal and claim key of a queue message, which is stable across redeliveries.

    Two publishes of identical JSON are distinguished by their AMQP ``message_id``. A script's copy is identified by
    that ID alone, because the script may change the JSON differently when it processes the original again.
    """
    publish_id = delivery.publish_id
    digest = hashlib.sha256(publish_id.encode() + b"\0")
    if not publish_id.startswith(STABLE_ID_PREFIX):
        digest.update(delivery.body)
    return digest.digest()


def identifying_log_fields(delivery: QueueDelivery) -> dict[str, str | None]:
    """Extract whichever identifying log fields can be read from an invalid message."""
    try:
        document = orjson.loads(delivery.body)
    except ValueError:
        document = None
    string_fields = (
        {name: value for name, value in document.items() if isinstance(value, str)}
        if isinstance(document, dict)
        else {}
    )
    return {
        "message_id": string_fields.get("message-id") or delivery.correlation_id or None,
        "reverse_path": string_fields.get("envelope"),
        "forward_path": string_fields.get("recipient"),
    }


def is_first_delivery(delivery: QueueDelivery) -> bool:
    """Return whether neither the broker nor the publisher marked this as a redelivery."""
    return not (delivery.redelivered or delivery.headers.get(REDELIVERED_HEADER))


def needs_journal_lookup(delivery: QueueDelivery, *, attempts: int, is_contested: bool) -> bool:
    """Return whether this queue message may already have been processed.

    Args:
        attempts: Previous attempts; a crash can cause a retry to be published twice.
        is_contested: Whether another worker held the same key. Ignored without a ``message_id``, since that worker may
            have had a separate publish of the same JSON.
    """
    if not is_first_delivery(delivery):
        return True
    return bool(delivery.publish_id) and (is_contested or attempts > 0)


def is_distinct_copy(delivery: QueueDelivery, entry: Mapping[str, Any], count: int) -> bool:
    """Return whether this is a separate message from the one that is journaled under the same key.

    Separate messages share a key when identical JSON is published *count* times without a ``message_id``. The copies
    are indistinguishable after a crash, but counting them ensures that the right number is sent.
    """
    return not delivery.publish_id and (is_first_delivery(delivery) or copy_count(entry) < count)


def copy_count(entry: Mapping[str, Any]) -> int:
    """Return how many identical messages without ``message_id`` had been processed when *entry* was written."""
    return int(entry.get("number", 1))


def parse_outbox_message(delivery: QueueDelivery, outbox: str) -> OutboxMessage:
    """Parse an outbox message and check that its results can be published.

    Raises:
        BadMessage: The message is invalid, cannot be serialized, or routes its results to the outbox.
    """
    message = decode_outbox(delivery.body)
    if message.queues:
        validate_result_queues(message, outbox)
    try:  # check before sending: orjson can parse JSON nested over 254 levels but not serialize it
        orjson.dumps(message.properties)
    except TypeError as error:
        raise BadMessage(f"cannot be serialized as JSON: {error}") from error
    return message


def validate_result_queues(message: OutboxMessage, outbox: str) -> None:
    """Check that no result is routed back to the outbox; only bounces may be.

    Raises:
        BadMessage: A result queue is the outbox or one of its internal queues.
    """
    for purpose, name in message.queues.items():
        if name is not None and ((name == outbox and purpose != "dsn") or is_outbox_subqueue(name, outbox)):
            raise BadMessage(f"queues.{purpose}: {name} is reserved for outgoing mail and cannot receive results")


def parse_envelope(message: OutboxMessage, options: DeliverOptions) -> tuple[Address | None, Address]:
    """Return the envelope sender (``None`` for the null sender) and the recipient.

    Raises:
        HostFailure: An address is invalid.
    """
    try:
        recipient = parse_mailbox(message.recipient, strict=options.validate_recipient == "strict", smtputf8=True)
    except ValueError as error:
        raise _make_invalid_address_failure(f"recipient: {error}", "5.1.3") from error
    if not message.envelope:
        return None, recipient
    try:
        return parse_mailbox(message.envelope, strict=options.validate_envelope == "strict", smtputf8=True), recipient
    except ValueError as error:
        raise _make_invalid_address_failure(f"envelope: {error}", "5.1.7") from error


def build_transaction(
    message: OutboxMessage,
    sender: Address | None,
    recipient: Address,
    on_content: OnContent | None = None,
) -> Transaction:
    """Build the SMTP transaction, normalizing line endings and applying header edits.

    *on_content* is called before the first byte of content is sent.

    Raises:
        BadMessage: The header edits cannot be applied.
    """
    content, stored_body = message.content, message.stored
    if message.body != "binarymime":
        if stored_body is not None:
            stored_body = normalize_body_line_endings(stored_body, content)
        content = normalize_line_endings(content)
    if message.header_edits:
        content = edit_headers(content, message.header_edits, smtputf8=message.smtputf8)
    return Transaction(
        reverse_path=sender,
        forward_paths=(recipient,),
        content=content,
        stored=stored_body,
        stored_bytes=0 if message.stored is None else message.stored.size_bytes,
        body=message.body,
        smtputf8=message.smtputf8,
        requiretls=message.requiretls,
        on_content=on_content,
        ret=message.dsn.ret,
        envid=message.dsn.envid,
        dsn=(RecipientDsn(message.dsn.notify, message.dsn.orcpt),),
        copies=count_copies(message, content),
        is_combinable=is_combinable(message),
        option_names=list_option_names(message),
    )


def _make_invalid_address_failure(text: str, status: str) -> HostFailure:
    return HostFailure(
        AttemptResult(state="process", result="invalid", code=553, status=status, description=text, final=True)
    )
