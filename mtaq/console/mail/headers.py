"""Find a message that is still in a queue, and read its headers."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from email.parser import HeaderParser
from typing import Any

from mtaq.broker.requeue import REPUBLISH_HEADERS, QueuedMail
from mtaq.broker.setup import get_script_queue_names
from mtaq.console.auth.viewer import viewer
from mtaq.console.mail.queries import MessageQueries
from mtaq.console.mail.selection import MessageSelection
from mtaq.console.problems import FieldError
from mtaq.console.queues.actions import require_broker
from mtaq.console.schemas.mail import MessageHeader, MessageHeaders, MessageRow
from mtaq.console.snapshot import ConsoleState
from mtaq.model.queue_message import ScannedMessage
from mtaq.protocols.mime.words import decode_words
from mtaq.storage.history.fields import read_header_section

#: How many messages of a queue are searched.
MAX_SCANNED_MESSAGES = 20_000
SCAN_TIMEOUT_S = 20.0
MAX_HEADERS, MAX_VALUE_CHARS = 200, 2000

#: The properties of a message object that become headers.
_MIME_OBJECT_HEADERS = ("from", "to", "cc", "reply-to", "subject")


async def find_headers(state: ConsoleState, queries: MessageQueries, id: str) -> MessageHeaders:
    """Return the headers of the queued message or dead letter *id*.

    Raises:
        FieldError: The viewer may not read content, or the message was not found.
        BrokerError: The queues cannot be read.
    """
    if "operate" not in viewer.get().scopes:
        raise FieldError("", "Reading headers requires the operate role or scope.", 403)
    rows = await queries.select(MessageSelection([id]), limit=1)
    if not rows or not is_queued(rows[0]):
        raise FieldError("id", f"Message {id} is not queued.", 404)
    queue, mail = await find_queued_message(state, rows[0])
    # The row has the full ID; a transaction ID lacks the recipient number.
    return MessageHeaders(id=rows[0].id, queue=queue, headers=_list_headers(mail.properties))


def is_queued(row: MessageRow) -> bool:
    """Return whether the history says that a message is in a queue, which may be the dead-letter queue."""
    return "cancel" in row.actions or row.status == "awaiting_script"


async def find_queued_message(state: ConsoleState, row: MessageRow) -> tuple[str, QueuedMail]:
    """Return the name of the queue that holds a message, and the message.

    Raises:
        FieldError: The message was not found.
        BrokerError: The queues cannot be read.
    """
    require_broker(state)
    id, queues, status, recipient = row.id, state.settings.queues, row.status, row.recipient
    queues_to_search = [(queues.rabbitmq_outbox, True), (queues.rabbitmq_outbox, False)]
    if status in ("dead_letter", "awaiting_release"):
        queues_to_search = [(queues.rabbitmq_dead, False)]
    elif status == "awaiting_script":
        queues_to_search = [
            *((name, False) for name in sorted(get_script_queue_names(state.settings))),
            queues_to_search[1],
            *((name, False) for name in state.queues.custom_names),
        ]
    queued_messages: list[QueuedMail] = []

    def collect(scanned_message: ScannedMessage) -> None:
        mail = QueuedMail(scanned_message)
        if (
            not queued_messages
            and scanned_message.correlation_id in (id, "")
            and (mail.id, mail.recipient.lower()) == (id, recipient)
            and (row.copy_id == id or mail.copy_id in (row.copy_id, ""))  # a script's copies may share both
        ):
            queued_messages.append(mail)

    async with asyncio.timeout(SCAN_TIMEOUT_S):
        for queue, delayed in queues_to_search:
            await state.queues.broker.scan(
                queue, collect, delayed=delayed, limit=MAX_SCANNED_MESSAGES, republish_headers=REPUBLISH_HEADERS
            )
            if queued_messages:
                return queue, queued_messages[0]
    raise FieldError(
        "id", f"The message is being processed or is not among the first {MAX_SCANNED_MESSAGES:,} in its queue.", 404
    )


def parse_headers(header_section: bytes) -> list[MessageHeader]:
    """Decode a header section for display."""
    fields = HeaderParser().parsestr(header_section.decode(errors="replace")).items()
    return _format_headers([(name, decode_words(" ".join(value.split()))) for name, value in fields])


def _list_headers(properties: Mapping[str, Any]) -> list[MessageHeader]:
    mime = properties.get("mime")
    if isinstance(mime, dict):
        return _format_headers([(name.title(), str(mime[name])) for name in _MIME_OBJECT_HEADERS if mime.get(name)])
    return parse_headers(read_header_section(properties))


def _format_headers(fields: list[tuple[str, str]]) -> list[MessageHeader]:
    return [
        # x-mq-* headers can set credentials.
        MessageHeader(name=name, value="(hidden)" if name.lower().startswith("x-mq-") else value[:MAX_VALUE_CHARS])
        for name, value in fields[:MAX_HEADERS]
    ]
