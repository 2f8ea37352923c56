"""Render an outbox message from its template and data."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import re
import uuid
from collections.abc import Container, Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any

import orjson

from mtaq.model.errors import BadMessage
from mtaq.model.identity import parse_id_time
from mtaq.model.message import OutboxMessage
from mtaq.templating.compose import Fetch, compose_mime, has_property, render_bcc
from mtaq.templating.raw_mime import render_raw_mime
from mtaq.templating.texts import TextRenderer
from mtaq.templating.values import MAX_WORK, WorkLimitExceeded

#: Limits for rendering on the event loop (a few milliseconds at worst). Larger jobs use a thread.
MAX_INLINE_BYTES = 65_536
MAX_INLINE_WORK = 500_000

_UNSAFE_ID_CHARS = re.compile(r"[^A-Za-z0-9_-]+")
_find_recipient_variable = re.compile(rb"(?i)(?:\$|%24)(?:recipient|unsubscribe_url)").search


def list_attachment_keys(template: bytes | Mapping[str, Any]) -> list[str]:
    """Return the message store keys of *template*'s attachments."""
    if isinstance(template, bytes):
        return []
    attachments = next((value for name, value in template.items() if name.lower() == "attachments"), None)
    files = attachments if isinstance(attachments, list) else []
    return [file["key"] for file in files if isinstance(file, Mapping) and isinstance(file.get("key"), str)]


async def render_message_async(
    message: OutboxMessage, size_bytes: int, *, now: datetime, message_id: str, fetch: Fetch | None = None
) -> OutboxMessage:
    """Like ``render_message``, but without blocking the event loop. *size_bytes* is the size of the JSON."""
    if size_bytes <= MAX_INLINE_BYTES and not message.inline_css:
        try:
            return render_message(message, now=now, message_id=message_id, max_work=MAX_INLINE_WORK)
        except WorkLimitExceeded:
            pass
    return await asyncio.to_thread(render_message, message, now=now, message_id=message_id, fetch=fetch)


def render_message(
    message: OutboxMessage,
    *,
    now: datetime,
    message_id: str = "",
    fetch: Fetch | None = None,
    max_work: int = MAX_WORK,
) -> OutboxMessage:
    """Return *message* with its content rendered from its template and data.

    A deferred message is requeued as a template and rendered again for each attempt. To keep ``Message-ID`` stable, a
    message without ``message-id`` is assigned one, which is saved in its JSON.

    Args:
        now: The time for ``Date`` and ``{$smarty.now}``, on the first attempt.
        message_id: The ID for a message that has none; empty generates one.
        fetch: Reads a key from the message store; ``None`` if there is no store.
        max_work: The work budget of the message, in characters processed.

    Raises:
        BadMessage: The template or data is invalid or incomplete.
    """
    template, properties = message.template, dict(message.properties)
    properties.pop("extracted", None)  # describes the unrendered template
    message_id = message.message_id or message_id or uuid.uuid4().hex
    properties["message-id"] = message_id
    renderer = TextRenderer(_build_variables(message, now), message.inline_css, max_work)
    addresses = (message.envelope, message.recipient)  # a non-ASCII local part requires SMTPUTF8
    smtputf8 = message.smtputf8 or not all(address.rpartition("@")[0].isascii() for address in addresses)
    if isinstance(template, Mapping):
        content = compose_mime(
            template,
            renderer,
            sender=message.envelope,
            recipient=message.recipient,
            now=message.seen_at or now,
            id_left=_make_message_id_left(message_id, template, message),
            smtputf8=smtputf8,
            fetch=fetch,
        )
    else:
        content = render_raw_mime(message.content if template is None else template, renderer, smtputf8=smtputf8)
    return replace(message, properties=properties, message_id=message_id, content=content, smtputf8=smtputf8)


def add_link_variable(message: OutboxMessage, link: str) -> OutboxMessage:
    """Add the unsubscribe link to a message's variables. Without ``data``, only a ``mime`` that uses it gets any."""
    template, has_variables = message.template, message.data is not None
    if not has_variables and isinstance(template, Mapping):
        with contextlib.suppress(TypeError):  # nested too deeply, which rendering reports
            has_variables = template.get("data") is not None or b"$unsubscribe_url" in orjson.dumps(template)
    return replace(message, data={"unsubscribe_url": link, **(message.data or {})}) if has_variables else message


def add_sample_link(message: OutboxMessage) -> OutboxMessage:
    """Give list mail a stand-in for its unsubscribe link, so that it can be checked or previewed before delivery."""
    return add_link_variable(message, "https://example.invalid/") if "list" in message.properties else message


def check_template(message: OutboxMessage, *, now: datetime) -> None:
    """Raise ``BadMessage`` if delivery could not render *message*. Content in the message store is not checked."""
    if message.template is not None and message.key is None:
        render_message(add_sample_link(message), now=now, fetch=lambda key: b"")


def check_bcc(message: OutboxMessage, recipients: Container[str], *, now: datetime) -> None:
    """Raise ``BadMessage`` if an address in ``mime.bcc`` would get nothing. *recipients* is from ``fold_addresses``."""
    if not isinstance(message.template, Mapping):
        return
    for address in render_bcc(message.template, TextRenderer(_build_variables(message, now))):
        if address.lower() not in recipients:
            raise BadMessage(
                f"mime.bcc: {address} is not a recipient, so it gets no copy. Send it a message of its own or, with "
                "the HTTP API, add it to `recipients`"
            )


def is_personalized(template: bytes | Mapping[str, Any]) -> bool:
    """Return whether *template* may render differently for recipients that have the same data."""
    if isinstance(template, bytes) or not has_property(template, "to"):
        return True  # a transfer encoding may hide variables, and ``To`` defaults to the recipient
    return _find_recipient_variable(_to_json(template)) is not None


def _build_variables(message: OutboxMessage, now: datetime) -> dict[str, Any] | None:
    """Return the template variables, or ``None`` if templating is off."""
    template, data = message.template, message.data
    if isinstance(template, Mapping) and isinstance(template_data := template.get("data"), Mapping):
        data = {**template_data, **(data or {})}  # MailerQ accepts data in either place
    if data is None:
        return None
    smarty_variables = {"now": int((message.seen_at or now).timestamp())}
    return {"envelope": message.envelope, "recipient": message.recipient, "smarty": smarty_variables, **data}


def _make_message_id_left(message_id: str, template: Mapping[str, Any], message: OutboxMessage) -> str:
    """Return the part of ``Message-ID`` before the ``@``, which only the identical copies of one mail share.

    Scripts may reuse one ``message-id`` for a whole mailing, so a hash that covers the template, the data and, if it
    affects the content, the recipient is appended.
    """
    recipient = message.recipient
    if not is_personalized(template):
        recipient = ""
        if parse_id_time(message_id) is not None:  # mtaq's own IDs end with the recipient's number
            message_id = message_id.rpartition(".")[0]
    data = {name: value for name, value in (message.data or {}).items() if name != "unsubscribe_url"}
    digest = hashlib.sha256(_to_json([message_id, recipient, template, data or None])).hexdigest()
    return f"{_UNSAFE_ID_CHARS.sub('-', message_id)[:40].strip('-')}.{digest[:16]}".lstrip(".")


def _to_json(value: Any) -> bytes:
    try:
        return orjson.dumps(value)
    except TypeError as error:
        raise BadMessage('the "mime" or "data" property is nested too deeply') from error
