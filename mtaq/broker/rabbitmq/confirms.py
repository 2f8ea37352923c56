# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""A confirm-mode channel that publishes through ``broker.rabbitmq.wire``, bypassing ``aiormq``.

``aiormq`` still opens and closes the channel. Delivery tags are counted locally, mirroring RabbitMQ's numbering.
"""

from __future__ import annotations

import asyncio
import contextlib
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
from mtaq.broker.rabbitmq.link import translate_errors
from mtaq.broker.rabbitmq.wire import ChannelWire, Wire
from mtaq.model.errors import BrokerUnavailable
from mtaq.net.alarm import DeadlineTimer

#: The result of a publish: acked, nacked, or returned as unroutable.
Confirm = Literal["stored", "refused", "returned"]


class _PendingPublish:
    def __init__(self, message_id: str, confirm: asyncio.Future[Confirm], deadline: float) -> None:
        self.message_id = message_id
        self.confirm = confirm
        self.deadline = deadline


class ConfirmChannel:
    """A publishing channel that tracks confirms."""

    def __init__(self, channel: Channel, wire: Wire) -> None:
        """Take over *channel*, which must not have published anything yet."""
        self._channel = channel
        self._wire = wire.for_channel(channel)
        self._loop = asyncio.get_running_loop()
        self._last_tag = 0
        self._unconfirmed: dict[int, _PendingPublish] = {}
        self._tags_by_message_id: dict[str, int] = {}
        self._timer = DeadlineTimer(self._expire_overdue)
        self._is_reading_return = False
        self._return_bytes_left = 0
        self._is_draining = False
        self._close_task: asyncio.Task[None] | None = None
        wire.set_handler(channel.number, self._handle_frame)
        channel.closing.add_done_callback(self._on_closed)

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
        self._last_tag += 1
        tag = self._last_tag
        publish = self._unconfirmed[tag] = _PendingPublish(message_id, self._loop.create_future(), deadline)
        self._timer.set(deadline)
        self._tags_by_message_id[message_id] = tag
        channel = self._channel
        self._wire.write(*publish_frames(channel.number, method, header, body, chunk_bytes=channel.max_content_size))
        return publish.confirm

    def drain(self) -> None:
        """Close the channel once all of its publishes are confirmed. It must not be used afterwards."""
        self._is_draining = True
        if not self._unconfirmed and self._close_task is None:
            self._close_task = self._loop.create_task(_close_quietly(self._wire))

    def _handle_frame(self, frame_type: int, payload: bytes) -> bool:
        if frame_type != METHOD:
            return self._handle_content_frame(frame_type, payload)
        method = payload[:4]
        if method == ACK:
            self._handle_confirm(payload, "stored")
        elif method == NACK:
            self._handle_confirm(payload, "refused")
        elif method == RETURN:
            self._is_reading_return = True
        else:
            return False
        return True

    def _handle_content_frame(self, frame_type: int, payload: bytes) -> bool:
        """Handle a message that the broker returned as unroutable.

        Its future must be resolved now; otherwise the ack that follows would mark the message as stored.
        """
        if not self._is_reading_return:
            return False
        if frame_type == HEADER:
            properties = read_properties(payload)
            self._return_bytes_left = properties.size_bytes
            tag = self._tags_by_message_id.get(properties.message_id)
            if tag is not None:
                _resolve(self._unconfirmed[tag], "returned")
        else:
            self._return_bytes_left -= len(payload)
        self._is_reading_return = self._return_bytes_left > 0
        return True

    def _handle_confirm(self, payload: bytes, confirm: Confirm) -> None:
        tag, multiple = read_confirm(payload)
        for confirmed_tag in (
            [pending_tag for pending_tag in self._unconfirmed if pending_tag <= tag] if multiple else (tag,)
        ):
            publish = self._unconfirmed.pop(confirmed_tag, None)
            if publish is not None:
                if self._tags_by_message_id.get(publish.message_id) == confirmed_tag:
                    del self._tags_by_message_id[publish.message_id]
                _resolve(publish, confirm)
        if self._is_draining:
            self.drain()

    def _expire_overdue(self, now: float) -> None:
        for publish in self._unconfirmed.values():
            if publish.deadline > now:
                self._timer.set(publish.deadline)
            elif not publish.confirm.done():
                publish.confirm.set_exception(TimeoutError())

    def _on_closed(self, close_future: asyncio.Future[object]) -> None:
        self._timer.cancel()
        error = None if close_future.cancelled() else close_future.exception()
        if not isinstance(error, Exception):
            error = ConnectionError("connection lost")
        unconfirmed_publishes, self._unconfirmed = self._unconfirmed, {}
        for publish in unconfirmed_publishes.values():
            if not publish.confirm.done():
                publish.confirm.set_exception(error)


async def _close_quietly(wire: ChannelWire) -> None:
    with contextlib.suppress(BrokerUnavailable), translate_errors("closing a channel"):
        await wire.close()


def _resolve(publish: _PendingPublish, confirm: Confirm) -> None:
    if not publish.confirm.done():  # otherwise abandoned or already returned
        publish.confirm.set_result(confirm)
