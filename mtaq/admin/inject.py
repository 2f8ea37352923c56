"""Validate a JSON message and publish it to the outbox."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Mapping
from typing import Any, NamedTuple

import orjson

from mtaq.admin.history import record_injections
from mtaq.broker.port import Broker
from mtaq.config import Settings
from mtaq.deliver.attempt_result import HostFailure
from mtaq.deliver.intake import parse_envelope
from mtaq.feedback.outgoing import check_list_name
from mtaq.model.copies import (
    COPIED_STEP,
    RECEIVED_STEP,
    compute_checksum,
    compute_digest,
    find_parent_id,
    format_amqp_id,
)
from mtaq.model.errors import BadMessage, BrokerUnavailable, StoreError
from mtaq.model.identity import RANDOM_BYTES, recipient_id, transaction_id
from mtaq.model.outbox import build_outbox_properties, decode_outbox
from mtaq.model.queue_message import INBOX_TYPE, OUTBOX_TYPE, QueueMessage
from mtaq.model.times import utc_now
from mtaq.storage.content.offload import OFFLOAD_THRESHOLD_BYTES, offload_queue_message
from mtaq.storage.content.store import MessageStore, open_message_store
from mtaq.storage.journal.claimed import validate_result_queues
from mtaq.templating.render import check_template

PUBLISH_TIMEOUT_S = 30.0
#: AMQP limits on ``correlation_id`` and ``priority``.
_MAX_ID_BYTES = 255
_MAX_PRIORITY = 255


class Injection(NamedTuple):
    """A validated message, ready to be published."""

    message_id: str
    copy_id: str
    recipient: str
    queue_message: QueueMessage


class InvalidEnvelope(BadMessage):
    """The envelope sender or the recipient is not a valid address. The error reads ``PROPERTY: REASON``."""


def new_message_id(settings: Settings) -> str:
    """Generate an ID for a message that did not arrive over SMTP."""
    transaction = transaction_id(settings.process.server_id, now=utc_now(), random_bytes=os.urandom(RANDOM_BYTES))
    return recipient_id(transaction, 1)


def prepare_injection(body: bytes, settings: Settings) -> Injection:
    """Validate outbox JSON as a delivery worker would, and assign a copy ID, which is also the default message ID.

    Raises:
        BadMessage: The message is invalid; ``InvalidEnvelope`` if the problem is an address.
    """
    message = decode_outbox(body)
    validate_result_queues(message, settings.queues.rabbitmq_outbox)
    try:
        parse_envelope(message, settings.deliver)
    except HostFailure as error:
        raise InvalidEnvelope(error.result.description) from error
    if settings.feedback.unsubscribe_url and message.properties.get("list") is not None:
        check_list_name(message.properties["list"])
    check_template(message, now=utc_now())
    copy_id = new_message_id(settings)
    message_id = message.message_id or copy_id
    properties = build_outbox_properties(message, {"message-id": message_id})
    queue_message = encode_copy(properties, copy_id, compute_checksum(properties), message.priority)
    return Injection(message_id, copy_id, message.recipient, queue_message)


def encode_copy(
    properties: Mapping[str, Any],
    copy_id: str,
    checksum: str,
    priority: int,
    *,
    is_received: bool = False,
    parent_id: str = "",
) -> QueueMessage:
    """Return the queue message for a new copy; *is_received* makes it an inbox message, with the given *parent_id*."""
    message_id = properties["message-id"]
    parent_id, step = (parent_id, RECEIVED_STEP) if is_received else (find_parent_id(properties), COPIED_STEP)
    return QueueMessage(
        body=orjson.dumps(properties),
        type=INBOX_TYPE if is_received else OUTBOX_TYPE,
        correlation_id=message_id if len(message_id.encode()) <= _MAX_ID_BYTES else "",
        publish_id=format_amqp_id(copy_id, checksum, parent_id, step + compute_digest(properties)),
        priority=min(max(priority, 0), _MAX_PRIORITY),
    )


async def inject_message(broker: Broker, settings: Settings, injection: Injection) -> None:
    """Publish a message to the outbox and wait for the publisher confirm.

    Raises:
        BrokerError: The broker did not confirm the message.
    """
    queue_message, outbox = await store_if_large(injection.queue_message, settings), settings.queues.rabbitmq_outbox
    injected_at = utc_now()  # before any delivery event
    await broker.publish(outbox, queue_message, timeout_s=PUBLISH_TIMEOUT_S)
    copy = orjson.loads(queue_message.body), injection.copy_id
    await asyncio.to_thread(record_injections, settings, [copy], outbox, "", injected_at)


async def store_if_large(queue_message: QueueMessage, settings: Settings) -> QueueMessage:
    """Move the content to the message store, if there is one and the message may be too large for the broker."""
    if not is_large(len(queue_message.body), settings):
        return queue_message
    async with open_store_for_writing(settings) as store:
        return queue_message if store is None else await offload_queue_message(queue_message, store)


def is_large(size_bytes: int, settings: Settings) -> bool:
    """Return whether JSON of this size may be too large for the broker, so that its content belongs in the store."""
    return size_bytes > min(OFFLOAD_THRESHOLD_BYTES, settings.queues.rabbitmq_maxsize)


@contextlib.asynccontextmanager
async def open_store_for_writing(settings: Settings) -> AsyncIterator[MessageStore | None]:
    """Open the message store, if one is configured, and turn its errors into ``BrokerUnavailable``."""
    store = open_message_store(settings.storage)
    try:
        yield store
    except StoreError as error:
        raise BrokerUnavailable(f"cannot write to the message store: {error}") from error
    finally:
        if store is not None:
            await store.close()
