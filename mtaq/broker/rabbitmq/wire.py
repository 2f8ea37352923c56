# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""A protocol shim that intercepts message frames before they reach ``aiormq``.

``aiormq`` spends two task switches and several allocations per frame, which would dominate the cost of a message. It
still handles connections, channels, heartbeats and RPCs, while message frames go to a per-channel handler.
Everything else is forwarded unchanged.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Final, cast

from aiormq.channel import Channel

from mtaq.broker.rabbitmq.frames import (
    BLOCKED,
    CHANNEL_CLOSE,
    CHANNEL_CLOSE_OK,
    CHANNEL_OPEN_OK,
    END,
    FRAME,
    FRAME_TYPES,
    HEARTBEAT_FRAME,
    METHOD,
    UNBLOCKED,
)

#: aiormq drops a connection that seems silent, so it gets synthetic heartbeats while frames are intercepted.
_HEARTBEAT_INTERVAL_S: Final = 1.0

#: Receives a frame's type and payload; returns ``False`` to forward the frame to aiormq.
FrameHandler = Callable[[int, bytes], bool]


class Wire(asyncio.Protocol):
    """The shim for one connection. Install it on a new transport before anything is read.

    Attributes:
        is_blocked: Whether RabbitMQ has sent ``connection.blocked``.
        blocked_reason: RabbitMQ's reason for blocking.
    """

    def __init__(self, transport: asyncio.WriteTransport) -> None:
        self._transport = transport
        self._aiormq_protocol = cast(asyncio.Protocol, transport.get_protocol())
        self._loop = asyncio.get_running_loop()
        self.is_blocked = False
        self.blocked_reason = ""
        self._handlers: dict[int, FrameHandler] = {0: self._handle_connection_frame}
        self._channels: dict[int, ChannelWire] = {}
        self._partial_frame = b""
        self._missing_bytes = 0  # of that frame, if its header has arrived
        self._is_amqp = True
        self._forwarded_at = self._loop.time()
        self._unsent_frames: list[bytes | memoryview] = []
        transport.set_protocol(self)

    def set_handler(self, channel: int, handler: FrameHandler) -> None:
        """Register a handler that sees a channel's incoming frames before aiormq does, until the channel closes."""
        self._handlers[channel] = handler

    def for_channel(self, channel: Channel) -> ChannelWire:
        """Return the writer for a newly opened *channel*."""
        wire = self._channels[channel.number] = ChannelWire(self, channel)
        return wire

    def write(self, *frames: bytes | memoryview) -> None:
        """Buffer complete frames, to be sent together on the next event loop iteration.

        They are silently dropped if the connection is lost.
        """
        if not self._unsent_frames:
            self._loop.call_soon(self.flush)
        self._unsent_frames += frames

    def flush(self) -> None:
        """Send the buffered frames."""
        unsent_frames, self._unsent_frames = self._unsent_frames, []
        if unsent_frames and not self._transport.is_closing():
            self._transport.writelines(unsent_frames)

    # asyncio.Protocol callbacks.

    def data_received(self, data: bytes) -> None:
        """Split *data* into frames and dispatch them."""
        missing_bytes = self._missing_bytes
        if 0 < missing_bytes < len(data):  # copy only the rest of the partial frame, not all that follows it
            self._split_frames(self._partial_frame + data[:missing_bytes], 0)
            self._split_frames(data, missing_bytes)
        else:
            self._split_frames(self._partial_frame + data, 0)

    def _split_frames(self, data: bytes, offset: int) -> None:
        unhandled_frames: list[bytes] = []
        self._missing_bytes = 0
        while self._is_amqp and len(data) - offset >= FRAME.size:
            frame_type, channel, size = FRAME.unpack_from(data, offset)
            payload_start = offset + FRAME.size
            end = payload_start + size
            if frame_type not in FRAME_TYPES or data[end : end + 1] not in (END, b""):
                self._is_amqp = False  # let aiormq report the protocol error
            elif end >= len(data):
                self._missing_bytes = end + 1 - len(data)
                break
            else:
                handler = self._handlers.get(channel)
                if handler is None or not handler(frame_type, data[payload_start:end]):
                    unhandled_frames.append(data[offset : end + 1])
                    if frame_type == METHOD:
                        self._track_channel_state(channel, data[payload_start : payload_start + 4])
                offset = end + 1
        self._partial_frame = data[offset:] if self._is_amqp else b""
        self._forward(unhandled_frames if self._is_amqp else [*unhandled_frames, data[offset:]])

    def _forward(self, unhandled_frames: list[bytes]) -> None:
        now = self._loop.time()
        if not unhandled_frames and now - self._forwarded_at >= _HEARTBEAT_INTERVAL_S:
            unhandled_frames.append(HEARTBEAT_FRAME)
        if unhandled_frames:
            self._forwarded_at = now
            self._aiormq_protocol.data_received(b"".join(unhandled_frames))

    def _handle_connection_frame(self, frame_type: int, payload: bytes) -> bool:
        """Track whether RabbitMQ has blocked the connection. The frame is still forwarded to aiormq."""
        if frame_type == METHOD and payload[:4] in (BLOCKED, UNBLOCKED):
            self.is_blocked = payload[:4] == BLOCKED
            self.blocked_reason = payload[5 : 5 + payload[4]].decode(errors="replace") if self.is_blocked else ""
        return False

    def _track_channel_state(self, channel: int, method: bytes) -> None:
        """Track channel opens and closes, because channel numbers are reused quickly."""
        if method == CHANNEL_CLOSE:
            self._mark_channel_closed(channel)
            self._handlers[channel] = _discard_until_reopened  # frames in transit may still arrive
        elif method == CHANNEL_CLOSE_OK:
            self._mark_channel_closed(channel)
        elif method == CHANNEL_OPEN_OK:
            self._handlers.pop(channel, None)

    def _mark_channel_closed(self, channel: int) -> None:
        self._handlers.pop(channel, None)
        if (wire := self._channels.pop(channel, None)) is not None:
            wire.mark_closed_by_broker()

    def eof_received(self) -> bool | None:
        """Forward EOF to aiormq."""
        return self._aiormq_protocol.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        """Mark all channels as closed and notify aiormq."""
        self.is_blocked = False
        for channel in tuple(self._channels):
            self._mark_channel_closed(channel)
        self._aiormq_protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        """Forward backpressure to aiormq."""
        self._aiormq_protocol.pause_writing()

    def resume_writing(self) -> None:
        """Tell aiormq that it can write again."""
        self._aiormq_protocol.resume_writing()


