"""Preview the first messages in a queue without removing them.

Read-only users see the envelope and status. Content may contain password reset links, so it requires the ``operate``
role.
"""

from __future__ import annotations

import asyncio
from typing import Any

import orjson

from mtaq.admin.peek import preview_message, redact_properties
from mtaq.console.actions import connected
from mtaq.console.answers import Headline, QueuedMessage, QueueMessages
from mtaq.console.known import Known
from mtaq.console.words import begin, count
from mtaq.deliver.requeue import WaitingMail
from mtaq.model.parcel import Depth, Waiting

#: Display limits for the body and the JSON of a message.
MOST_TEXT, MOST_JSON = 10_000, 50_000
#: Display limit for each string in the JSON.
MOST_VALUE = 1_000
ANSWER_S = 10.0


async def read_queue(known: Known, name: str, *, delayed: bool, limit: int, whole: bool) -> QueueMessages | None:
    """Return the first *limit* messages in a queue, or ``None`` if the queue is not configured.

    Args:
        delayed: Whether to read delayed messages instead of ready ones.
        include_content: Whether to include the body, its message store key and all properties.

    Raises:
        BrokerError: The queue cannot be read.
        TimeoutError: The broker did not respond in time.
    """
    connected(known)
    if name not in known.queues.names:
        return None
    found: list[QueuedMessage] = []

    def look(waiting: Waiting) -> None:
        found.append(_message(waiting, whole=whole))

    async with asyncio.timeout(ANSWER_S):
        depth = (await known.queues.broker.depths([name]))[name]
        await known.queues.broker.scan(name, look, delayed=delayed, most=limit)
    option = " --delayed" if delayed else ""
    return QueueMessages(
        queue=name, headline=_headline(name, len(found), depth, delayed=delayed), messages=found,
        command=f"mtaq queue peek {name} --limit {limit}{option}",
    )  # fmt: skip


def _headline(name: str, shown: int, depth: Depth | None, *, delayed: bool) -> Headline:
    there = 0 if depth is None else sum(depth.delayed.values()) if delayed else depth.ready
    where = f"{name} (delayed)" if delayed else name
    if not shown:
        return Headline(text=f"No messages in {where}.")
    text = f"{begin(shown, 'message is', 'messages are')} waiting in {where}."
    if there > shown:
        text = f"The first {shown} of {count(there, 'message')} in {where}."
    return Headline(text=text, more="Viewing messages does not remove them.")


def _message(waiting: Waiting, *, whole: bool) -> QueuedMessage:
    mail, read = WaitingMail(waiting), preview_message(waiting)
    properties = _cut(redact_properties(mail.properties)) if whole else None
    is_cut = whole and (len(read.text) > MOST_TEXT or len(orjson.dumps(properties)) > MOST_JSON)
    if is_cut and len(orjson.dumps(properties)) > MOST_JSON:
        properties = None
    return QueuedMessage(
        id=mail.id, subject=read.subject[:MOST_VALUE],
        facts={name: value[:MOST_VALUE] for name, value in read.facts.items() if whole or name != "content"},
        text="\n".join(read.text[:MOST_TEXT].splitlines()) if whole else None, properties=properties, is_cut=is_cut,
    )  # fmt: skip


def _cut(value: Any) -> Any:
    """Truncate the long strings in a JSON value."""
    if isinstance(value, dict):
        return {name: _cut(each) for name, each in value.items()}
    if isinstance(value, list):
        return [_cut(each) for each in value]
    return f"{value[:MOST_VALUE]}…" if isinstance(value, str) and len(value) > MOST_VALUE else value
