"""A third-party publisher that writes to the outbox over plain AMQP, without ``message_id`` or ``message-id``.

Every second message has to wait, because it is for one of five slow sites or is scheduled for later. Each message has
a unique recipient, and unconfirmed messages are not published again, so the publisher never causes a duplicate.
"""

from __future__ import annotations

import asyncio
import itertools
from datetime import UTC, datetime, timedelta
from types import TracebackType
from typing import Any, Self

import aiormq
import orjson
from pamqp.commands import Basic

from mtaq.model.times import format_time

#: The first messages are sent at full speed, to exceed delivery's prefetch. Each later one is followed by a pause.
BURST = 300
PAUSE_S = 1.0
SENDERS = 8
CONFIRM_S = 30.0


class _PropertiesWithoutId(Basic.Properties):
    """Ignores the ``message_id`` that aiormq generates for a message without one."""

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, None if name == "message_id" else value)


async def publish_without_ids(address: str, queue: str, body: bytes, message_id: str | None) -> None:
    """Publish one message with no AMQP properties but *message_id*, and wait for the confirm."""
    properties = Basic.Properties if message_id else _PropertiesWithoutId
    async with aiormq.connect(address) as connection:
        channel = await connection.channel(publisher_confirms=True)
        await channel.basic_publish(
            body, routing_key=queue, properties=properties(delivery_mode=2, message_id=message_id)
        )


class AmqpPublisher:
    """Publishes until the block exits, reconnecting after broker failures.

    Attributes:
        confirmed: Recipients whose message the broker has confirmed.
    """

    def __init__(self, address: str) -> None:
        self.confirmed: list[str] = []
        self._address = address
        self._numbers = itertools.count()
        self._running = True
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        self._tasks = [asyncio.create_task(self._send()) for _ in range(SENDERS)]
        return self

    async def __aexit__(self, _kind: type[BaseException] | None, _: Any, _traceback: TracebackType | None) -> None:
        self._running = False
        await asyncio.gather(*self._tasks)

    async def sent(self, count: int) -> None:
        """Wait until *count* messages are confirmed."""
        while len(self.confirmed) < count:
            await asyncio.sleep(0.05)

    async def _send(self) -> None:
        while self._running:
            try:
                async with asyncio.timeout(CONFIRM_S):
                    connection = await aiormq.connect(self._address)
                    channel = await connection.channel(publisher_confirms=True)
                try:
                    while self._running:
                        await self._publish(channel)
                        if len(self.confirmed) > BURST:
                            await asyncio.sleep(PAUSE_S)
                finally:
                    async with asyncio.timeout(CONFIRM_S):
                        await connection.close()
            except (aiormq.AMQPError, OSError, TimeoutError, RuntimeError):
                await asyncio.sleep(0.5)

    async def _publish(self, channel: Any) -> None:
        recipient, properties = _make_message(next(self._numbers))
        body = orjson.dumps({"recipient": recipient, "mime": "Subject: other\r\n\r\nhello\r\n", **properties})
        async with asyncio.timeout(CONFIRM_S):
            confirmation = await channel.basic_publish(
                body, routing_key="outbox", mandatory=True, properties=_PropertiesWithoutId(delivery_mode=2)
            )
        if isinstance(confirmation, Basic.Ack):
            self.confirmed.append(recipient)


def _make_message(number: int) -> tuple[str, dict[str, Any]]:
    match number % 4:
        case 1:
            return f"o{number}@slow{number % 5}.test", {}
        case 3:
            later = datetime.now(UTC) + timedelta(seconds=3 + number % 5)
            return f"o{number}@example.com", {"nextattempt": {"time": format_time(later)}}
    return f"o{number}@example.com", {}
