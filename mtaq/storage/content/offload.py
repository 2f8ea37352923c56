"""Move the large content of an outbox message to the message store before it is published."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import orjson

from mtaq.model.codec import CONTENT_PROPERTIES, decode_content, stored_properties
from mtaq.model.copies import update_amqp_id
from mtaq.model.errors import BadMessage, StoreUnavailable
from mtaq.model.queue_message import QueueMessage
from mtaq.model.stored_key import StoredKey, new_object_name
from mtaq.protocols.mime.headers import body_start
from mtaq.storage.content.store import MessageStore

#: Larger messages go to the message store: RabbitMQ 4 accepts 16 MB by default.
OFFLOAD_THRESHOLD_BYTES = 8 << 20
_MIN_ATTACHMENT_CHARS = 64 << 10
#: Delivery loads at most this much from the store to render a template, so larger templates stay inline.
_MAX_TEMPLATE_BYTES = 50_000_000


async def offload_queue_message(queue_message: QueueMessage, store: MessageStore) -> QueueMessage:
    """Like ``offload_content``, for an encoded message, which keeps its copy ID."""
    properties = await offload_content(orjson.loads(queue_message.body), store)
    amqp_id = queue_message.publish_id and update_amqp_id(queue_message.publish_id, properties)
    return replace(queue_message, body=orjson.dumps(properties), publish_id=amqp_id)


async def offload_content(properties: Mapping[str, Any], store: MessageStore, *, copies: int = 1) -> dict[str, Any]:
    """Move a message's content to the store, and return its properties with store keys in place of it.

    If ``mime`` is a structured object, its attachments are moved instead.

    Invalid content is left in place for delivery to report. *copies* is the number of recipients that share it.
    Content also stays in place if the store belongs to a user who does not share it, because no retry would succeed.

    Raises:
        StoreUnavailable: The content could not be written.
    """
    try:
        return await _move_content(properties, store, copies)
    except StoreUnavailable as error:
        if isinstance(error.__cause__, PermissionError) and await store.run(store.belongs_to_other_user):
            return dict(properties)
        raise


async def _move_content(properties: Mapping[str, Any], store: MessageStore, copies: int) -> dict[str, Any]:
    result, mime = dict(properties), properties.get("mime")
    if isinstance(mime, dict):
        attachments = mime.get("attachments")
        if isinstance(attachments, list) and sum(map(_get_attachment_size, attachments)) <= _MAX_TEMPLATE_BYTES:
            result["mime"] = mime | {"attachments": [await _offload_attachment(item, store) for item in attachments]}
        return result
    if "key" in properties:
        return result
    try:
        content = decode_content(properties)
    except BadMessage:
        return result
    if ("data" in properties or properties.get("inlinecss")) and len(content) > _MAX_TEMPLATE_BYTES:
        return result
    key = (await _put(store, content))._replace(header_bytes=body_start(content), copies=copies)
    for name in CONTENT_PROPERTIES:
        result.pop(name, None)
    return result | stored_properties(content[: key.header_bytes], str(key))


def _get_attachment_size(attachment: Any) -> int:
    if not isinstance(attachment, dict):
        return 0
    return len(str(attachment.get("text") or "").encode()) + len(str(attachment.get("data") or "")) * 3 // 4


async def _offload_attachment(attachment: Any, store: MessageStore) -> Any:
    if not isinstance(attachment, dict) or attachment.get("key"):
        return attachment
    name = "data" if attachment.get("text") is None else "text"
    value = attachment.get(name)
    if not isinstance(value, str) or len(value) < _MIN_ATTACHMENT_CHARS:
        return attachment
    if name == "text":
        content = value.encode()
    else:
        base64_text = value.partition(";base64,")[2] if value[:5].lower() == "data:" else value
        try:
            content = base64.b64decode("".join(base64_text.split()) or "?", validate=True)
        except ValueError:
            return attachment
    # ``key`` takes precedence; an empty ``text`` remains to declare the charset as UTF-8.
    return attachment | {name: "", "key": str(await _put(store, content))}


async def _put(store: MessageStore, content: bytes) -> StoredKey:
    # Named after the content: a republished message stays identical, and recipients share one object.
    # That takes SHA-256 whatever ``storage-checksum`` says, because a collision would replace other mail.
    digest = hashlib.sha256(content).hexdigest()
    return await store.put(content, copies=1, name=new_object_name(await store.store_id(), digest), checksum=digest)


def store_content(properties: Mapping[str, Any], store: MessageStore) -> dict[str, Any]:
    """Move inline content to the store, like ``offload_content``, with blocking I/O.

    Raises:
        BadMessage: The content is missing or malformed.
        StoreUnavailable: The content could not be written.
    """
    content = decode_content(properties)
    digest = hashlib.sha256(content).hexdigest()
    key = StoredKey(new_object_name(store.read_id(), digest), 1, body_start(content), len(content), digest)
    store.write(key.name, content)
    result = {name: value for name, value in properties.items() if name not in CONTENT_PROPERTIES}
    return result | stored_properties(content[: key.header_bytes], str(key))
