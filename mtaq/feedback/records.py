"""What is remembered about sent mail, and the results that report feedback on it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal, NamedTuple, Self

import orjson

from mtaq.model.amqp_headers import OUTCOME_HEADER
from mtaq.model.known_properties import KNOWN_PROPERTIES
from mtaq.model.queue_message import RESULT_TYPE, QueueMessage
from mtaq.model.script_decision import NOTICE_PROPERTY
from mtaq.model.times import format_time
from mtaq.protocols.reports.categories import ADDRESS
from mtaq.protocols.smtp.grammar import parse_mailbox
from mtaq.rules.values import normalize_address

FeedbackType = Literal["bounce", "complaint", "unsubscribe", "delay", "success", "other"]
#: The types that are published as results. The others only appear in the trace.
RESULT_TYPES: tuple[FeedbackType, ...] = ("bounce", "complaint", "unsubscribe")

#: With this limit, an unsubscribe link fits in a header line.
MAX_LIST_NAME_BYTES = 100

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
        is_local: Whether the recipient is one of our own: in a local domain, or reached by LMTP.
        has_own_smarthost: Whether the message chose its smarthost.
        sender_domain: The domain of *envelope*, after the rewrite rules.
        list_name: Its valid ``list`` property, after the rewrite rules; empty if it has none.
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
    is_local: bool = False
    has_own_smarthost: bool = False
    sender_domain: str = ""
    list_name: str = ""

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Read a stored record. A newer version may have stored more fields, and mtaq 0.3.0 stored fewer."""
        stored = orjson.loads(text)
        stored.setdefault("sender_domain", extract_domain(stored.get("envelope", "")))
        stored.setdefault("list_name", read_list_name(stored.get("properties", {}).get("list")))
        return cls(**{name: value for name, value in stored.items() if name in cls.__dataclass_fields__})

    def describe(self) -> dict[str, Any]:
        """Return the JSON properties that identify this copy."""
        return {"message-id": self.message_id, "copy-id": self.copy_id, "recipient": self.recipient, "tags": self.tags}


def read_list_name(value: object) -> str:
    """Return a ``list`` property if it is a valid name, otherwise an empty string: it may be a script's own."""
    return (
        value if isinstance(value, str) and value.isprintable() and len(value.encode()) <= MAX_LIST_NAME_BYTES else ""
    )


def normalize_recipient(text: str) -> str:
    """Return an address as the suppression list spells it, or in lowercase if it is invalid."""
    try:
        return normalize_address(parse_mailbox(text, strict=False, smtputf8=True))
    except ValueError:
        return text.lower()


def extract_domain(address: str) -> str:
    """Return the normalized domain of an address; empty for the null sender."""
    return normalize_recipient(address).rpartition("@")[2]


def find_addresses(text: str) -> list[str]:
    """Return the addresses in a reply or a header."""
    return [address.lstrip("'.") for address in ADDRESS.findall(text)]


#: A late bounce must continue the count of a chain of failure notices.
_OMITTED_PROPERTIES = KNOWN_PROPERTIES - {NOTICE_PROPERTY}


def select_custom_properties(properties: Mapping[str, Any], max_bytes: int = 16_384) -> dict[str, Any]:
    """Return a message's custom properties, or none if they exceed *max_bytes* as JSON."""
    custom = {name: value for name, value in properties.items() if name not in _OMITTED_PROPERTIES}
    return custom if custom and len(orjson.dumps(custom)) <= max_bytes else {}


class Feedback(NamedTuple):
    """Something that happened to a message after delivery. *code*, *status* and *category* describe a bounce.

    Attributes:
        addresses: The addresses that the report says have failed or complained.
    """

    type: FeedbackType
    description: str
    code: int | None = None
    status: str | None = None
    category: str | None = None
    addresses: tuple[str, ...] = ()

    def names_other_address(self, address: str) -> bool:
        """Return whether the report may be about someone other than the normalized *address*, such as a member."""
        return any(normalize_recipient(named) != address for named in self.addresses)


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
        headers=OUTCOME_HEADER.write("failed" if is_bounce else "delivered"),
    )
