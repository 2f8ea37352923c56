# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Between a connection's socket and ``aiormq``: takes out the frames of channels that are worked past the library.

``aiormq`` gives every frame two task switches, several futures and an object with named fields; that is fine for a
declaration, and most of the cost of a message. So connecting, channels, heartbeats and whatever is asked and answered
stay its work, while the frames of messages go to whoever has tapped their channel. What no tap takes, and whatever
does not look like AMQP, goes on to the library, bytes unchanged.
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

#: The library ends a connection on which it hears nothing: so often it hears that the rest is alive.
_TELL_ALIVE_S: Final = 1.0

#: Takes type and payload of a frame, or says ``False``: then the library gets it.
Tap = Callable[[int, bytes], bool]


class Wire(asyncio.Protocol):
    """One connection. Put under a stream that was just opened, before anything is read from it.

    Attributes:
        is_blocked: RabbitMQ has said that it takes nothing (``connection.blocked``).
        reason: What RabbitMQ gave as the reason for that.
    """

    def __init__(self, transport: asyncio.WriteTransport) -> None:
        self._transport = transport
        self._library = cast(asyncio.Protocol, transport.get_protocol())
        self._loop = asyncio.get_running_loop()
        self.is_blocked = False
        self.reason = ""
        self._taps: dict[int, Tap] = {0: self._hear_connection}
        self._channels: dict[int, ChannelWire] = {}
        self._rest = b""
        self._is_amqp = True
        self._told_at = self._loop.time()
        self._unsent: list[bytes | memoryview] = []
        transport.set_protocol(self)

    def tap(self, channel: int, tap: Tap) -> None:
        """Hand what comes on *channel* to *tap* first, until the channel ends."""
        self._taps[channel] = tap

    def of(self, channel: Channel) -> ChannelWire:
        """Return what writes on *channel*, which was just opened."""
        wire = self._channels[channel.number] = ChannelWire(self, channel)
        return wire

    def write(self, *frames: bytes | memoryview) -> None:
        """Send whole frames, in parts or not, together with what else is written before the loop's next turn.

        On a connection that is lost they are lost as well.
        """
        if not self._unsent:
            self._loop.call_soon(self.flush)
        self._unsent += frames

    def flush(self) -> None:
        """Send what was written."""
        unsent, self._unsent = self._unsent, []
        if unsent and not self._transport.is_closing():
            self._transport.writelines(unsent)

    # The transport's calls.

    def data_received(self, data: bytes) -> None:
        """Cut *data* into frames and hand them on."""
        data = self._rest + data if self._rest else data
        others: list[bytes] = []
        at = 0
        while self._is_amqp and len(data) - at >= FRAME.size:
            kind, channel, size = FRAME.unpack_from(data, at)
            payload_at = at + FRAME.size
            end = payload_at + size
            if kind not in FRAME_TYPES or data[end : end + 1] not in (END, b""):
                self._is_amqp = False  # the library has the words for what it is
            elif end >= len(data):
                break
            else:
                tap = self._taps.get(channel)
                if tap is None or not tap(kind, data[payload_at:end]):
                    others.append(data[at : end + 1])
                    if kind == METHOD:
                        self._note(channel, data[payload_at : payload_at + 4])
                at = end + 1
        self._rest = data[at:] if self._is_amqp else b""
        self._hand_on(others if self._is_amqp else [*others, data[at:]])

    def _hand_on(self, others: list[bytes]) -> None:
        now = self._loop.time()
        if not others and now - self._told_at >= _TELL_ALIVE_S:
            others.append(HEARTBEAT_FRAME)
        if others:
            self._told_at = now
            self._library.data_received(b"".join(others))

    def _hear_connection(self, kind: int, payload: bytes) -> bool:
        """Note what is said of the whole connection; it is the library's to work on."""
        if kind == METHOD and payload[:4] in (BLOCKED, UNBLOCKED):
            self.is_blocked = payload[:4] == BLOCKED
            self.reason = payload[5 : 5 + payload[4]].decode(errors="replace") if self.is_blocked else ""
        return False

    def _note(self, channel: int, method: bytes) -> None:
        """Follow the beginnings and ends of channels: a number is soon another channel's."""
        if method == CHANNEL_CLOSE:
            self._end(channel)
            self._taps[channel] = _hear_open  # what was on its way comes all the same
        elif method == CHANNEL_CLOSE_OK:
            self._end(channel)
        elif method == CHANNEL_OPEN_OK:
            self._taps.pop(channel, None)

    def _end(self, channel: int) -> None:
        self._taps.pop(channel, None)
        if (wire := self._channels.pop(channel, None)) is not None:
            wire.broker_closed()

    def eof_received(self) -> bool | None:
        """Leave it to the library."""
        return self._library.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        """Leave it to the library, from which the channels learn it."""
        self.is_blocked = False
        for channel in tuple(self._channels):
            self._end(channel)
        self._library.connection_lost(exc)

    def pause_writing(self) -> None:
        """Have whoever drains wait."""
        self._library.pause_writing()

    def resume_writing(self) -> None:
        """Let them go on."""
        self._library.resume_writing()


def _hear_open(kind: int, payload: bytes) -> bool:
    """Swallow everything on a closed channel, up to the beginning of the next one with its number."""
    return kind != METHOD or payload[:4] != CHANNEL_OPEN_OK


class ChannelWire:
    """Writes on one channel past the library, as long as the channel is open.

    Behind the end of a channel RabbitMQ takes nothing on it: whoever writes there loses the whole connection (504), and
    with it what everybody else has in flight. The library answers ``channel.close`` first and says some turns of the
    loop later that the channel is closed, which is too late. So the end is noted here, with the frame that brings it,
    and before any method is sent that brings it about.
    """

    def __init__(self, wire: Wire, channel: Channel) -> None:
        self._wire = wire
        self._channel = channel
        self._is_over = False
        self._by_broker = False

    @property
    def is_closed(self) -> bool:
        """Is the channel at its end? What was handed out by it counts as not settled."""
        return self._is_over or self._channel.is_closed

    def write(self, *frames: bytes | memoryview) -> None:
        """As ``Wire.write``; nothing on a channel at its end."""
        if not self.is_closed:
            self._wire.write(*frames)

    def flush(self) -> None:
        """Send what was written."""
        self._wire.flush()

    def broker_closed(self) -> None:
        """Note that the broker has closed the channel; answering is the library's work."""
        self._is_over = self._by_broker = True

    def asking(self, timeout_s: float) -> AbstractAsyncContextManager[None]:
        """Bound what the library asks on the channel inside; it gives up a channel that has not answered."""
        return _Asking(self, timeout_s)

    async def close(self) -> None:
        """Close the channel. Raises the library's errors."""
        self._is_over = True
        if not self._by_broker:  # the library would send its own close behind its answer to the broker's
            await self._channel.close()


class _Asking:
    """``ChannelWire.asking``; a class, because asynchronous generators cannot be compiled."""

    def __init__(self, wire: ChannelWire, timeout_s: float) -> None:
        self._wire = wire
        self._timeout = asyncio.timeout(timeout_s)

    async def __aenter__(self) -> None:
        await self._timeout.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is not None:
            self._wire._is_over = True
        await self._timeout.__aexit__(kind, error, traceback)
