"""What became of a message, read from the JSON in the result queues."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from types import TracebackType
from typing import Any, Literal, Self, cast, get_args

from mtaq.client.message import Message
from mtaq.model.errors import BadMessage
from mtaq.model.parcel import OUTCOME_HEADER
from mtaq.model.times import parse_time

State = Literal["delivered", "deferred", "failed"]

#: What mtaq knows, at the top of the JSON; the rest is the sender's own.
KNOWN_PROPERTIES = frozenset((
    "body", "checks", "connection", "data", "delayed", "dkim", "dsn", "envelope", "extracted", "headers", "hostname",
    "idempotency-key", "inlinecss", "ips", "keepmime", "key", "maxattempts", "maxdelivertime", "message-id", "mime",
    "mime-base64", "nextattempt", "pool", "priority", "queues", "received", "recipient", "refused", "requiretls",
    "results", "retries", "security", "seen", "size", "smarthost", "smtputf8", "spool", "tags",
    "mime-header", "mime-header-base64", "idempotency-scope",
))  # fmt: skip


@dataclass(frozen=True, kw_only=True)
class DeliveryResult:
    """The last attempt to deliver to one recipient. ``async with result:`` is that of its message.

    Attributes:
        recipient: The forward-path.
        state: ``deferred``: it is tried again.
        code: Reply code; 0 when there was none.
        text: What the other side said, or what went wrong here.
        category: Why it was not delivered, in one word, such as ``bad-mailbox``; empty when it was.
        time: When that was known, UTC.
        attempt: Number of the attempt, from 1.
        message_id: That of the outbox message.
        tags: Those of the outbox message.
        properties: What the sender added to the outbox message beyond the properties that mtaq knows.
        message: All of the JSON.
    """

    recipient: str
    state: State
    code: int
    text: str
    category: str
    time: datetime
    attempt: int
    message_id: str
    tags: tuple[str, ...]
    properties: Mapping[str, Any]
    message: Message = field(repr=False, compare=False)

    @classmethod
    def of(cls, message: Message) -> Self:
        """Read *message*, of a result queue; for batches: ``[DeliveryResult.of(message) for message in batch]``.

        Raises:
            BadMessage: It is not a result.
        """
        try:
            last = message["results"][-1]
            return cls(
                recipient=message.recipient,
                state=_state(message, last),
                code=last.get("code") or 0,
                text=last.get("description") or "",
                category=last.get("category") or "",
                time=parse_time(last["time"]),
                attempt=last["attempt"],
                message_id=message.get("message-id") or "",
                tags=tuple(message.get("tags") or ()),
                properties={name: value for name, value in message.items() if name not in KNOWN_PROPERTIES},
                message=message,
            )
        except (KeyError, IndexError, TypeError, ValueError, AttributeError) as error:
            raise BadMessage(f"not a result of mtaq: {error!r}") from error

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return await self.message.__aexit__(kind, error, trace)


def _state(message: Message, last: Mapping[str, Any]) -> State:
    said = message.consumed.headers.get(OUTCOME_HEADER)
    for state in get_args(State):
        if state == said:
            return cast(State, state)
    if last["result"] == "accepted":
        return "delivered"
    # A copy without the header: the time of the next attempt stays in the JSON when that was the last one.
    again = (message.get("nextattempt") or {}).get("time")
    return "deferred" if again and parse_time(again) > parse_time(last["time"]) else "failed"
