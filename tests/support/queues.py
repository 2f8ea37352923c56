"""Helpers for broker tests: a collecting consumer, a message factory and unique queue names."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Iterable

from mtaq.broker import Broker
from mtaq.model.queue_message import OUTBOX_TYPE, QueueDelivery, QueueMessage, QueueSpec
from tests.support.waiting import MAX_WAIT_S as MAX_WAIT_S


class Inbox:
    """A consumer callback that collects messages, and acknowledges them only if *ack* is set."""

    def __init__(self, *, ack: bool = False) -> None:
        self.messages: list[QueueDelivery] = []
        self._ack = ack
        self._arrived = asyncio.Condition()

    def __call__(self, message: QueueDelivery) -> None:
        self.messages.append(message)
        if self._ack:
            message.ack()
        self._notifying = asyncio.ensure_future(self._notify())

    async def wait(self, count: int, *, timeout_s: float = MAX_WAIT_S) -> list[QueueDelivery]:
        """Wait until *count* messages have arrived in total, and return all messages so far."""
        async with asyncio.timeout(timeout_s), self._arrived:
            await self._arrived.wait_for(lambda: len(self.messages) >= count)
        return self.messages

    async def _notify(self) -> None:
        async with self._arrived:
            self._arrived.notify_all()

    @property
    def bodies(self) -> list[bytes]:
        """The message bodies, in order of arrival."""
        return [message.body for message in self.messages]


def queue_message(body: bytes | str = b"{}", **properties: object) -> QueueMessage:
    return QueueMessage(body=body.encode() if isinstance(body, str) else body, type=OUTBOX_TYPE, **properties)  # type: ignore[arg-type]  # passed on as they are


def unique_name(prefix: str = "q") -> str:
    return f"{prefix}-{uuid.uuid4().hex[:12]}"


async def unique_queue(broker: Broker, *, ladder: bool = False) -> str:
    """Declare a uniquely named queue, and return its name."""
    name = unique_name()
    await broker.declare([QueueSpec(name=name, ladder=ladder)])
    return name


async def publish_all(broker: Broker, queue: str, bodies: Iterable[bytes | str]) -> None:
    """Publish one message per body, sequentially."""
    for body in bodies:
        await broker.publish(queue, queue_message(body), timeout_s=MAX_WAIT_S)
