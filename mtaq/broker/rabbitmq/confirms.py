# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""A confirm-mode channel that publishes through ``broker.rabbitmq.wire``, bypassing ``aiormq``.

``aiormq`` still opens and closes the channel. Delivery tags are counted locally, mirroring RabbitMQ's numbering.
"""

from __future__ import annotations

import asyncio
import math
from typing import Literal

from aiormq.channel import Channel

from mtaq.broker.rabbitmq.frames import (
    ACK,
    HEADER,
    METHOD,
    NACK,
    RETURN,
    publish_frames,
    read_confirm,
    read_properties,
)
from mtaq.broker.rabbitmq.wire import Wire
from mtaq.net.alarm import Alarm

#: The result of a publish: acked, nacked, or returned as unroutable.
Confirm = Literal["stored", "refused", "returned"]


class _Publish:
    def __init__(self, message_id: str, confirm: asyncio.Future[Confirm], deadline: float) -> None:
        self.message_id = message_id
        self.confirm = confirm
        self.deadline = deadline


class ConfirmChannel:
    """A publishing channel that tracks confirms."""

    def __init__(self, channel: Channel, wire: Wire) -> None:
        """Take over *channel*, which must not have published anything yet."""
        self._channel = channel
        self._wire = wire.of(channel)
        self._loop = asyncio.get_running_loop()
        self._published = 0
        self._unconfirmed: dict[int, _Publish] = {}
        self._tags: dict[str, int] = {}
        self._alarm = Alarm(self._end_overdue)
        self._returning = False
        self._returning_bytes = 0
        wire.tap(channel.number, self._hear)
        channel.closing.add_done_callback(self._ended)

    @property
    def is_closed(self) -> bool:
        """Whether the channel is closed."""
        return self._wire.is_closed

    def publish(
        self, method: bytes, header: bytes, body: bytes, message_id: str, deadline: float = math.inf
    ) -> asyncio.Future[Confirm]:
        """Write one message.

        Args:
            method: From ``frames.publish_method``.
            header: From ``frames.content_header``.
            message_id: The ID in *header*; must be unique among this channel's unconfirmed messages.
            deadline: Event loop time at which the future raises ``TimeoutError``.

        Returns:
            A future for the confirm, which raises if the channel closes first.
        """
        self._published += 1
        tag = self._published
        publish = self._unconfirmed[tag] = _Publish(message_id, self._loop.create_future(), deadline)
        self._alarm.set(deadline)
        self._tags[message_id] = tag
        channel = self._channel
        self._wire.write(*publish_frames(channel.number, method, header, body, piece_bytes=channel.max_content_size))
        return publish.confirm

    def _hear(self, kind: int, payload: bytes) -> bool:
        if kind != METHOD:
            return self._hear_content(kind, payload)
        method = payload[:4]
        if method == ACK:
            self._confirmed(payload, "stored")
        elif method == NACK:
            self._confirmed(payload, "refused")
        elif method == RETURN:
            self._returning = True
        else:
            return False
        return True

    def _hear_content(self, kind: int, payload: bytes) -> bool:
        """Consume a returned message, resolving its future before the ack that follows can mark it as stored."""
        if not self._returning:
            return False
        if kind == HEADER:
            properties = read_properties(payload)
            self._returning_bytes = properties.size_bytes
            tag = self._tags.get(properties.message_id)
            if tag is not None:
                _tell(self._unconfirmed[tag], "returned")
        else:
            self._returning_bytes -= len(payload)
        self._returning = self._returning_bytes > 0
        return True

    def _confirmed(self, payload: bytes, confirm: Confirm) -> None:
        tag, multiple = read_confirm(payload)
        for each in [known for known in self._unconfirmed if known <= tag] if multiple else (tag,):
            publish = self._unconfirmed.pop(each, None)
            if publish is not None:
                if self._tags.get(publish.message_id) == each:
                    del self._tags[publish.message_id]
                _tell(publish, confirm)

    def _end_overdue(self, now: float) -> None:
        for publish in self._unconfirmed.values():
            if publish.deadline > now:
                self._alarm.set(publish.deadline)
            elif not publish.confirm.done():
                publish.confirm.set_exception(TimeoutError())

    def _ended(self, closing: asyncio.Future[object]) -> None:
        self._alarm.cancel()
        error = None if closing.cancelled() else closing.exception()
        if not isinstance(error, Exception):
            error = ConnectionError("connection lost")
        unconfirmed, self._unconfirmed = self._unconfirmed, {}
        for publish in unconfirmed.values():
            if not publish.confirm.done():
                publish.confirm.set_exception(error)


def _tell(publish: _Publish, confirm: Confirm) -> None:
    if not publish.confirm.done():  # otherwise abandoned or already returned
        publish.confirm.set_result(confirm)
