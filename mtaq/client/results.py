"""Typed access to the delivery results in the result queues."""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import datetime
from types import TracebackType
from typing import Any, Literal, Self, cast, get_args

from mtaq.client.message import Message
from mtaq.model.amqp_headers import OUTCOME_HEADER
from mtaq.model.errors import BadMessage
from mtaq.model.known_properties import KNOWN_PROPERTIES
from mtaq.model.times import parse_time

State = Literal["delivered", "deferred", "failed"]

#: The message of the result whose ``with`` block this thread or task entered last; see ``mtaq.client.notices``.
CURRENT_RESULT: ContextVar[Message | None] = ContextVar("current_result", default=None)


@dataclass(frozen=True, kw_only=True)
class DeliveryResult:
    """The latest delivery attempt for one recipient, as ``Queues.results`` yields it.

    ``async with result:`` acknowledges or retries it, like the block of a ``Message``.

    Attributes:
        recipient: The envelope recipient.
        state: ``delivered``, ``failed``, or ``deferred`` if the message will be retried. A complaint or an
            unsubscribe repeats ``delivered``, so check *feedback* before counting.
        code: The SMTP reply code; 0 if there was no reply.
        text: The remote server's reply, or the local error.
        category: The failure category, such as ``bad-mailbox``; empty if delivered.
        time: The time of the result, in UTC.
        attempt: The attempt number, starting at 1.
        message_id: The ``message-id`` of the outbox message, which a script's copies share.
        copy_id: The ID of this copy.
        feedback: ``bounce``, ``complaint`` or ``unsubscribe`` if that came after delivery; empty for an attempt.
        tags: The tags of the outbox message.
        properties: The custom properties of the outbox message.
        message: The complete JSON message.
    """

    recipient: str
    state: State
    code: int
    text: str
    category: str
    time: datetime
    attempt: int
    message_id: str
    copy_id: str = ""
    feedback: str = ""
    tags: tuple[str, ...]
    properties: Mapping[str, Any]
    message: Message = field(repr=False, compare=False)

    @classmethod
    def from_message(cls, message: Message) -> Self:
        """Parse a *message* from a result queue. Use it on the messages of a batch.

        Raises:
            BadMessage: The message is not a delivery result.
        """
        try:
            last_result = message["results"][-1]
            return cls(
                recipient=message.recipient,
                state=_get_delivery_state(message, last_result),
                code=last_result.get("code") or 0,
                text=last_result.get("description") or "",
                category=last_result.get("category") or "",
                time=parse_time(last_result["time"]),
                attempt=last_result["attempt"],
                message_id=message.get("message-id") or "",
                copy_id=message.get("copy-id") or "",
                feedback=last_result.get("feedback") or "",
                tags=tuple(message.get("tags") or ()),
                properties={name: value for name, value in message.items() if name not in KNOWN_PROPERTIES},
                message=message,
            )
        except (KeyError, IndexError, TypeError, ValueError, AttributeError) as error:
            raise BadMessage(f"not a delivery result: {error!r}") from error

    of = from_message  # former name

    async def __aenter__(self) -> Self:
        self.message.enter_block()
        CURRENT_RESULT.set(self.message)
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        return await self.message.__aexit__(exc_type, error, traceback)


def _get_delivery_state(message: Message, last_result: Mapping[str, Any]) -> State:
    outcome = OUTCOME_HEADER.read(message.consumed.headers)
    for state in get_args(State):
        if state == outcome:
            return cast(State, state)
    if last_result["result"] == "accepted":
        return "delivered"
    # No outcome header. ``nextattempt`` stays in the JSON after the final attempt, so compare the times.
    next_attempt_at = (message.get("nextattempt") or {}).get("time")
    return "deferred" if next_attempt_at and parse_time(next_attempt_at) > parse_time(last_result["time"]) else "failed"
