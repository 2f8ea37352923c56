"""Store a message's IDs, type and headers as one JSON array."""

from __future__ import annotations

import base64
import uuid
from collections.abc import Mapping
from typing import NamedTuple

import orjson

from mtaq.model.errors import UnconfirmedPublish
from mtaq.model.queue_message import QueueMessage


class StoredProperties(NamedTuple):
    """A message's stored properties; see ``ScannedMessage``."""

    publish_id: str
    correlation_id: str
    type: str
    headers: Mapping[str, str | int | bool]
    extra_properties: bytes


def encode_properties(message: QueueMessage) -> bytes:
    """Serialize everything but the body and priority.

    Raises:
        UnconfirmedPublish: The properties cannot be serialized.
    """
    publish_id = message.publish_id or str(uuid.uuid4())
    extra_field = (base64.b64encode(message.extra_properties).decode(),) if message.extra_properties else ()
    try:
        return orjson.dumps((publish_id, message.correlation_id, message.type, dict(message.headers), *extra_field))
    except orjson.JSONEncodeError as error:
        raise UnconfirmedPublish(f"cannot encode the message properties: {error}") from error


def decode_properties(stored_bytes: bytes) -> StoredProperties:
    """Parse the output of ``encode_properties``."""
    publish_id, correlation_id, message_type, headers, *extra_field = orjson.loads(stored_bytes)
    return StoredProperties(publish_id, correlation_id, message_type, headers, base64.b64decode("".join(extra_field)))
