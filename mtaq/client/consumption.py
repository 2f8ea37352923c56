"""Consume a queue, retrying and dead-lettering messages that the script fails on.

A failed message is republished to the back of its queue with a header that counts the tries, and then acknowledged.
Unlike the broker's delivery count, which also grows on every restart, this counts only script failures. It works on
both brokers, and a bad message does not block the others. A crash between the two steps leaves two copies
(at-least-once).

The copy also carries its retry time. Only the outbox supports delays, so a copy that arrives early is held in memory.
It occupies a prefetch slot, so after a few seconds it is moved to the back of the queue.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Self

import orjson

from mtaq.broker import Broker
from mtaq.broker.port import Consumer
from mtaq.client.message import (
    DUE_HEADER,
    ORIGIN_HEADER,
    OUR_HEADERS,
    REDELIVERED_HEADER,
    TRIES_HEADER,
    Failed,
    Message,
)
from mtaq.model.errors import AccessRefused, BrokerError, BrokerUnavailable, StoreUnavailable, TopologyMismatch
from mtaq.model.parcel import OUTBOX_TYPE, Consumed, Parcel, QueueSpec
from mtaq.store.content import MessageStore

#: Delay after a broker outage, and between checks for a missing queue.
_PAUSE_S = 1.0
#: Retry delays after the first, second, … failure; long enough for a service that the script needs to restart.
PAUSES_S = (1.0, 5.0, 30.0, 120.0)
#: Maximum time a message that is not yet due may occupy a prefetch slot.
_HOLD_S = 5.0

_log = logging.getLogger("mtaq.client")

MakeMessage = Callable[[Consumed, dict[str, Any], Failed], Message]


class Consumption:
    """An async iterator over a queue's messages."""

    def __init__(
        self,
        put: Callable[[str, Parcel], Awaitable[None]],
        broker: Broker,
        queue: str,
        *,
        prefetch: int,
        tries: int,
        dead: str,
        wait_s: float,
        pauses_s: Sequence[float],
        make: MakeMessage,
        store: MessageStore | None = None,
    ) -> None:
        self._put = put
        self._store = store
        self._broker = broker
        self._queue = queue
        self._prefetch = prefetch
        self._tries = tries
        self._dead = dead
        self._wait_s = wait_s
        self._pauses_s = pauses_s
        self._make = make
        self._consumer: Consumer | None = None
        self._arrived: asyncio.Queue[Consumed | None] = asyncio.Queue()
        self._resting: dict[int, Consumed] = {}  # messages not yet due, keyed by id()
        self._starting = asyncio.Lock()
        self._stopped = asyncio.Event()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Message:
        message = await self.next()
        if message is None:
            raise StopAsyncIteration
        return message

    @property
    def is_stopped(self) -> bool:
        """Whether the iteration has been stopped."""
        return self._stopped.is_set()

    async def next(self, give_up: float | None = None) -> Message | None:
        """Return the next message, or ``None`` when stopped or when the deadline *give_up* (event loop time) passes.

        Raises:
            BrokerError: The queue does not exist.
        """
        async with self._starting:
            if self._consumer is None and not self._stopped.is_set():
                await self._start()
        while not self._stopped.is_set():
            try:
                async with asyncio.timeout_at(give_up):
                    consumed = await self._arrived.get()
            except TimeoutError:
                return None
            if self._stopped.is_set():
                self._arrived.put_nowait(consumed)  # wakes the next task, or is requeued below
            elif consumed is not None and not await self._rests(consumed):
                message = await self._understood(consumed)
                if message is not None:
                    return message
        await self._give_back()
        return None

    async def _rests(self, consumed: Consumed) -> bool:
        """Withhold a message that is stale or not yet due; return whether it was withheld."""
        held = self._resting.pop(id(consumed), None) is not None
        if consumed.is_stale:  # its connection was lost, so the broker will redeliver it
            return True
        due = consumed.headers.get(DUE_HEADER)
        left_s = due / 1000 - time.time() if isinstance(due, int) else 0.0
        if left_s <= 0:
            return False
        if held:
            message = Message(consumed, {}, self.failed)
            headers = {name: value for name, value in consumed.headers.items() if name in OUR_HEADERS}
            await self._settle(message, self._put(self._queue, _copy(message, headers, consumed.publish_id)))
        else:
            self._resting[id(consumed)] = consumed
            asyncio.get_running_loop().call_later(min(left_s, _HOLD_S), self._rested, consumed)
        return True

    def _rested(self, consumed: Consumed) -> None:
        if id(consumed) in self._resting:  # otherwise it was requeued
            self._arrived.put_nowait(consumed)

    async def aclose(self) -> None:
        """Stop consuming and requeue prefetched messages, for example after a ``break``."""
        self.stop()
        await self._give_back()

    async def _start(self) -> None:
        if await self._found():
            self._consumer = self._broker.consume(
                self._queue, prefetch=self._prefetch, on_message=self._arrived.put_nowait
            )

    async def _found(self) -> bool:
        """Wait for the queue to exist; return ``False`` if stopped first."""
        give_up = asyncio.get_running_loop().time() + self._wait_s
        waiting = False
        while not self._stopped.is_set():
            try:
                await self._broker.declare([QueueSpec(name=self._queue)])
                return True
            except AccessRefused as error:
                raise BrokerError(str(error)) from error
            except TopologyMismatch as error:
                if asyncio.get_running_loop().time() >= give_up:
                    problem = f"there is no queue {self._queue!r}: `mtaq run` declares only the configured queues"
                    raise BrokerError(problem) from error
            if not waiting:
                _log.warning("there is no queue %r yet; waiting up to %g s for it", self._queue, self._wait_s)
                waiting = True
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stopped.wait(), _PAUSE_S)
        return False

    def stop(self) -> None:
        """End the iteration. Safe to call from inside the loop."""
        self._stopped.set()
        self._arrived.put_nowait(None)

    async def _give_back(self) -> None:
        if self._consumer is not None:
            await self._consumer.stop()
        while not self._arrived.empty():
            if (consumed := self._arrived.get_nowait()) is not None:
                self._resting.pop(id(consumed), None)
                consumed.requeue()
        while self._resting:
            self._resting.popitem()[1].requeue()
        self._arrived.put_nowait(None)

    async def _understood(self, consumed: Consumed) -> Message | None:
        try:
            properties = orjson.loads(consumed.body)
            if isinstance(properties, dict):
                return self._made(consumed, properties)
            reason = "a JSON object is expected"
        except orjson.JSONDecodeError as error:
            reason = f"not JSON: {error}"
        await self.refuse(Message(consumed, {}, self.failed), reason)
        return None

    def _made(self, consumed: Consumed, properties: dict[str, Any]) -> Message:
        message = self._make(consumed, properties, self.failed)
        message.store = self._store
        return message

    def afresh(self, message: Message) -> Message:
        """Return an unmodified copy of *message* for another try."""
        again = self._made(message.consumed, orjson.loads(message.consumed.body))
        again.was_handed_out = True
        return again

    async def refuse(self, message: Message, reason: str) -> None:
        """Move an unparsable message to the dead-letter queue."""
        await self._settle(message, self._bury(message, reason))

    async def failed(self, message: Message, error: Exception) -> bool:
        """Retry or dead-letter *message* after its block raised *error*.

        Returns:
            Whether the script should continue. A rejected publish stops it, since that usually means a missing queue.
        """
        if isinstance(error, BrokerUnavailable | StoreUnavailable):
            await self._wait_for_broker(message, error)
            return True
        tried = message.tries + 1
        _log.error("%r: try %d of %d failed", message, tried, self._tries, exc_info=error)
        if tried < self._tries:
            await self._settle(message, self._try_again(message, tried))
        else:
            await self._settle(message, self._bury(message, f"{type(error).__name__}: {error}"))
        return not isinstance(error, BrokerError)

    async def _settle(self, message: Message, publish: Awaitable[None]) -> None:
        """Acknowledge *message* once *publish* succeeds; otherwise leave it in its queue."""
        try:
            await publish
        except BrokerUnavailable as error:
            await self._wait_for_broker(message, error)
        except BaseException:
            message.requeue()
            raise
        else:
            message.ack()

    async def _wait_for_broker(self, message: Message, error: BrokerUnavailable | StoreUnavailable) -> None:
        _log.warning("requeueing %r: %s", message, error)
        message.requeue()
        await asyncio.sleep(_PAUSE_S)

    async def _try_again(self, message: Message, tried: int) -> None:
        headers: dict[str, str | int | bool] = {
            TRIES_HEADER: tried,
            REDELIVERED_HEADER: True,
            ORIGIN_HEADER: message.origin,
        }
        if self._pauses_s:
            pause_s = self._pauses_s[min(tried, len(self._pauses_s)) - 1]
            headers[DUE_HEADER] = int((time.time() + pause_s) * 1000)
        copy = _copy(message, headers, message.derived_id(self._queue, f"try {tried}"))
        await self._put(self._queue, copy)

    async def _bury(self, message: Message, reason: str) -> None:
        headers = {"reason": reason[:1000], "queue": self._queue}
        await self._put(self._dead, _copy(message, headers, message.derived_id(self._dead, "dead")))


def _copy(message: Message, headers: Mapping[str, str | int | bool], publish_id: str | None) -> Parcel:
    """Copy the message as it was received, ignoring the script's changes."""
    consumed = message.consumed
    return Parcel(
        body=consumed.body,
        type=consumed.type or OUTBOX_TYPE,
        correlation_id=consumed.correlation_id,
        publish_id=publish_id,
        priority=consumed.priority,
        headers={**message.trace, **headers},
    )
