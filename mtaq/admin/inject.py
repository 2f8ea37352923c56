"""Validate a JSON message and publish it to the outbox."""

from __future__ import annotations

import asyncio
import os
from typing import NamedTuple

import orjson

from mtaq.admin.history import record_injection
from mtaq.broker.port import Broker
from mtaq.config import Settings
from mtaq.deliver.attempt_result import HostFailure
from mtaq.deliver.claimed import validate_result_queues
from mtaq.deliver.intake import parse_envelope
from mtaq.model.copies import compute_checksum, find_parent_id, format_amqp_id
from mtaq.model.errors import BadMessage, BrokerUnavailable, StoreError
from mtaq.model.identity import RANDOM_BYTES, recipient_id, transaction_id
from mtaq.model.outbox import build_outbox_properties, decode_outbox
from mtaq.model.queue_message import OUTBOX_TYPE, QueueMessage
from mtaq.model.times import utc_now
from mtaq.store.content import open_message_store
from mtaq.store.offload import OFFLOAD_THRESHOLD_BYTES, offload_queue_message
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
    check_template(message, now=utc_now())
    copy_id = new_message_id(settings)
    message_id = message.message_id or copy_id
    properties = build_outbox_properties(message, {"message-id": message_id})
    queue_message = QueueMessage(
        body=orjson.dumps(properties),
        type=OUTBOX_TYPE,
        correlation_id=message_id if len(message_id.encode()) <= _MAX_ID_BYTES else "",
        publish_id=format_amqp_id(copy_id, compute_checksum(properties), find_parent_id(properties)),
        priority=min(max(message.priority, 0), _MAX_PRIORITY),
    )
    return Injection(message_id, copy_id, message.recipient, queue_message)


async def inject_message(broker: Broker, settings: Settings, injection: Injection, *, owner: str = "") -> None:
    """Publish a message to the outbox and wait for the publisher confirm.

    Args:
        owner: Who submitted it, for the history: ``token:NAME`` or ``user:NAME``.

    Raises:
        BrokerError: The broker did not confirm the message.
    """
    queue_message = await _store_large_content(injection.queue_message, settings)
    injected_at = utc_now()  # before any delivery event
    await broker.publish(settings.queues.rabbitmq_outbox, queue_message, timeout_s=PUBLISH_TIMEOUT_S)
    await asyncio.to_thread(record_injection, settings, queue_message.body, injection.copy_id, owner, injected_at)


async def _store_large_content(queue_message: QueueMessage, settings: Settings) -> QueueMessage:
    """Move content that may be too large for the broker to the message store, if one is configured."""
    is_large = len(queue_message.body) > min(OFFLOAD_THRESHOLD_BYTES, settings.queues.rabbitmq_maxsize)
    if not is_large or (store := open_message_store(settings.storage)) is None:
        return queue_message
    try:
        return await offload_queue_message(queue_message, store)
    except StoreError as error:
        raise BrokerUnavailable(f"cannot write to the message store: {error}") from error
    finally:
        await store.close()
