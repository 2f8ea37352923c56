"""Read the headers of a message that is still in a queue."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from email.parser import HeaderParser
from typing import Any

from mtaq.broker.setup import get_script_queue_names
from mtaq.console.auth.viewer import viewer
from mtaq.console.mail.queries import MessageQueries
from mtaq.console.mail.selection import MessageSelection
from mtaq.console.problems import FieldError
from mtaq.console.queues.actions import require_broker
from mtaq.console.schemas.mail import MessageHeader, MessageHeaders
from mtaq.console.snapshot import ConsoleState
from mtaq.deliver.delays.requeue import REPUBLISH_HEADERS, QueuedMail
from mtaq.mime.words import decode_words
from mtaq.model.queue_message import ScannedMessage
from mtaq.telemetry.history_fields import read_header_section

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
    rows = [row for row in rows if "cancel" in row.actions or row.status == "awaiting_script"]
    if not rows:
        raise FieldError("id", f"Message {id} is not queued.", 404)
    require_broker(state)
    id = rows[0].id  # a transaction ID lacks the recipient number
    queues, status, recipient = state.settings.queues, rows[0].status, rows[0].recipient
    queues_to_search = [(queues.rabbitmq_outbox, True), (queues.rabbitmq_outbox, False)]
    if status == "dead_letter":
        queues_to_search = [(queues.rabbitmq_dead, False)]
    elif status == "awaiting_script":
        queues_to_search = [
            *((name, False) for name in sorted(get_script_queue_names(state.settings))),
            queues_to_search[1],
        ]
    queued_messages: list[Mapping[str, Any]] = []

    def collect(scanned_message: ScannedMessage) -> None:
        mail = QueuedMail(scanned_message)
        if (
            not queued_messages
            and scanned_message.correlation_id in (id, "")
            and (mail.id, mail.recipient.lower()) == (id, recipient)
        ):
            queued_messages.append(mail.properties)

    async with asyncio.timeout(SCAN_TIMEOUT_S):
        for queue, delayed in queues_to_search:
            await state.queues.broker.scan(
                queue, collect, delayed=delayed, limit=MAX_SCANNED_MESSAGES, republish_headers=REPUBLISH_HEADERS
            )
            if queued_messages:
                return MessageHeaders(id=id, queue=queue, headers=_parse_headers(queued_messages[0]))
    raise FieldError(
        "id", f"The message is being processed or is not among the first {MAX_SCANNED_MESSAGES:,} in its queue.", 404
    )


def _parse_headers(properties: Mapping[str, Any]) -> list[MessageHeader]:
    mime = properties.get("mime")
    if isinstance(mime, dict):
        fields = [(name.title(), str(mime[name])) for name in _MIME_OBJECT_HEADERS if mime.get(name)]
    else:
        header_section = read_header_section(properties).decode(errors="replace")
        fields = [
            (name, decode_words(" ".join(value.split())))
            for name, value in HeaderParser().parsestr(header_section).items()
        ]
    return [
        # x-mq-* headers can set credentials.
        MessageHeader(name=name, value="(hidden)" if name.lower().startswith("x-mq-") else value[:MAX_VALUE_CHARS])
        for name, value in fields[:MAX_HEADERS]
    ]
