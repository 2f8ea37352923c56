"""The ``Broker`` implementation for RabbitMQ.

Publishing and consuming use separate connections, because a blocked connection cannot even send acks. The consuming one
is opened on first use. Both reconnect automatically; publishes raise ``BrokerUnavailable`` meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace

from mtaq.broker.address import RabbitMQAddress
from mtaq.broker.consumer_status import status_exchange
from mtaq.broker.options import BrokerOptions
from mtaq.broker.port import NO_HEADERS, Consumer, ScanSelector
from mtaq.broker.rabbitmq.consume import OnMessage, RabbitMQConsumer
from mtaq.broker.rabbitmq.content import MAX_INFLATION_RATIO
from mtaq.broker.rabbitmq.delivery_limit import DeliveryLimitGuard
from mtaq.broker.rabbitmq.fanout import FanoutSubscription, broadcast
from mtaq.broker.rabbitmq.ladder import RUNGS, rung_name
from mtaq.broker.rabbitmq.link import AmqpLink
from mtaq.broker.rabbitmq.log_filter import install_log_filter
from mtaq.broker.rabbitmq.management import ManagementApi
from mtaq.broker.rabbitmq.publish import Publisher
from mtaq.broker.rabbitmq.registry import QueueRegistry
from mtaq.broker.rabbitmq.revise import QueueReviser
from mtaq.broker.rabbitmq.scan import QueueScanner, ScanRequest
from mtaq.broker.rabbitmq.topology import Topology
from mtaq.broker.rabbitmq.trim import QueueTrim
from mtaq.broker.rabbitmq.unacked import UnackedInspector
from mtaq.broker.rabbitmq.urgent import UrgentFirstConsumer, UrgentQueues
from mtaq.model.errors import BrokerError, UnconfirmedPublish
from mtaq.model.queue_message import (
    BrokerState,
    QueueDelivery,
    QueueDepth,
    QueueSpec,
    ScanCounts,
    ScannedMessage,
    urgent_queue,
)

#: Startup waits this long if a firewall drops connections to the management API.
_MEMBERS_TIMEOUT_S = 5.0
_STATUS_EXCHANGE_TIMEOUT_S = 2.0


class RabbitMQBroker:
    """One process's connections to RabbitMQ."""

    def __init__(self, options: BrokerOptions, *, ladder_unit_s: float = 1.0) -> None:
        """Create the adapter.

        *ladder_unit_s*, the shortest delay, is part of the topology and must match everywhere.
        """
        assert isinstance(options.addresses, RabbitMQAddress)
        install_log_filter()
        self._options = options
        self._address = options.addresses
        self._publish_link = AmqpLink(options.addresses, options, "publishing")
        self._consume_link = AmqpLink(options.addresses, options, "consuming")
        self._topology = Topology(self._publish_link, options, unit_s=ladder_unit_s)
        self._publisher = Publisher(self._publish_link, self._topology, options, unit_s=ladder_unit_s)
        self.publish = self._publisher.publish
        self._guard = DeliveryLimitGuard(self._publish_link, self._topology, options.addresses, options)
        self._scanner = QueueScanner(self._consume_link, self._topology, self._publisher.publish, self._guard)
        self.revise = QueueReviser(self._publish_link, self._consume_link, self._topology, self._guard, options).revise
        self._ladder_unit_s = ladder_unit_s
        self._urgent_queues = UrgentQueues(Topology(self._consume_link, options, unit_s=ladder_unit_s))
        self._api = ManagementApi.locate(options.addresses, options.management_url, verify=options.verify)
        status_link = AmqpLink(options.addresses, options, "status")
        self._unacked_inspector = UnackedInspector(status_link, self._topology, self._api, options)
        self._registry = QueueRegistry(self._publish_link, self._consume_link, status_link, options)
        self._queried_queues: set[str] = set()
        self._consumers: list[UrgentFirstConsumer] = []
        self._subscriptions: list[FanoutSubscription] = []

    @property
    def state(self) -> BrokerState:
        """``DOWN`` if a needed connection is lost, ``BLOCKED`` during a resource alarm, otherwise ``UP``."""
        if self._list_down_links():
            return BrokerState.DOWN
        return BrokerState.BLOCKED if self._publish_link.is_blocked else BrokerState.UP

    @property
    def last_confirm_at(self) -> float:
        """Event loop time of the last publisher confirm or nack."""
        return self._publisher.last_confirm_at

    @property
    def node(self) -> str:
        """The address of the node that failed, if any; otherwise the addresses of the nodes in use."""
        links = self._list_down_links() or [link for link in (self._publish_link, self._consume_link) if link.is_up]
        nodes = dict.fromkeys(node for link in links for node in link.nodes)
        return str(replace(self._address, nodes=tuple(nodes) or self._address.nodes))

    @property
    def failure_reason(self) -> str:
        """A description of the current failure, or an empty string."""
        if self._list_down_links():
            if len(self._address.nodes) == 1:
                return "lost the connection to the broker; retrying every second"
            return "lost the connection to this node; trying the other nodes of the cluster"
        if self._publish_link.is_blocked:
            return f"the broker is blocking publishers: {self._publish_link.blocked_reason}"
        return ""

    def _list_down_links(self) -> list[AmqpLink]:
        return [
            link
            for link in (self._publish_link, self._consume_link)
            if not link.is_up and (link.is_open or link is self._publish_link)
        ]

    async def start(self) -> None:
        """Connect to RabbitMQ. This may be called again after a failure."""
        await self._publish_link.open()

    async def declare(self, queues: Sequence[QueueSpec]) -> bool:
        """Create and verify the queues, with a one-minute timeout."""
        return await self._topology.declare(queues)

    def consume(
        self,
        queue: str,
        *,
        prefetch: int,
        on_message: Callable[[QueueDelivery], None],
        on_late: Callable[[QueueDelivery], None] | None = None,
    ) -> Consumer:
        """See ``Broker.consume``. A missing queue is retried until it exists.

        If there is an urgent queue, it gets a quarter of *prefetch*, and at least one message.
        """
        consumer = UrgentFirstConsumer(
            self._consume_link,
            self._urgent_queues,
            functools.partial(self._create_consumer, on_late=on_late),
            queue,
            prefetch=prefetch,
            on_message=on_message,
        )
        self._consumers.append(consumer)
        return consumer

    def _create_consumer(
        self, queue: str, prefetch: int, on_message: OnMessage, *, on_late: OnMessage | None
    ) -> RabbitMQConsumer:
        return RabbitMQConsumer(
            self._consume_link,
            queue,
            prefetch=prefetch,
            on_message=on_message,
            on_late=on_late,
            limit_bytes=MAX_INFLATION_RATIO * self._options.max_size_bytes,
            settle_within_s=self._options.settle_within_s,
        )

    async def scan(
        self,
        queue: str,
        select: ScanSelector,
        *,
        destination: str | None = None,
        delayed: bool = False,
        limit: int | None = None,
        max_held: float = math.inf,
        republish_headers: Mapping[str, bool] = NO_HEADERS,
    ) -> ScanCounts:
        """See ``Broker.scan``. The shortest delay queues are skipped, since they empty within seconds."""
        request = ScanRequest(
            queue=queue,
            select=select,
            destination=destination,
            limit=limit,
            max_held=max_held,
            republish_headers=republish_headers,
            limit_bytes=MAX_INFLATION_RATIO * self._options.max_size_bytes,
            unit_s=self._ladder_unit_s,
        )
        return await (self._scanner.scan_ladder(request) if delayed else self._scanner.scan_queue(request))

    async def trim(self, queue: str, keep: int, is_expendable: Callable[[ScannedMessage], bool]) -> ScanCounts:
        """See ``Broker.trim``."""
        limit_bytes = MAX_INFLATION_RATIO * self._options.max_size_bytes
        trim = QueueTrim(queue, self._consume_link, self._topology, self._guard, limit_bytes=limit_bytes)
        return await trim.run(keep, is_expendable)

    async def purge(self, queue: str) -> int:
        """See ``Broker.purge``. The queues are purged in the order in which mail moves through them."""
        if await self._topology.depth(queue) is None:
            raise UnconfirmedPublish(f"queue {queue} does not exist")
        names = [queue]
        if await self._topology.has_ladder(queue):
            rungs = [rung_name(queue, rung_number) for rung_number in reversed(range(RUNGS))]
            names = [*rungs, urgent_queue(queue), queue, *await self._topology.host_queue_depths(queue)]
        return sum([await self._topology.purge(name) for name in names])

    async def depths(self, queues: Sequence[str]) -> Mapping[str, QueueDepth | None]:
        """Return the depth of each queue, and of the urgent queue of each outbox.

        The ready messages of an outbox include those in its host queues.
        """
        depths: dict[str, QueueDepth | None] = {}
        for queue in queues:
            depth = depths[queue] = await self._topology.depth(queue)
            if depth is not None and await self._topology.has_ladder(queue):
                is_poll = self._options.polled_outbox is not None
                delayed = await self._count_delayed(queue)
                host_depths = await self._topology.host_queue_depths(queue, stop_at_unused=is_poll)
                ready = depth.ready + sum(host_depth.ready for host_depth in host_depths.values())
                depths[queue] = replace(depth, ready=ready, delayed=delayed)
                depths[urgent_queue(queue)] = await self._topology.depth(urgent_queue(queue))
        return depths

    async def register_queues(self, queues: Collection[str]) -> None:
        """See ``Broker.register_queues``."""
        await self._registry.register(queues)

    async def list_queues(self, *, allow_cached: bool = False) -> Sequence[str]:
        """See ``Broker.list_queues``."""
        return await self._registry.read(allow_cached=allow_cached)

    async def inspect(self, queue: str) -> QueueDepth | None:
        """See ``Broker.inspect``."""
        depth = await self._topology.depth(queue)
        return None if depth is None else await self._unacked_inspector.inspect(queue, depth)

    async def find_held_content(self, queue: str) -> set[str] | None:
        """See ``Broker.find_held_content``."""
        if self._options.declare and queue not in self._queried_queues:  # RabbitMQ logs a query for a missing exchange
            self._queried_queues.add(queue)
            with contextlib.suppress(BrokerError):
                await self.broadcast(status_exchange(queue), b"", timeout_s=_STATUS_EXCHANGE_TIMEOUT_S)
        depth = await self._topology.depth(queue)
        return None if depth is None else await self._unacked_inspector.find_held_content(queue, depth)

    async def _count_delayed(self, queue: str) -> dict[int, int]:
        delayed: dict[int, int] = {}
        for rung_number in range(RUNGS):
            rung_depth = await self._topology.depth(rung_name(queue, rung_number))
            if rung_depth is None:  # no delay queues
                break
            if rung_depth.ready:
                delayed[rung_number] = rung_depth.ready
        return delayed

    def describe_consumer_failure(self, queue: str) -> str:
        """See ``Broker.describe_consumer_failure``."""
        return next((consumer.describe_failure() for consumer in self._consumers if consumer.queue == queue), "")

    async def members(self, queues: Sequence[str]) -> Mapping[str, frozenset[str]]:
        """Return the nodes that replicate each quorum queue, if the management API is available."""
        if (api := self._api) is not None:
            with contextlib.suppress(OSError):  # includes TimeoutError
                async with asyncio.timeout(_MEMBERS_TIMEOUT_S):
                    members = {queue.get("name"): queue.get("members") for queue in await api.list_queues(queues)}
                return {queue: frozenset(nodes) for queue in queues if (nodes := members.get(queue))}
        return {}

    async def broadcast(self, exchange: str, body: bytes, *, timeout_s: float) -> None:
        """Publish *body* to a fanout exchange."""
        await broadcast(self._publish_link, self._options, exchange, body, timeout_s=timeout_s)

    def subscribe(self, exchange: str, on_broadcast: Callable[[bytes], None]) -> Consumer:
        """Subscribe to a fanout exchange."""
        subscription = FanoutSubscription(self._publish_link, self._options, exchange, on_broadcast)
        self._subscriptions.append(subscription)
        return subscription

    async def close(self) -> None:
        """Close all connections within a few seconds, even if the broker is unresponsive."""
        consumers, self._consumers = self._consumers, []
        subscriptions, self._subscriptions = self._subscriptions, []
        await asyncio.gather(self._unacked_inspector.close(), *(subscription.stop() for subscription in subscriptions))
        await asyncio.gather(*(consumer.close() for consumer in consumers))
        await self._publisher.close()
        await asyncio.gather(self._consume_link.close(), self._publish_link.close())
