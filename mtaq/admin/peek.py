"""Summarise a queued message for ``mtaq queue peek`` and the web console.

Messages are untrusted, so malformed input must not raise. Callers escape the text for the terminal or for HTML.
"""

from __future__ import annotations

import contextlib
import email
import email.policy
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from mtaq.broker.requeue import DelayReason, QueuedMail
from mtaq.config.storage import StorageOptions
from mtaq.model.amqp_headers import DEAD_REASON_HEADER
from mtaq.model.codec import CONTENT_PROPERTIES, HEADER_PROPERTIES, get_inline_content, is_stored
from mtaq.model.errors import BadMessage, ContentLost, StoreUnavailable
from mtaq.model.masking import mask_invalid_json
from mtaq.model.queue_message import ScannedMessage
from mtaq.model.stored_key import parse_key
from mtaq.protocols.mime.markup import text_of_html
from mtaq.storage.content.store import open_message_store

#: How much of the content is parsed to find the subject and body text.
_MAX_PARSED_BYTES = 256 * 1024

_DELAY_REASONS: Mapping[DelayReason, str] = {
    "throttle": "rate limited",
    "full": "queued behind other mail for the same site",
    "pause": "paused",
    "warm-up": "daily warm-up limit reached",
    "storage": "message store unavailable",
    "source-ip": "the host with its source IP is down",
    "database": "database unavailable",
    "retry": "retry after a temporary failure",
    "scheduled": "scheduled by the sender",
    "other": "claimed by another process",
}
#: Properties that can contain credentials.
_SECRET_PROPERTIES = ("smarthost", "dkim")


class MessagePreview(NamedTuple):
    """A human-readable summary of a queued message.

    Attributes:
        facts: Labelled details, such as the recipient and the last attempt. Unknown values are omitted.
        text: The body text, or the raw queue message if it is not valid JSON.
    """

    subject: str
    facts: Mapping[str, str]
    text: str


async def read_stored_bodies(messages: Sequence[ScannedMessage], options: StorageOptions) -> list[bytes]:
    """Return the start of each message's stored body; empty if its content is inline or cannot be read."""
    bodies = [b""] * len(messages)
    if (store := open_message_store(options)) is None:
        return bodies
    try:
        with contextlib.suppress(StoreUnavailable):  # don't wait for one timeout per message
            for index, message in enumerate(messages):
                if is_stored(properties := QueuedMail(message).properties):
                    with contextlib.suppress(ValueError, BadMessage, ContentLost):
                        key = parse_key(str(properties["key"]))
                        key = key if get_inline_content(properties) else key._replace(header_bytes=0)
                        bodies[index] = (await anext(store.stream(key), b""))[:_MAX_PARSED_BYTES]
    finally:
        await store.close()
    return bodies


def preview_message(scanned_message: ScannedMessage, stored_body: bytes = b"") -> MessagePreview:
    """Summarise a queued message. *stored_body* comes from ``read_stored_bodies``."""
    mail = QueuedMail(scanned_message)
    subject, author, text = (
        _parse_content(mail.properties, stored_body)
        if mail.properties
        else ("", "", mask_invalid_json(scanned_message.body.decode(errors="replace")))
    )
    details = {name: str(value) for name, value in _collect_facts(mail, author) if value not in ("", None)}
    return MessagePreview(subject, details, text)


def redact_properties(properties: Mapping[str, Any]) -> dict[str, Any]:
    """Return a message's JSON with placeholders instead of its content and credentials."""
    return {name: _redact_value(name, value) for name, value in properties.items()}


def _redact_value(name: str, value: Any) -> Any:
    if name in (*CONTENT_PROPERTIES, *HEADER_PROPERTIES):
        return f"({len(str(value))} characters)"
    return "(hidden)" if name in _SECRET_PROPERTIES else value


def _collect_facts(mail: QueuedMail, author: str) -> Iterator[tuple[str, object]]:
    properties, scanned_message = mail.properties, mail.raw
    yield "from", properties.get("envelope")
    yield "author", author
    yield "to", mail.recipient
    yield "id", mail.id
    yield "copy id", mail.copy_id if mail.copy_id != mail.id else None
    connection = properties.get("connection")
    client_ip = connection.get("remote-ip") if isinstance(connection, dict) else None
    yield "received", " from ".join(str(part) for part in (properties.get("received"), client_ip) if part)
    results = properties.get("results")
    if isinstance(results, list) and results and isinstance(results[-1], dict):
        names = ("time", "state", "result", "code", "status", "description")
        yield "attempts", len(results)
        yield "last", " ".join(str(results[-1][name]) for name in names if name in results[-1])
    rejection_details = properties.get("refused")
    yield (
        "why here",
        DEAD_REASON_HEADER.read_or(scanned_message.headers, "")
        or (rejection_details.get("reason") if isinstance(rejection_details, dict) else None),
    )
    if is_stored(properties):
        yield "content", f"mtaq store get {properties['key']}"
    if scanned_message.delay_s > 0:
        yield "waits", f"{_format_duration(scanned_message.delay_s)}: {_DELAY_REASONS[mail.cause]}"


def _format_duration(seconds: float) -> str:
    for unit, length_s in (("days", 86400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * length_s:
            return f"{seconds / length_s:.0f} {unit}"
    return f"{seconds:.0f} seconds"


def _parse_content(properties: Mapping[str, Any], stored_body: bytes) -> tuple[str, str, str]:
    """Return the subject, the From header and the body text."""
    mime = properties.get("mime")
    if isinstance(mime, dict):
        text = mime.get("text") or text_of_html(str(mime.get("html") or mime.get("content") or ""))
        return str(mime.get("subject", "")), str(mime.get("from", "")), str(text)
    try:
        content = (get_inline_content(properties) + stored_body)[:_MAX_PARSED_BYTES]
    except BadMessage:
        extracted = properties.get("extracted")  # results usually omit the content
        headers = extracted if isinstance(extracted, dict) else {}
        return str(headers.get("subject", "")), str(headers.get("from", "")), ""
    try:
        message = email.message_from_bytes(content, policy=email.policy.default)
        part = message.get_body(("plain", "html"))
        text = "" if part is None else str(part.get_content())
        if part is not None and part.get_content_type() == "text/html":
            text = text_of_html(text)
        return str(message["subject"] or ""), str(message["from"] or ""), text
    except Exception:  # the email package raises arbitrary errors on malformed mail
        return "", "", content.decode(errors="replace")
