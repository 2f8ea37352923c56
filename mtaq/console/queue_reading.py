"""The first messages of a queue, made readable; they stay where they are.

Who may only look learns who wrote to whom and why a message is there. The mail itself, in which there may be links to
new passwords, is for those who may operate.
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

#: Longest text of a mail, and longest JSON of a message, that is shown; in characters and octets.
MOST_TEXT, MOST_JSON = 10_000, 50_000
#: Longest text inside of the JSON.
MOST_VALUE = 1_000
ANSWER_S = 10.0


async def read_queue(known: Known, name: str, *, delayed: bool, limit: int, whole: bool) -> QueueMessages | None:
    """
    Return the first *limit* messages of a queue; ``None`` when it is not one of the settings.

    Args:
        delayed: Those that wait for a later attempt, instead of those in the queue itself.
        whole: With the text of the mail, its message store key and all properties.

    Raises:
        BrokerError: They cannot be read now.
        TimeoutError: The broker takes too long.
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
    where = f"{name} for a later attempt" if delayed else name
    if not shown:
        return Headline(text=f"Nothing waits in {where}.")
    text = f"{begin(shown, 'message waits', 'messages wait')} in {where}."
    if there > shown:
        text = f"The first {shown} of {count(there, 'message')} in {where}."
    return Headline(text=text, more="Reading takes nothing out.")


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
    """Return JSON with its long texts cut."""
    if isinstance(value, dict):
        return {name: _cut(each) for name, each in value.items()}
    if isinstance(value, list):
        return [_cut(each) for each in value]
    return f"{value[:MOST_VALUE]}…" if isinstance(value, str) and len(value) > MOST_VALUE else value
