"""The queue export format: one JSON line per message, with its AMQP properties and its stored content.

The body is a string, not an object, because delivery recognises duplicates by their exact bytes. Every line is
self-contained, so an export can be filtered or split.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hashlib
import json
import secrets
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from mtaq.admin.dead_letters import NON_MAIL_TYPES
from mtaq.broker.port import Broker
from mtaq.broker.requeue import parse_properties
from mtaq.model.amqp_headers import ARRIVED_HEADER, IMPORT, IMPORT_HEADER
from mtaq.model.codec import CONTENT_PROPERTIES, is_stored
from mtaq.model.copies import is_mtaq_amqp_id
from mtaq.model.errors import BadMessage, ContentLost, UnconfirmedPublish
from mtaq.model.identity import parse_id_time
from mtaq.model.queue_message import QueueMessage, ScannedMessage
from mtaq.model.stored_key import StoredKey, parse_key
from mtaq.model.times import format_time, parse_time, to_unix_ms, utc_now
from mtaq.storage.content.checksum import Checksum
from mtaq.storage.content.store import MessageStore
from mtaq.templating.render import list_attachment_keys

_PUBLISH_TIMEOUT_S = 60.0
#: These identify a plain message, which can also have a ``body`` property (``8bitmime``).
_MESSAGE_PROPERTIES = frozenset(("recipient", "envelope", "key", *CONTENT_PROPERTIES))
_NO_STORE_ERROR = "its content belongs in a message store, but storage-address is not set"


def format_export_line(
    scanned_message: ScannedMessage, origin: str, now: datetime, stored_objects: Mapping[str, bytes]
) -> bytes:
    """Encode a message and its *stored_objects* as one line.

    A message without an ID is assigned one, so that importing the file again can detect it as a duplicate.
    """
    line: dict[str, Any] = {
        "from": origin,
        "id": scanned_message.publish_id or str(uuid.uuid4()),
        "correlation-id": scanned_message.correlation_id,
        "type": scanned_message.type,
        "priority": scanned_message.priority,
        "headers": dict(scanned_message.headers),
    }
    if scanned_message.extra_properties:
        line["amqp"] = base64.b64encode(scanned_message.extra_properties).decode()
    if scanned_message.delay_s > 0:
        # Whole seconds, and never early.
        line["due"] = format_time(now + timedelta(seconds=scanned_message.delay_s + 1))
    try:
        line["body"] = scanned_message.body.decode()
    except UnicodeDecodeError:
        line["body-base64"] = base64.b64encode(scanned_message.body).decode()
    if stored_objects:
        line["stored"] = {name: base64.b64encode(content).decode() for name, content in stored_objects.items()}
    return json.dumps(line).encode() + b"\n"


class ExportedMessage(NamedTuple):
    """A message parsed from one line of an export.

    Attributes:
        origin: The queue that it was exported from.
        queue_message: The message to publish.
        due: When its delay ends; ``None`` if it is not delayed.
        stored: Message store objects, by name.
    """

    origin: str
    queue_message: QueueMessage
    due: datetime | None
    stored: Mapping[str, bytes]


def parse_export_line(text: bytes) -> ExportedMessage:
    """Parse a line written by ``format_export_line``.

    Raises:
        BadMessage: The line is truncated or not in the export format.
    """
    try:
        line = json.loads(text)
        if not _MESSAGE_PROPERTIES.isdisjoint(line.keys()):
            raise BadMessage("this line is a plain message, not an exported one; use 'mtaq inject' instead")
        stored_objects = {name: base64.b64decode(data, validate=True) for name, data in line.get("stored", {}).items()}
        body = base64.b64decode(line["body-base64"]) if "body-base64" in line else line["body"].encode()
        headers, priority = line.get("headers", {}), line.get("priority", 0)
        string_fields = [line.get(name, "") for name in ("from", "id", "correlation-id", "type")]
        if not all(isinstance(value, str | int) for value in headers.values()):
            raise ValueError("header values must be strings, integers or booleans")
        if not all(isinstance(value, str) for value in string_fields) or not 0 <= int(priority) <= 255:
            raise ValueError("'from', 'id', 'correlation-id' and 'type' must be strings; 'priority' must be 0 to 255")
        due = parse_time(line["due"]) if "due" in line else None
        amqp_properties = base64.b64decode(line.get("amqp", ""), validate=True)
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError) as error:
        problem = f"{type(error).__name__}: {error}"  # repr(error) would include the whole line
        raise BadMessage(
            f"truncated or invalid line; expected the output of mtaq queue export ({problem[:200]})"
        ) from error
    origin, publish_id, correlation_id, message_type = string_fields
    queue_message = QueueMessage(
        body=body,
        type=message_type,
        correlation_id=correlation_id,
        publish_id=publish_id or None,
        priority=int(priority),
        headers=headers,
        extra_properties=amqp_properties,
    )
    return ExportedMessage(origin, queue_message, due, stored_objects)


def read_stored_content(scanned_message: ScannedMessage, store: MessageStore | None) -> dict[str, bytes]:
    """Return the message store objects that a message refers to, keyed by name. This call blocks.

    Raises:
        StoreError: An object is missing or damaged, or the store is unavailable.
    """
    contents = {}
    for key in _list_referenced_keys(scanned_message.body, scanned_message.type):
        if store is None:
            raise ContentLost(_NO_STORE_ERROR)
        contents[key.name] = b"".join(store.iter_blocks(key))
    return contents


def restore_stored_content(message: ExportedMessage, store: MessageStore | None) -> None:
    """Ensure that the message store has every object that the message refers to. This call blocks.

    Raises:
        StoreError: An object cannot be restored, so the message must not be published.
    """
    for key in _list_referenced_keys(message.queue_message.body, message.queue_message.type):
        if store is None:
            raise ContentLost(_NO_STORE_ERROR)
        content = message.stored.get(key.name)
        if content is None:
            store.backend.size(key.name)  # raises if the object is missing
        elif key.checksum:
            if str(Checksum.for_key(key, content)) != key.checksum:
                raise ContentLost(f"the exported content of {key.name} is corrupt")
            store.write(key.name, content)  # even if it exists: this restarts its retention period
        else:
            _restore_script_object(key, content, store)


def _restore_script_object(key: StoredKey, content: bytes, store: MessageStore) -> None:
    """Restore a message store object whose name was chosen by a script.

    An existing object is never overwritten, because queued mail may use it.
    """
    try:
        existing_content = b"".join(store.iter_blocks(key))
    except ContentLost:
        store.write(key.name, content)
        return
    if existing_content != content:
        raise ContentLost(f"the message store already has a different object named {key.name}")


def _list_referenced_keys(body: bytes, message_type: str) -> list[StoredKey]:
    """Return the message store keys of a message's content and attachments.

    Invalid keys are skipped, and a key for part of an object is widened to the whole object.
    """
    try:
        properties = json.loads(body) if b'"key"' in body or b"\0" in body else None  # NUL: UTF-16
    except (ValueError, RecursionError):
        return []
    if not isinstance(properties, dict):
        return []
    raw_keys = list_attachment_keys(properties["mime"]) if isinstance(properties.get("mime"), dict) else []
    if is_stored(properties) and isinstance(properties["key"], str):
        raw_keys.append(properties["key"])
    keys = []
    for raw_key in raw_keys:
        with contextlib.suppress(ValueError):
            keys.append(parse_key(raw_key)._replace(header_bytes=0))
    # A result has no ``mime``, so a sender's own ``key`` property looks like a reference there.
    return [key for key in keys if key.checksum or message_type not in NON_MAIL_TYPES]


def compute_fingerprint(publish_id: str, body: bytes) -> bytes:
    """Return the digest by which an import recognises a message that is already queued."""
    return hashlib.blake2b(publish_id.encode(errors="replace") + b"\0" + body, digest_size=16).digest()


async def publish_exported(broker: Broker, queue: str, messages: Sequence[ExportedMessage]) -> None:
    """Publish the messages to *queue* concurrently, and wait for all publisher confirms.

    Mail that mtaq has identified is marked as imported, so that it gets another attempt if it has since failed.
    All mail gets a new arrival time, so earlier cancellations don't apply to it.
    """
    now, import_header = utc_now(), IMPORT_HEADER.write(secrets.token_hex(8))

    async def publish(message: ExportedMessage) -> None:
        delay_s = 0.0 if message.due is None else max(0.0, (message.due - now).total_seconds())
        queue_message = message.queue_message
        headers = IMPORT.keep_headers(queue_message.headers)
        if is_mtaq_amqp_id(queue_message.publish_id or ""):
            headers |= import_header
        id_time = parse_id_time(str(parse_properties(queue_message.body).get("message-id")))
        has_older_arrival = IMPORT_HEADER.is_in(headers) or ARRIVED_HEADER.is_in(headers) or id_time is not None
        if has_older_arrival:
            headers |= ARRIVED_HEADER.write(to_unix_ms(now))
        queue_message = replace(queue_message, headers=headers)
        try:
            await broker.publish(queue, queue_message, timeout_s=_PUBLISH_TIMEOUT_S, delay_s=delay_s)
        except UnconfirmedPublish:
            if not delay_s:
                raise
            # The queue has no delay queues. Delivery still honors the due time in the JSON.
            await broker.publish(queue, queue_message, timeout_s=_PUBLISH_TIMEOUT_S)

    results = await asyncio.gather(*(publish(message) for message in messages), return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
