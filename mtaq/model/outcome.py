"""The outcome of a delivery attempt for one recipient."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, NotRequired, TypedDict

State = Literal[
    "process", "suppression", "storage", "rewrite", "dns", "bind", "connect", "handshake", "intro", "ehlo",
    "starttls", "auth", "mailfrom", "rcptto", "data", "message",
]  # fmt: skip
"""The stages of an attempt, in order; ``state`` in results."""

ResultCode = Literal["accepted", "timeout", "lost", "invalid", "error"]


class Outcome(TypedDict):
    """The journaled outcome of an attempt, from which retries, bounces and results are derived.

    Attributes:
        outcome: ``parked`` means that the message was delayed without an attempt.
        id: The copy ID. Entries of mtaq 0.2 have none.
        result: The new ``results[]`` item (docs/schema/result.json).
        seen: When a delivery worker first consumed the message.
        next: When a deferred or parked message is next due.
        site: The site that a deferred message was routed to, if any.
        changes: Permanent changes to the message's properties; a ``None`` value removes a property.
        key: The message store key, if the content was offloaded for the retry.
        notice: The fields of the DSN to send.
        headers: AMQP headers for a parked message.
        queue: The host queue that a parked message goes to instead of the outbox.
        number: A sequence number that distinguishes identical messages that have no AMQP ``message_id``.
        identity: A hexadecimal ID that is unique among those messages.
    """

    outcome: Literal["delivered", "deferred", "failed", "parked"]
    id: NotRequired[str]
    result: NotRequired[dict[str, Any]]
    seen: NotRequired[str]
    next: NotRequired[str]
    site: NotRequired[str]
    changes: NotRequired[Mapping[str, Any]]
    key: NotRequired[str]
    notice: NotRequired[dict[str, str]]
    headers: NotRequired[Mapping[str, str | int | bool]]
    queue: NotRequired[str]
    number: NotRequired[int]
    identity: NotRequired[str]
