"""What became of one outbox message. Its retry, bounce and results are derived from this alone.

``mtaq.storage.journal.codec`` converts outcomes to and from journal entries.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, ClassVar, Literal, NotRequired, TypedDict

State = Literal[
    "process", "suppression", "storage", "rewrite", "dns", "bind", "connect", "handshake", "intro", "ehlo",
    "starttls", "auth", "mailfrom", "rcptto", "data", "message",
]  # fmt: skip
"""The stages of an attempt, in order; ``state`` in results."""

ResultCode = Literal["accepted", "timeout", "lost", "invalid", "error"]

ResultItem = TypedDict(
    "ResultItem",
    {
        "attempt": int,
        "time": str,
        "state": State,
        "result": ResultCode,
        "mta": NotRequired[str | None],
        "from": NotRequired[str | None],
        "to": NotRequired[str | None],
        "code": NotRequired[int | None],
        "status": NotRequired[str | None],
        "description": str,
        "cipher": NotRequired[Mapping[str, Any] | None],
        "certificate": NotRequired[Mapping[str, Any] | None],
        "tls-policy": NotRequired[str | None],
        "authentication": NotRequired[str | None],
        "messages": NotRequired[int | None],
        "sent": NotRequired[Mapping[str, int | None] | None],
        "duration": int,
        "dsn": NotRequired[bool | None],
        "category": NotRequired[str | None],
        "recipient": NotRequired[str],
        "notice": NotRequired[str],
    },
)
"""An item of the ``results`` property (docs/schema/result.json). Fields that are ``None`` are not published."""

DsnFields = TypedDict(
    "DsnFields",
    {
        "kind": Literal["failure", "delay", "success"],
        "queue": str,
        "message-id": str,
        "hostname": str,
        "from": str,
        "ret": Literal["FULL", "HDRS"],
        "until": str,
        "status": str,
        "remote-mta": NotRequired[str | None],
        "diagnostic": NotRequired[str | None],
        "explanation": NotRequired[str | None],
        "mask": NotRequired[str],
    },
)
"""Everything besides the message that is needed to build a DSN. ``mask`` starts an unsubscribe token to hide."""


@dataclass(slots=True, kw_only=True)
class _Attempted:
    """The fields that every outcome with a result has.

    Attributes:
        seen_at: When a delivery worker first consumed the message.
        changes: Permanent changes to the message's properties; a ``None`` value removes a property.
        dsn: The DSN to send, if any.
    """

    result: ResultItem
    seen_at: datetime
    changes: Mapping[str, Any] | None = None
    dsn: DsnFields | None = None


@dataclass(slots=True, kw_only=True)
class Delivered(_Attempted):
    """The server accepted the message."""

    name: ClassVar[str] = "delivered"


@dataclass(slots=True, kw_only=True)
class Failed(_Attempted):
    """The message was rejected, expired or was cancelled, and is not tried again."""

    name: ClassVar[str] = "failed"


@dataclass(slots=True, kw_only=True)
class Deferred(_Attempted):
    """The attempt failed, and the message is retried.

    Attributes:
        due_at: When to retry, in whole seconds.
        site: The site that the message was routed to, if any.
        stored_key: The message store key, if the content was offloaded for the retry.
    """

    name: ClassVar[str] = "deferred"
    due_at: datetime
    site: str = ""
    stored_key: str | None = None


@dataclass(slots=True, kw_only=True)
class Parked:
    """The message is published again unchanged, without an attempt.

    Attributes:
        due_at: When it returns to the outbox.
        headers: Its new parking headers; ``None`` keeps the current ones.
        host_queue: The queue of another host, which gets it at once instead.
    """

    name: ClassVar[str] = "parked"
    due_at: datetime
    headers: Mapping[str, str | int | bool] | None = None
    host_queue: str | None = None


AttemptOutcome = Delivered | Failed | Deferred
Outcome = AttemptOutcome | Parked
