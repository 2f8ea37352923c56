"""What is remembered about sent mail, and the results that report feedback on it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal, NamedTuple

import orjson

from mtaq.client.results import KNOWN_PROPERTIES
from mtaq.model.queue_message import OUTCOME_HEADER, RESULT_TYPE, QueueMessage
from mtaq.model.times import format_time

FeedbackType = Literal["bounce", "complaint", "unsubscribe", "delay", "success", "other"]
#: The types that are published as results. The others only appear in the trace.
RESULT_TYPES: tuple[FeedbackType, ...] = ("bounce", "complaint", "unsubscribe")

_MAX_CORRELATION_ID_BYTES = 255


@dataclass(frozen=True, kw_only=True)
class SentMail:
    """A copy that was sent with a token. It is stored as JSON, so a new field needs a default.

    Attributes:
        recipient: The recipient in the outbox message.
        address: The normalized address that it was sent to, after the rewrite rules.
        properties: Its custom properties.
        queues: Its ``queues`` property.
        dsn_queue: The queue for a bounce to its sender; ``None`` if the sender gets none.
        notify: The conditions under which its sender gets a DSN (RFC 3461 §4.1).
        is_trusted: Whether a trusted client submitted it, unlike forwarded mail.
    """

    message_id: str
    copy_id: str
    recipient: str
    address: str
    envelope: str = ""
    attempt: int = 1
    tags: list[str] = field(default_factory=list)
    properties: dict[str, Any] = field(default_factory=dict)
    queues: dict[str, str | None] = field(default_factory=dict)
    dsn_queue: str | None = None
    notify: list[str] = field(default_factory=list)
    is_trusted: bool = True

    def describe(self) -> dict[str, Any]:
        """Return the JSON properties that identify this copy."""
        return {"message-id": self.message_id, "copy-id": self.copy_id, "recipient": self.recipient, "tags": self.tags}


def select_custom_properties(properties: Mapping[str, Any], max_bytes: int = 16_384) -> dict[str, Any]:
    """Return a message's custom properties, or none if they exceed *max_bytes* as JSON."""
    custom = {name: value for name, value in properties.items() if name not in KNOWN_PROPERTIES}
    return custom if custom and len(orjson.dumps(custom)) <= max_bytes else {}


class Feedback(NamedTuple):
    """Something that happened to a message after delivery. *code*, *status* and *category* describe a bounce."""

    type: FeedbackType
    description: str
    code: int | None = None
    status: str | None = None
    category: str | None = None


def build_result(mail: SentMail, feedback: Feedback, now: datetime) -> QueueMessage:
    """Return the result that reports *feedback*.

    A consumer that does not know about feedback sees a bounce as a failure, and the rest as a repeated success.
    """
    is_bounce = feedback.type == "bounce"
    entry = {
        "state": "message",
        "feedback": feedback.type,
        "result": "error" if is_bounce else "accepted",
        "time": format_time(now),
        "attempt": mail.attempt,
        "duration": 0,
        "code": feedback.code,
        "status": feedback.status,
        "description": feedback.description,
        "category": feedback.category,
    }
    results = [{name: value for name, value in entry.items() if value is not None}]
    return QueueMessage(
        body=orjson.dumps(mail.properties | mail.describe() | {"envelope": mail.envelope, "results": results}),
        type=RESULT_TYPE,
        correlation_id=mail.message_id.encode()[:_MAX_CORRELATION_ID_BYTES].decode(errors="ignore"),
        headers={OUTCOME_HEADER: "failed" if is_bounce else "delivered"},
    )
