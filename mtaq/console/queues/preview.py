"""Preview the first messages in a queue without removing them.

Read-only users see the envelope and status. Content may contain password reset links, so it requires the ``operate``
role.
"""

from __future__ import annotations

import asyncio
import shlex
from typing import Any

import orjson

from mtaq.admin.held import HeldMail
from mtaq.admin.peek import preview_message, read_stored_bodies, redact_properties
from mtaq.broker.requeue import QueuedMail
from mtaq.console.formatting import pluralize, spell_count
from mtaq.console.queues.actions import require_broker
from mtaq.console.schemas.common import Headline
from mtaq.console.schemas.traffic import QueuedMessage, QueueMessages
from mtaq.console.snapshot import ConsoleState
from mtaq.model.queue_message import QueueDepth, ScannedMessage
from mtaq.model.script_decision import is_held

#: Display limits for the body and the JSON of a message.
MAX_BODY_CHARS, MAX_JSON_BYTES = 10_000, 50_000
#: Display limit for each string in the JSON.
MAX_VALUE_CHARS = 1_000
BROKER_TIMEOUT_S = 10.0


async def read_queue(
    state: ConsoleState, name: str, *, delayed: bool, held: bool, limit: int, include_content: bool
) -> QueueMessages | None:
    """Return the first *limit* messages in a queue, or ``None`` if the queue is unknown.

    Args:
        delayed: Whether to read delayed messages instead of ready ones.
        held: Whether to read only the mail that a script holds.
        include_content: Whether to include the body, its message store key and all properties.

    Raises:
        BrokerError: The queue cannot be read.
        TimeoutError: The broker did not respond in time.
    """
    require_broker(state)
    scanned: list[ScannedMessage] = []
    held_count = 0

    def collect_held(message: ScannedMessage) -> None:
        nonlocal held_count
        if is_held(message.body):
            held_count += 1
            if held_count <= limit:
                scanned.append(message)

    async with asyncio.timeout(BROKER_TIMEOUT_S):
        is_known = name in (*state.queues.names, *state.queues.custom_names)
        if not is_known and name not in await state.queues.refresh_custom_queues():
            return None
        depth = (await state.queues.broker.depths([name]))[name]
        if held:
            await state.queues.broker.scan(name, collect_held)
        else:
            await state.queues.broker.scan(name, scanned.append, delayed=delayed, limit=limit)
    bodies = await read_stored_bodies(scanned, state.settings.storage) if include_content else [b""] * len(scanned)
    can_be_held = name == state.settings.queues.rabbitmq_dead
    messages = [
        _build_preview(*pair, include_content=include_content, can_be_held=can_be_held)
        for pair in zip(scanned, bodies, strict=True)
    ]
    if held:
        text = f"{spell_count(held_count, 'message is', 'messages are')} held by your script."
        headline = Headline(text=text, more=f"Showing the first {limit}." if held_count > limit else "")
        return QueueMessages(queue=name, headline=headline, messages=messages, command="mtaq release --list")
    delayed_flag = " --delayed" if delayed else ""
    return QueueMessages(
        queue=name, headline=_build_headline(name, len(messages), depth, delayed=delayed), messages=messages,
        command=f"mtaq queue peek {shlex.quote(name)} --limit {limit}{delayed_flag}",
    )  # fmt: skip


def _build_headline(name: str, shown_count: int, depth: QueueDepth | None, *, delayed: bool) -> Headline:
    total = 0 if depth is None else sum(depth.delayed.values()) if delayed else depth.ready
    label = f"{name} (delayed)" if delayed else name
    if not shown_count:
        return Headline(text=f"No messages in {label}.")
    text = f"{spell_count(shown_count, 'message is', 'messages are')} waiting in {label}."
    if total > shown_count:
        text = f"Showing the first {shown_count} of {pluralize(total, 'message')} in {label}."
    return Headline(text=text, more="Viewing messages does not remove them.")


def _build_preview(
    scanned_message: ScannedMessage, stored_body: bytes, *, include_content: bool, can_be_held: bool
) -> QueuedMessage:
    mail, preview = QueuedMail(scanned_message), preview_message(scanned_message, stored_body)
    properties = _truncate_strings(redact_properties(mail.properties)) if include_content else None
    is_truncated = include_content and (
        len(preview.text) > MAX_BODY_CHARS or len(orjson.dumps(properties)) > MAX_JSON_BYTES
    )
    if is_truncated and len(orjson.dumps(properties)) > MAX_JSON_BYTES:
        properties = None
    held = HeldMail.from_message(scanned_message) if can_be_held else None
    return QueuedMessage(
        id=mail.id,
        subject=preview.subject[:MAX_VALUE_CHARS],
        facts={
            name: value[:MAX_VALUE_CHARS]
            for name, value in preview.facts.items()
            if include_content or name != "content"
        },
        text="\n".join(preview.text[:MAX_BODY_CHARS].splitlines()) if include_content else None,
        properties=properties,
        is_cut=is_truncated,
        held_copy_id=None if held is None else held.copy_id or held.message_id,
    )


def _truncate_strings(value: Any) -> Any:
    """Truncate the long strings in a JSON value."""
    if isinstance(value, dict):
        return {name: _truncate_strings(element) for name, element in value.items()}
    if isinstance(value, list):
        return [_truncate_strings(element) for element in value]
    return f"{value[:MAX_VALUE_CHARS]}…" if isinstance(value, str) and len(value) > MAX_VALUE_CHARS else value
