"""A separate queue for urgent outbox messages, which works on every RabbitMQ version and queue type.

Quorum queues have no priorities before RabbitMQ 4.0, two levels in 4.0 to 4.2, and strict priorities from 4.3.
Consumers therefore read both queues with separate shares of the prefetch, so neither starves the other. If the urgent
queue is missing, all messages use the outbox.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from mtaq.broker.rabbitmq.consume import OnMessage, RabbitMQConsumer, RabbitMQMessage, report_error
from mtaq.broker.rabbitmq.link import AmqpLink
from mtaq.broker.rabbitmq.topology import Topology
from mtaq.model.errors import BrokerUnavailable
from mtaq.model.queue_message import URGENT_PRIORITY, QueueDelivery, urgent_queue
from mtaq.runtime.tasks import cancel_and_wait

#: How often to check whether a missing urgent queue has been created.
RECHECK_INTERVAL_S = 60.0
#: The same for a queue that twice was not an outbox. RabbitMQ logs each such check as an error.
_PLAIN_RECHECK_INTERVAL_S = 86_400.0
_RETRY_DELAY_S = 1.0


class UrgentQueues:
    """Caches which queues have an urgent queue."""

    def __init__(self, topology: Topology) -> None:
        self._topology = topology
        self._cache: dict[str, tuple[bool | None, float]] = {}
        self._lookup_lock = asyncio.Lock()

    async def exists_for(self, queue: str) -> bool | None:
        """Return whether *queue* has an urgent queue, or ``None`` if it is not an outbox.

        Raises:
            BrokerUnavailable: The broker did not respond.
        """
        cached_result = self._get_cached(queue)
        if cached_result is None:
            async with self._lookup_lock:  # coalesce concurrent cache misses
                cached_result = self._get_cached(queue)
                if cached_result is None:
                    exists = await self._topology.has_urgent_queue(queue)
                    was_plain = queue in self._cache and self._cache[queue][0] is None
                    interval_s = _PLAIN_RECHECK_INTERVAL_S if exists is None and was_plain else RECHECK_INTERVAL_S
                    cached_result = exists, time.monotonic() + interval_s
                    self._cache[queue] = cached_result
        return cached_result[0]

    def mark_missing(self, queue: str) -> None:
        """Treat the urgent queue as missing until the next recheck."""
        self._cache[queue] = False, time.monotonic() + RECHECK_INTERVAL_S

    def _get_cached(self, queue: str) -> tuple[bool | None, float] | None:
        cached_result = self._cache.get(queue)
        return (
            cached_result
            if cached_result is not None and (cached_result[0] or time.monotonic() < cached_result[1])
            else None
        )


class UrgentFirstConsumer:
    """Consumes a queue, and also its urgent queue as soon as that exists."""

    def __init__(
        self,
        link: AmqpLink,
        urgent_queues: UrgentQueues,
        create_consumer: Callable[[str, int, OnMessage], RabbitMQConsumer],
        queue: str,
        *,
        prefetch: int,
        on_message: OnMessage,
    ) -> None:
        self._link = link
        self._urgent_queues = urgent_queues
        self._create_consumer = create_consumer
        self.queue = queue
        self._prefetch = prefetch
        self._on_message = on_message
        self._consumers: list[RabbitMQConsumer] = []
        self._task = asyncio.create_task(self._run())

    def describe_failure(self) -> str:
        """See ``Broker.describe_consumer_failure``. Only the normal queue counts."""
        failures = (consumer.describe_failure() for consumer in self._consumers if consumer.queue == self.queue)
        return next(failures, f"not consuming {self.queue} yet")

    async def stop(self) -> None:
        """Stop consuming; delivered messages can still be acknowledged."""
        await self._stop_dispatching()
        await asyncio.gather(*(consumer.stop() for consumer in self._consumers))

    async def close(self) -> None:
        """Stop immediately, requeuing unacknowledged messages."""
        await self._stop_dispatching()
        await asyncio.gather(*(consumer.close() for consumer in self._consumers))

    async def _stop_dispatching(self) -> None:
        for consumer in self._consumers:
            consumer.stop_dispatching()
        await cancel_and_wait(self._task)

    async def _run(self) -> None:
        urgent_prefetch = max(1, self._prefetch // 4)
        has_urgent_queue = await self._check_urgent_queue()
        if has_urgent_queue:
            self._consumers.append(
                self._create_consumer(urgent_queue(self.queue), urgent_prefetch, self._receive_urgent)
            )
        normal_prefetch = max(1, self._prefetch - urgent_prefetch) if has_urgent_queue else self._prefetch
        self._consumers.append(self._create_consumer(self.queue, normal_prefetch, self._on_message))
        while has_urgent_queue is False:
            await asyncio.sleep(RECHECK_INTERVAL_S)
            has_urgent_queue = await self._check_urgent_queue()
            if has_urgent_queue:
                self._consumers.append(
                    self._create_consumer(urgent_queue(self.queue), urgent_prefetch, self._receive_urgent)
                )

    async def _check_urgent_queue(self) -> bool | None:
        while True:
            try:
                await self._link.open()
                return await self._urgent_queues.exists_for(self.queue)
            except BrokerUnavailable:
                pass
            except Exception as error:  # the consumer must not die silently
                report_error(f"error while checking the urgent queue of {self.queue}", error)
            await asyncio.sleep(_RETRY_DELAY_S)

    def _receive_urgent(self, delivery: QueueDelivery) -> None:
        assert isinstance(delivery, RabbitMQMessage)
        delivery.priority = max(delivery.priority, URGENT_PRIORITY)
        self._on_message(delivery)
