"""Render an outbox message from its template and data."""

from __future__ import annotations

import asyncio
import hashlib
import re
import uuid
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any

import orjson

from mtaq.letters.complete import fill
from mtaq.letters.compose import Fetch, compose
from mtaq.letters.texts import Filler
from mtaq.letters.values import MOST_WORK, TakesLong
from mtaq.model.message import OutboxMessage

#: Limits for rendering on the event loop (a few milliseconds at worst). Larger jobs use a thread.
QUICK_BYTES = 65_536
QUICK_WORK = 500_000

_ODD = re.compile(r"[^A-Za-z0-9_-]+")


def stored_keys(template: bytes | Mapping[str, Any]) -> list[str]:
    """Return the message store keys of *template*'s attachments."""
    if isinstance(template, bytes):
        return []
    attachments = template.get("attachments")
    files = attachments if isinstance(attachments, list) else []
    return [file["key"] for file in files if isinstance(file, Mapping) and isinstance(file.get("key"), str)]


async def written(
    message: OutboxMessage, size_bytes: int, *, now: datetime, message_id: str, fetch: Fetch | None = None
) -> OutboxMessage:
    """Like ``render_message``, but without blocking the event loop. *size_bytes* is the size of the JSON."""
    if size_bytes <= QUICK_BYTES and not message.inline_css:
        try:
            return write(message, now=now, message_id=message_id, most_work=QUICK_WORK)
        except TakesLong:
            pass
    return await asyncio.to_thread(write, message, now=now, message_id=message_id, fetch=fetch)


def write(
    message: OutboxMessage,
    *,
    now: datetime,
    message_id: str = "",
    fetch: Fetch | None = None,
    most_work: int = MOST_WORK,
) -> OutboxMessage:
    """Return *message* with its content rendered from its template and data.

    A deferred message is requeued as a template and rendered again for each attempt. To keep ``Message-ID`` stable, a
    message without ``message-id`` is assigned one, which is saved in its JSON.

    Args:
        now: The time for ``Date`` and ``{$smarty.now}``, on the first attempt.
        message_id: The ID for a message that has none; empty generates one.
        fetch: Reads a key from the message store; ``None`` if there is no store.
        max_work: The work budget per text, in characters processed.

    Raises:
        BadMessage: The template or data is invalid or incomplete.
    """
    template, properties = message.template, dict(message.properties)
    properties.pop("extracted", None)  # describes the unrendered template
    message_id = message.message_id or message_id or uuid.uuid4().hex
    properties["message-id"] = message_id
    variables, data = None, message.data
    if isinstance(template, Mapping) and isinstance(inner := template.get("data"), Mapping):
        data = {**inner, **(data or {})}  # MailerQ accepts data in either place
    if data is not None:
        clock = {"now": int((message.seen_at or now).timestamp())}
        variables = {"envelope": message.envelope, "recipient": message.recipient, "smarty": clock, **data}
    filler = Filler(variables, message.inline_css, most_work)
    paths = (message.envelope, message.recipient)  # a non-ASCII local part requires SMTPUTF8
    smtputf8 = message.smtputf8 or not all(path.rpartition("@")[0].isascii() for path in paths)
    if isinstance(template, Mapping):
        content = compose(
            template,
            filler,
            sender=message.envelope,
            recipient=message.recipient,
            now=message.seen_at or now,
            identity=_identity(message_id, message),
            smtputf8=smtputf8,
            fetch=fetch,
        )
    else:
        content = fill(message.content if template is None else template, filler, smtputf8=smtputf8)
    return replace(message, properties=properties, message_id=message_id, content=content, smtputf8=smtputf8)


def _identity(message_id: str, message: OutboxMessage) -> str:
    """Return a unique left side for ``Message-ID``; scripts may reuse one ``message-id`` for a whole mailing."""
    said = orjson.dumps([message_id, message.recipient, message.template, message.data])
    return f"{_ODD.sub('-', message_id)[:40].strip('-')}.{hashlib.sha256(said).hexdigest()[:16]}".lstrip(".")
