"""A separate queue for urgent outbox messages, which works on every RabbitMQ version and queue type.

Quorum queues have no priorities before 4.0, two levels until 4.3, and strict priorities since. Consumers therefore read
both queues with separate shares of the prefetch, so neither starves the other. If the urgent queue is missing, all
messages use the outbox.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Protocol

from mtaq.broker.rabbitmq.consume import RabbitMQConsumer, RabbitMQMessage, report
from mtaq.broker.rabbitmq.link import Link
from mtaq.broker.rabbitmq.topology import Topology
from mtaq.model.errors import BrokerUnavailable
from mtaq.model.parcel import URGENT, Consumed, urgent_queue

#: How often to check whether a missing urgent queue has been created.
AGAIN_S = 60.0
_RETRY_S = 1.0


class UrgentQueues:
    """Caches which queues have an urgent queue."""

    def __init__(self, topology: Topology) -> None:
        self._topology = topology
        self._found: dict[str, tuple[bool | None, float]] = {}
        self._asking = asyncio.Lock()

    async def has(self, queue: str) -> bool | None:
        """Return whether *queue* has an urgent queue, or ``None`` if it is not an outbox.

        Raises:
            BrokerUnavailable: The broker did not respond.
        """
        found = self._known(queue)
        if found is None:
            async with self._asking:  # coalesce concurrent cache misses
                found = self._known(queue)
                if found is None:
                    found = await self._topology.has_urgent(queue), time.monotonic() + AGAIN_S
                    self._found[queue] = found
        return found[0]

    def forget(self, queue: str) -> None:
        """Treat the urgent queue as missing until the next recheck."""
        self._found[queue] = False, time.monotonic() + AGAIN_S

    def _known(self, queue: str) -> tuple[bool | None, float] | None:
        found = self._found.get(queue)
        return found if found is not None and (found[0] or time.monotonic() < found[1]) else None


class Begin(Protocol):
    """Creates a consumer for a single queue."""

    def __call__(self, queue: str, prefetch: int, on_message: Callable[[Consumed], None]) -> RabbitMQConsumer:
        """Start consuming; see ``Broker.consume``."""


class UrgentFirst:
    """Consumes a queue and, once it exists, its urgent queue."""

    def __init__(
        self,
        link: Link,
        urgent: UrgentQueues,
        begin: Begin,
        queue: str,
        *,
        prefetch: int,
        on_message: Callable[[Consumed], None],
    ) -> None:
        self._link = link
        self._urgent = urgent
        self._begin = begin
        self._queue = queue
        self._prefetch = prefetch
        self._on_message = on_message
        self._running: list[RabbitMQConsumer] = []
        self._task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        """Stop consuming; delivered messages can still be acknowledged."""
        await self._end()
        await asyncio.gather(*(one.stop() for one in self._running))

    async def close(self) -> None:
        """Stop immediately, requeuing unacknowledged messages."""
        await self._end()
        await asyncio.gather(*(one.close() for one in self._running))

    async def _end(self) -> None:
        for one in self._running:
            one.refuse()
        self._task.cancel()
        await asyncio.wait([self._task])

    async def _run(self) -> None:
        part = max(1, self._prefetch // 4)
        found = await self._look()
        if found:
            self._running.append(self._begin(urgent_queue(self._queue), part, self._receive_urgent))
        rest = max(1, self._prefetch - part) if found else self._prefetch
        self._running.append(self._begin(self._queue, rest, self._on_message))
        while found is False:
            await asyncio.sleep(AGAIN_S)
            found = await self._look()
            if found:
                self._running.append(self._begin(urgent_queue(self._queue), part, self._receive_urgent))

    async def _look(self) -> bool | None:
        while True:
            try:
                await self._link.open()
                return await self._urgent.has(self._queue)
            except BrokerUnavailable:
                pass
            except Exception as error:  # the consumer must not die silently
                report(f"error while checking the urgent queue of {self._queue}", error)
            await asyncio.sleep(_RETRY_S)

    def _receive_urgent(self, consumed: Consumed) -> None:
        assert isinstance(consumed, RabbitMQMessage)
        consumed.priority = max(consumed.priority, URGENT)
        self._on_message(consumed)
