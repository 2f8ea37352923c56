"""Validate a JSON message and publish it to the outbox."""

from __future__ import annotations

import os
from typing import NamedTuple

from mtaq.broker.port import Broker
from mtaq.config import Settings
from mtaq.deliver.attempt_result import HostFailure
from mtaq.deliver.intake import parse_envelope, validate_result_queues
from mtaq.model.errors import BadMessage
from mtaq.model.identity import RANDOM_BYTES, recipient_id, transaction_id
from mtaq.model.outbox import decode_outbox, encode_outbox
from mtaq.model.queue_message import OUTBOX_TYPE, QueueMessage
from mtaq.model.times import utc_now

PUBLISH_TIMEOUT_S = 30.0
#: AMQP limits on ``correlation_id`` and ``priority``.
_MAX_ID_BYTES = 255
_MAX_PRIORITY = 255


class Injection(NamedTuple):
    """A validated message, ready to be published."""

    message_id: str
    recipient: str
    queue_message: QueueMessage


class InvalidEnvelope(BadMessage):
    """The envelope sender or the recipient is not a valid address. The text is ``PROPERTY: REASON``."""


def new_message_id(settings: Settings) -> str:
    """Generate an ID for a message that did not arrive over SMTP."""
    transaction = transaction_id(settings.process.server_id, now=utc_now(), random=os.urandom(RANDOM_BYTES))
    return recipient_id(transaction, 1)


def prepare_injection(body: bytes, settings: Settings) -> Injection:
    """Validate outbox JSON as a delivery worker would, and assign a message ID if it has none.

    Raises:
        BadMessage: The message is invalid; ``InvalidEnvelope`` if the problem is an address.
    """
    message = decode_outbox(body)
    validate_result_queues(message, settings.queues.rabbitmq_outbox)
    try:
        parse_envelope(message, settings.deliver)
    except HostFailure as error:
        raise InvalidEnvelope(error.result.description) from error
    message_id = message.message_id or new_message_id(settings)
    queue_message = QueueMessage(
        body=encode_outbox(message, {} if message.message_id else {"message-id": message_id}),
        type=OUTBOX_TYPE,
        correlation_id=message_id if len(message_id.encode()) <= _MAX_ID_BYTES else "",
        priority=min(max(message.priority, 0), _MAX_PRIORITY),
    )
    return Injection(message_id, message.recipient, queue_message)


async def inject_message(broker: Broker, settings: Settings, injection: Injection) -> None:
    """Publish a message to the outbox and wait for the publisher confirm.

    Raises:
        BrokerError: The broker did not confirm the message.
    """
    await broker.publish(settings.queues.rabbitmq_outbox, injection.queue_message, timeout_s=PUBLISH_TIMEOUT_S)
