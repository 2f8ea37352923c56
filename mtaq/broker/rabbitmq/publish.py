# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Publishing with confirms: when ``send`` returns, the broker has taken the message.

Publishes of the whole process share a few confirm channels, each with a bounded window; large bodies have one of
their own, because a body occupies its channel until it is written. The frames go past the library
(``broker.rabbitmq.confirms``). Nothing is ever sent twice: on any doubt the caller is told and decides.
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

#: Each large body under way is held by its publisher until it is confirmed.
_LARGE_WINDOW: Final = 4

#: Compressing more than this would stop the event loop for milliseconds.
_COMPRESS_ASIDE_BYTES: Final = 256 * 1024

#: From this version on quorum queues hand out strictly by priority, and take none for this one.
_NONE_IS_SINCE, _NONE_IS = (4, 3), 4


class _Unroutable(UnconfirmedPublish):
    """No queue is where it was to go."""


class Publisher:
    """All publishing of one broker.

    Attributes:
        answered_at: When the broker last said what became of a message, by the loop's clock.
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
        """As ``Broker.publish``. While the broker is away or blocked it fails at once."""
        deadline = asyncio.get_running_loop().time() + timeout_s
        try:
            if parcel.priority >= URGENT and await _by(deadline, self._has_urgent_queue(queue)):
                try:
                    await self._put(queue, parcel, delay_s, deadline, urgent=True)
                    return
                except _Unroutable:  # it was deleted behind our back
                    self._urgent.forget(queue)
            await self._put(queue, parcel, delay_s, deadline, urgent=False)
        except TimeoutError as error:
            raise BrokerUnavailable(f"publishing to {queue}: not confirmed within {timeout_s:g} s") from error
        except (Exception, asyncio.CancelledError):
            with translated(f"publishing to {queue}"):
                raise

    async def close(self) -> None:
        """End what still runs for publishes that were given up."""
        looking = list(self._looking.values())
        for task in looking:
            task.cancel()
        await asyncio.gather(*looking, return_exceptions=True)

    async def _has_urgent_queue(self, queue: str) -> bool:
        return not self._link.is_blocked and bool(await self._urgent.has(queue))

    async def _put(self, queue: str, parcel: Parcel, delay_s: float, deadline: float, *, urgent: bool) -> None:
        if delay_s > 0:
            exchange, key = trip(queue, delay_s, self._unit_s, urgent=urgent)
            ordered_by = 0  # a rung looks at the time of that message alone which would be handed out next
        else:
            exchange, key = self._options.exchange, urgent_queue(queue) if urgent else queue
            ordered_by = self._ordered_by(parcel.priority)
        if exchange not in self._seen_exchanges:
            await _by(deadline, self._look_for(exchange))
        body, most = parcel.body, self._options.max_size_bytes
        if self._options.encoding == GZIP:
            body = await _compressed(body, INFLATION * most, deadline)
        if len(body) > most:
            raise TooLarge(f"{len(body)} bytes are more than the broker takes ({most})")
        message_id = parcel.publish_id
        if message_id is None:
            await self._send(exchange, key, body, parcel, next(self._fresh_ids), ordered_by, deadline)
            return
        # Returned messages are told apart by message_id: two under way with one id could swap their results.
        while (other := self._under_way.get(message_id)) is not None:
            await _by(deadline, other.wait())
        self._under_way[message_id] = asyncio.Event()
        try:
            await self._send(exchange, key, body, parcel, message_id, ordered_by, deadline)
        finally:
            self._under_way.pop(message_id).set()

    def _ordered_by(self, priority: int) -> int:
        """Return the AMQP priority for one of ours, of which any is more than none."""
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
        except (ValueError, TypeError, struct.error) as error:  # AMQP cannot say it: names and ids have 255 bytes
            raise UnconfirmedPublish(f"a message for {key} that cannot be written: {error}") from error
        try:
            confirm = await lane.send(method, header, body, message_id, deadline)
        except ChannelNotFoundEntity:
            self._seen_exchanges = {""}  # one of them was deleted behind our back
            raise
        except ChannelPreconditionFailed as refusal:
            _raise_if_too_large(len(body), refusal)
            raise
        self.answered_at = asyncio.get_running_loop().time()
        if confirm == "refused":
            raise UnconfirmedPublish(f"the broker refused a message for {key}")
        if confirm == "returned":
            raise _Unroutable(f"there is no queue for {key}")

    def _raise_if_blocked(self) -> None:
        if self._link.is_blocked:
            raise BrokerUnavailable("the broker is blocked: it is short of memory or disk space")

    async def _look_for(self, exchange: str) -> None:
        # Publishing to an exchange that is not there would close the channel under everybody else's publishes.
        self._raise_if_blocked()
        looking = self._looking.get(exchange)
        if looking is None:  # one look for all who want to know now, and not ended with the first who gives up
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
            if declared == self._topology.times_declared:  # else it may have come while we asked
                return False


async def _by(deadline: float, work: Awaitable[T]) -> T:
    """Bound a wait that few publishes have; the wait for a confirm needs no timer of its own."""
    async with asyncio.timeout_at(deadline):
        return await work


async def _compressed(body: bytes, most_bytes: int, deadline: float) -> bytes:
    if len(body) > most_bytes:
        raise TooLarge(f"{len(body)} bytes are more than may be compressed ({most_bytes})")
    if len(body) > _COMPRESS_ASIDE_BYTES:
        return await _by(deadline, asyncio.to_thread(deflate, body))
    return deflate(body)


class _Lane:
    """One confirm channel, opened when needed and again after it was lost."""

    def __init__(self, link: Link, window: int) -> None:
        self._link = link
        self._window = window
        self._opening = asyncio.Lock()
        self._channel: ConfirmChannel | None = None
        self._sending = 0
        self._waiting: deque[asyncio.Future[None]] = deque()

    def full_windows(self) -> int:
        """How many windows do the publishes fill that are under way or wait here?

        Every lane with room left counts the same, so that one is used before the next is begun: the busier a channel,
        the more of its confirms come in one frame.
        """
        return 0 if self._sending < self._window else 1 + len(self._waiting) // self._window

    async def send(self, method: bytes, header: bytes, body: bytes, message_id: str, deadline: float) -> Confirm:
        """Publish and return the broker's answer. Raises the library's errors, and ``TimeoutError`` at *deadline*."""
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
            if not turn.cancelled():  # the place came in the same moment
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
    """Tell the message that was too large from those that only shared its channel."""
    found = _TOO_LARGE.search(str(error))
    if found and size_bytes > int(found[1]):
        raise TooLarge(f"{size_bytes} bytes are more than the broker takes ({found[1]})") from error