def _discard_until_reopened(frame_type: int, payload: bytes) -> bool:
    """Discard a closed channel's frames until a new channel is opened with the same number."""
    return frame_type != METHOD or payload[:4] != CHANNEL_OPEN_OK


class ChannelWire:
    """Writes raw frames to a channel while it is open.

    Writing to a closed channel kills the whole connection (504). aiormq marks a channel as closed several loop
    iterations too late, so this class does so as soon as the close frame arrives, or before we send one.
    """

    def __init__(self, wire: Wire, channel: Channel) -> None:
        self._wire = wire
        self._channel = channel
        self._closed = False
        self._closed_by_broker = False

    @property
    def is_closed(self) -> bool:
        """Whether the channel has closed, so that its deliveries can no longer be acknowledged."""
        return self._closed or self._channel.is_closed

    def write(self, *frames: bytes | memoryview) -> None:
        """Buffer frames, or drop them if the channel is closed."""
        if not self.is_closed:
            self._wire.write(*frames)

    def flush(self) -> None:
        """Send the buffered frames."""
        self._wire.flush()

    def mark_closed_by_broker(self) -> None:
        """Record that the broker closed the channel; aiormq sends the reply."""
        self._closed = self._closed_by_broker = True

    def rpc_timeout(self, timeout_s: float) -> AbstractAsyncContextManager[None]:
        """Return a timeout context for RPCs. Any error marks the channel as closed, because aiormq abandons it."""
        return _RpcTimeout(self, timeout_s)

    async def close(self) -> None:
        """Close the channel. Raises aiormq's exceptions."""
        self._closed = True
        if not self._closed_by_broker:  # otherwise aiormq would send a second close
            await self._channel.close()


class _RpcTimeout:
    """Implements ``ChannelWire.rpc_timeout`` as a class, because mypyc cannot compile async generators."""

    def __init__(self, wire: ChannelWire, timeout_s: float) -> None:
        self._wire = wire
        self._timeout = asyncio.timeout(timeout_s)

    async def __aenter__(self) -> None:
        await self._timeout.__aenter__()

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is not None:
            self._wire._closed = True
        await self._timeout.__aexit__(exc_type, error, traceback)
