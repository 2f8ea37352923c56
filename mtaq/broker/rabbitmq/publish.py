# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Publishing with publisher confirms.

A process shares a few confirm channels, each with a bounded window. Large bodies use a separate channel, because they
block it while being written. Frames bypass aiormq (``broker.rabbitmq.confirms``). A publish with an uncertain result is
never retried here; the caller decides.
"""

from __future__ import annotations

import asyncio
import math
import re
import struct
import time
from collections import deque
from collections.abc import Awaitable
from typing import Final, TypeVar

from aiormq.exceptions import ChannelNotFoundEntity, ChannelPreconditionFailed

from mtaq.broker.options import BrokerOptions
from mtaq.broker.rabbitmq.confirms import Confirm, ConfirmChannel
from mtaq.broker.rabbitmq.content import GZIP, INFLATION, deflate, fresh_ids
from mtaq.broker.rabbitmq.frames import content_header, publish_method
from mtaq.broker.rabbitmq.ladder import trip
from mtaq.broker.rabbitmq.link import Link, translated
from mtaq.broker.rabbitmq.others import with_others
from mtaq.broker.rabbitmq.topology import Topology
from mtaq.broker.rabbitmq.urgent import UrgentQueues
from mtaq.model.errors import BrokerUnavailable, TooLarge, UnconfirmedPublish
from mtaq.model.parcel import URGENT, Parcel, urgent_queue

T = TypeVar("T")

_LANES: Final = 3
_LARGE_BYTES: Final = 1024 * 1024

#: Kept small because each large body stays in memory until it is confirmed.
_LARGE_WINDOW: Final = 4

#: Larger bodies are compressed in a thread, to avoid blocking the event loop.
_COMPRESS_ASIDE_BYTES: Final = 256 * 1024

#: Since this version, quorum queues use strict priorities and give messages without one this default.
_NONE_IS_SINCE, _NONE_IS = (4, 3), 4


class _Unroutable(UnconfirmedPublish):
    """The destination queue does not exist."""


class Publisher:
    """Publishes all of a process's messages.

    Attributes:
        last_confirm_at: Event loop time of the last confirm or nack.
    """

    def __init__(self, link: Link, topology: Topology, options: BrokerOptions, *, unit_s: float) -> None:
        self._link = link
        self._topology = topology
        self._options = options
        self._unit_s = unit_s
        self._lanes = [_Lane(link, options.throttle) for _ in range(_LANES)]
        self._large = _Lane(link, min(_LARGE_WINDOW, options.throttle))
        self._urgent = UrgentQueues(topology)
        self._fresh_ids = fresh_ids()
        self._seen_exchanges = {""}
        self._looking: dict[str, asyncio.Task[bool]] = {}
        self._under_way: dict[str, asyncio.Event] = {}
        self.answered_at = -math.inf

    async def publish(self, queue: str, parcel: Parcel, *, timeout_s: float, delay_s: float = 0.0) -> None:
        """See ``Broker.publish``. Fails immediately while the broker is down or blocked."""
        deadline = asyncio.get_running_loop().time() + timeout_s
        try:
            if parcel.priority >= URGENT and await _by(deadline, self._has_urgent_queue(queue)):
                try:
                    await self._put(queue, parcel, delay_s, deadline, urgent=True)
                    return
                except _Unroutable:  # the urgent queue was deleted
                    self._urgent.forget(queue)
            await self._put(queue, parcel, delay_s, deadline, urgent=False)
        except TimeoutError as error:
            raise BrokerUnavailable(f"publishing to {queue}: not confirmed within {timeout_s:g} s") from error
        except (Exception, asyncio.CancelledError):
            with translated(f"publishing to {queue}"):
                raise

    async def close(self) -> None:
        """Cancel background checks left by abandoned publishes."""
        looking = list(self._looking.values())
        for task in looking:
            task.cancel()
        await asyncio.gather(*looking, return_exceptions=True)

    async def _has_urgent_queue(self, queue: str) -> bool:
        return not self._link.is_blocked and bool(await self._urgent.has(queue))

    async def _put(self, queue: str, parcel: Parcel, delay_s: float, deadline: float, *, urgent: bool) -> None:
        if delay_s > 0:
            exchange, key = trip(queue, delay_s, self._unit_s, urgent=urgent)
            ordered_by = 0  # only the head of a queue expires, so delay queues must stay FIFO
        else:
            exchange, key = self._options.exchange, urgent_queue(queue) if urgent else queue
            ordered_by = self._ordered_by(parcel.priority)
        if exchange not in self._seen_exchanges:
            await _by(deadline, self._look_for(exchange))
        body, most = parcel.body, self._options.max_size_bytes
        if self._options.encoding == GZIP:
            body = await _compressed(body, INFLATION * most, deadline)
        if len(body) > most:
            raise TooLarge(f"message of {len(body)} bytes exceeds the broker's limit of {most}")
        message_id = parcel.publish_id
        if message_id is None:
            await self._send(exchange, key, body, parcel, next(self._fresh_ids), ordered_by, deadline)
            return
        # Returns are matched by message_id, so publishes with the same ID must not overlap.
        while (other := self._under_way.get(message_id)) is not None:
            await _by(deadline, other.wait())
        self._under_way[message_id] = asyncio.Event()
        try:
            await self._send(exchange, key, body, parcel, message_id, ordered_by, deadline)
        finally:
            self._under_way.pop(message_id).set()

    def _ordered_by(self, priority: int) -> int:
        """Map a priority to AMQP so that it never ranks below a message without one."""
        if 0 < priority < _NONE_IS and self._options.type == "quorum" and self._link.server_version >= _NONE_IS_SINCE:
            return _NONE_IS
        return priority

    async def _send(
        self, exchange: str, key: str, body: bytes, parcel: Parcel, message_id: str, ordered_by: int, deadline: float
    ) -> None:
        self._raise_if_blocked()
        lane = self._large if len(body) > _LARGE_BYTES else self._lanes[0]
        if lane.full_windows() and lane is not self._large:
            lane = min(self._lanes, key=_Lane.full_windows)
        options = self._options
        try:
            method = publish_method(exchange, key)
            header = content_header(
                parcel, len(body), message_id=message_id, time_s=int(time.time()),
                persistent=options.persistent, encoding=options.encoding, ordered_by=ordered_by,
            )  # fmt: skip
            if parcel.others:
                header = with_others(header, parcel.others, delayed=exchange != options.exchange)
        except (ValueError, TypeError, struct.error) as error:  # for example, an ID over 255 bytes
            raise UnconfirmedPublish(f"cannot encode a message for {key}: {error}") from error
        try:
            confirm = await lane.send(method, header, body, message_id, deadline)
        except ChannelNotFoundEntity:
            self._seen_exchanges = {""}  # an exchange was deleted
            raise
        except ChannelPreconditionFailed as refusal:
            _raise_if_too_large(len(body), refusal)
            raise
        self.answered_at = asyncio.get_running_loop().time()
        if confirm == "refused":
            raise UnconfirmedPublish(f"the broker rejected a message for {key}")
        if confirm == "returned":
            raise _Unroutable(f"queue {key} does not exist")

    def _raise_if_blocked(self) -> None:
        if self._link.is_blocked:
            raise BrokerUnavailable("the broker is blocked: it is low on memory or disk space")

    async def _look_for(self, exchange: str) -> None:
        # Publishing to a missing exchange would close the channel and fail other publishes.
        self._raise_if_blocked()
        looking = self._looking.get(exchange)
        if looking is None:  # share one check, which outlives a cancelled caller
            looking = self._looking[exchange] = asyncio.create_task(self._is_there(exchange))
            looking.add_done_callback(lambda _: self._looking.pop(exchange))
        await asyncio.wait([looking])
        if looking.cancelled():
            raise BrokerUnavailable("closed")
        if (failure := looking.exception()) is not None:
            raise BrokerUnavailable(str(failure)) from failure
        if not looking.result():
            raise UnconfirmedPublish(f"exchange {exchange} does not exist")

    async def _is_there(self, exchange: str) -> bool:
        while True:
            declared = self._topology.times_declared
            if await self._topology.has_exchange(exchange):
                self._seen_exchanges.add(exchange)
                return True
            if declared == self._topology.times_declared:  # otherwise it may have just been declared
                return False


async def _by(deadline: float, work: Awaitable[T]) -> T:
    """Await *awaitable* until *deadline*. Used for rare waits; confirms share a single timer."""
    async with asyncio.timeout_at(deadline):
        return await work


async def _compressed(body: bytes, most_bytes: int, deadline: float) -> bytes:
    if len(body) > most_bytes:
        raise TooLarge(f"message of {len(body)} bytes exceeds the uncompressed size limit of {most_bytes}")
    if len(body) > _COMPRESS_ASIDE_BYTES:
        return await _by(deadline, asyncio.to_thread(deflate, body))
    return deflate(body)


class _Lane:
    """A confirm channel with a publish window, opened and reopened on demand."""

    def __init__(self, link: Link, window: int) -> None:
        self._link = link
        self._window = window
        self._opening = asyncio.Lock()
        self._channel: ConfirmChannel | None = None
        self._sending = 0
        self._waiting: deque[asyncio.Future[None]] = deque()

    def full_windows(self) -> int:
        """Return the channel's load, in whole windows.

        All channels with spare capacity return 0, so one fills before the next is used. A busy channel gets more
        confirms per frame.
        """
        return 0 if self._sending < self._window else 1 + len(self._waiting) // self._window

    async def send(self, method: bytes, header: bytes, body: bytes, message_id: str, deadline: float) -> Confirm:
        """Publish and return the confirm. Raises aiormq's exceptions, or ``TimeoutError`` at *deadline*."""
        if self._sending < self._window:
            self._sending += 1
        else:
            await self._wait_for_place(deadline)
        try:
            channel = self._channel
            if channel is None or channel.is_closed:
                channel = await _by(deadline, self._open())
            return await channel.publish(method, header, body, message_id, deadline)
        finally:
            self._pass_place_on()

    async def _wait_for_place(self, deadline: float) -> None:
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(turn)
        try:
            await _by(deadline, turn)
        except BaseException:
            if not turn.cancelled():  # the slot was granted just as the wait ended
                self._pass_place_on()
            raise

    def _pass_place_on(self) -> None:
        while self._waiting:
            turn = self._waiting.popleft()
            if not turn.cancelled():
                turn.set_result(None)
                return
        self._sending -= 1

    async def _open(self) -> ConfirmChannel:
        async with self._opening:
            if self._channel is None or self._channel.is_closed:
                self._channel = ConfirmChannel(*await self._link.wired_channel(confirms=True))
            return self._channel


_TOO_LARGE: Final = re.compile(r"message size \d+ is larger than configured max size (\d+)")


def _raise_if_too_large(size_bytes: int, error: ChannelPreconditionFailed) -> None:
    """Raise ``TooLarge`` if this message, rather than another on its channel, exceeded the limit."""
    found = _TOO_LARGE.search(str(error))
    if found and size_bytes > int(found[1]):
        raise TooLarge(f"message of {size_bytes} bytes exceeds the broker's limit of {found[1]}") from error
