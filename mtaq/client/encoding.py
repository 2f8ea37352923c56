"""Serialize the messages that a script publishes, including Python types with no JSON equivalent."""

from __future__ import annotations

import base64
import operator
import os
from collections.abc import Mapping
from datetime import timedelta
from decimal import Decimal
from typing import Any

import orjson

from mtaq.model.codec import encode_content
from mtaq.model.coercion import coerce_properties
from mtaq.model.copies import COPIED_STEP, compute_checksum, compute_digest, find_parent_id, format_amqp_id
from mtaq.model.identity import RANDOM_BYTES, recipient_id, transaction_id
from mtaq.model.queue_message import OUTBOX_TYPE, QueueMessage
from mtaq.model.times import utc_now

_BYTES_TYPES = (bytes, bytearray, memoryview)
#: orjson's result occupies up to 16 times its size. Copying it is cheaper than growing the heap for each burst.
_MAX_COPY_BYTES = 1 << 20


def new_copy_id() -> str:
    """Return the ID for a message that a script creates."""
    return recipient_id(transaction_id("script", now=utc_now(), random_bytes=os.urandom(RANDOM_BYTES)), 1)


def encode_new_message(properties: Mapping[str, Any], copy_id: str, priority: int | None = None) -> QueueMessage:
    """Encode a message that is not a consumed one.

    Raises:
        TypeError: A value has no JSON representation.
    """
    body = encode_json(properties)
    if not isinstance(properties.get("mime"), str) or "data" in properties or "headers" in properties:
        properties = orjson.loads(body)  # the checksum must be that of the JSON types
    step = COPIED_STEP + compute_digest(properties)
    return QueueMessage(
        body=body,
        type=OUTBOX_TYPE,
        correlation_id=correlation_id(properties) or copy_id,
        publish_id=format_amqp_id(copy_id, compute_checksum(properties), find_parent_id(properties), step),
        priority=resolve_priority(properties, priority),
    )


def encode_json(properties: Mapping[str, Any]) -> bytes:
    """Return *properties* as JSON. ``mime`` and its parts may be bytes, and a ``Decimal`` becomes a string.

    Raises:
        TypeError: A value has no JSON representation.
    """
    document = dict(properties)
    mime = document.get("mime")
    if isinstance(mime, _BYTES_TYPES):
        del document["mime"]
        document.pop("mime-base64", None)
        document.update([encode_content(bytes(mime))])
    elif isinstance(mime, Mapping) and isinstance(attachments := mime.get("attachments"), list | tuple):
        document["mime"] = {**mime, "attachments": [_encode_attachment(item) for item in attachments]}
    body = orjson.dumps(document, default=_to_json_value)
    return bytes(memoryview(body)) if len(body) <= _MAX_COPY_BYTES else body


def _encode_attachment(attachment: Any) -> Any:
    if isinstance(attachment, Mapping) and isinstance(data := attachment.get("data"), _BYTES_TYPES):
        return {**attachment, "data": base64.b64encode(data).decode("ascii")}
    return attachment


def _to_json_value(value: object) -> object:
    if isinstance(value, Decimal):
        return format(value, "f")
    if isinstance(value, _BYTES_TYPES):
        return bytes(value).decode()
    if isinstance(value, Mapping):
        return dict(value)
    raise TypeError


def resolve_priority(properties: Mapping[str, Any], priority: int | None, default: int = 0) -> int:
    """Return the AMQP priority: *priority* if given, then the JSON ``priority``, then *default*."""
    if priority is not None:
        return operator.index(priority)  # accepts NumPy integers
    if (value := properties.get("priority")) is not None:
        requested_priority = coerce_properties({"priority": value}).get("priority")
        if isinstance(requested_priority, int):
            return min(max(requested_priority, 0), 255)
    return default


def correlation_id(properties: Mapping[str, Any]) -> str:
    """Return the ``message-id`` property, or an empty string."""
    message_id = properties.get("message-id")
    return message_id if isinstance(message_id, str) else ""


def to_seconds(delay: float | timedelta) -> float:
    """Return *delay* in seconds."""
    return delay.total_seconds() if isinstance(delay, timedelta) else float(delay)
