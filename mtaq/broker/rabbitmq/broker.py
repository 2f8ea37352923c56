"""The ``Broker`` implementation for RabbitMQ.

Publishing and consuming use separate connections, because a blocked connection cannot even send acks. The consuming one
is opened on first use. Both reconnect automatically; publishes raise ``BrokerUnavailable`` meanwhile.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from mtaq.broker.address import RabbitMQAddress
from mtaq.broker.options import BrokerOptions
from mtaq.broker.port import NO_HEADERS, Choose, Consumer
from mtaq.broker.rabbitmq.consume import RabbitMQConsumer
from mtaq.broker.rabbitmq.content import INFLATION
from mtaq.broker.rabbitmq.delivery_limit import DeliveryLimitGuard
from mtaq.broker.rabbitmq.fanout import Listening, broadcast
from mtaq.broker.rabbitmq.ladder import RUNGS, rung_name
from mtaq.broker.rabbitmq.link import Link
from mtaq.broker.rabbitmq.members import queue_members
from mtaq.broker.rabbitmq.publish import Publisher
from mtaq.broker.rabbitmq.quiet import quieten
from mtaq.broker.rabbitmq.sweep import ScanOrder, Sweeper
from mtaq.broker.rabbitmq.topology import Topology
from mtaq.broker.rabbitmq.urgent import UrgentFirst, UrgentQueues
from mtaq.model.parcel import BrokerState, Consumed, Depth, QueueSpec, Scanned, urgent_queue


class RabbitMQBroker:
    """One process's connections to RabbitMQ."""

    def __init__(self, options: BrokerOptions, *, ladder_unit_s: float = 1.0) -> None:
        """Create the adapter.

        *ladder_unit_s*, the shortest delay, is part of the topology and must match everywhere.
        """
        assert isinstance(options.addresses, RabbitMQAddress)
        quieten()
        self._options = options
        self._address = options.addresses
        self._publishing = Link(options.addresses, options, "publishing")
        self._consuming = Link(options.addresses, options, "consuming")
        self._topology = Topology(self._publishing, options, unit_s=ladder_unit_s)
        self._publisher = Publisher(self._publishing, self._topology, options, unit_s=ladder_unit_s)
        self.publish = self._publisher.publish
        guard = DeliveryLimitGuard(self._publishing, self._topology, options.addresses, options)
        self._sweeper = Sweeper(self._consuming, self._topology, self._publisher.publish, guard)
        self._unit_s = ladder_unit_s
        self._urgent = UrgentQueues(Topology(self._consuming, options, unit_s=ladder_unit_s))
        self._consumptions: list[UrgentFirst] = []
        self._listenings: list[Listening] = []

    @property
    def state(self) -> BrokerState:
        """``DOWN`` if a needed connection is lost, ``BLOCKED`` during a resource alarm, otherwise ``UP``."""
        if self._links_away():
            return BrokerState.DOWN
        return BrokerState.BLOCKED if self._publishing.is_blocked else BrokerState.UP

    @property
    def answered_at(self) -> float:
        """Event loop time of the last publisher confirm or nack."""
        return self._publisher.answered_at

    @property
    def node(self) -> str:
        """The address of the failed node, or else of the nodes in use."""
        links = self._links_away() or [link for link in (self._publishing, self._consuming) if link.is_up]
        nodes = dict.fromkeys(node for link in links for node in link.nodes)
        return str(replace(self._address, nodes=tuple(nodes) or self._address.nodes))

    @property
    def trouble(self) -> str:
        """A description of the current failure, or an empty string."""
        if self._links_away():
            if len(self._address.nodes) == 1:
                return "lost the connection to the broker; retrying every second"
            return "lost the connection to this node; trying the other nodes of the cluster"
        if self._publishing.is_blocked:
            return f"the broker is blocking publishers: {self._publishing.blocked_for}"
        return ""

    def _links_away(self) -> list[Link]:
        return [
            link
            for link in (self._publishing, self._consuming)
            if not link.is_up and (link.is_open or link is self._publishing)
        ]

    async def start(self) -> None:
        """Connect. After a failure it may be called again."""
        await self._publishing.open()

    async def declare(self, queues: Sequence[QueueSpec]) -> bool:
        """Create and verify the queues, with a one-minute timeout."""
        return await self._topology.declare(queues)

    def consume(self, queue: str, *, prefetch: int, on_message: Callable[[Consumed], None]) -> Consumer:
        """See ``Broker.consume``. A missing queue is retried until it exists.

        If there is an urgent queue, it gets a quarter of *prefetch*, and at least one message.
        """
        consumption = UrgentFirst(
            self._consuming, self._urgent, self._consume_one, queue, prefetch=prefetch, on_message=on_message
        )
        self._consumptions.append(consumption)
        return consumption

    def _consume_one(self, queue: str, prefetch: int, on_message: Callable[[Consumed], None]) -> RabbitMQConsumer:
        return RabbitMQConsumer(
            self._consuming,
            queue,
            prefetch=prefetch,
            on_message=on_message,
            limit_bytes=INFLATION * self._options.max_size_bytes,
            settle_within_s=self._options.settle_within_s,
        )

    async def scan(
        self,
        queue: str,
        choose: Choose,
        *,
        to: str | None = None,
        delayed: bool = False,
        most: int | None = None,
        again: Mapping[str, bool] = NO_HEADERS,
    ) -> Scanned:
        """See ``Broker.scan``. The shortest delay queues are skipped, since they empty within seconds."""
        work = ScanOrder(
            queue=queue,
            choose=choose,
            to=to,
            most=most,
            again=again,
            limit_bytes=INFLATION * self._options.max_size_bytes,
            unit_s=self._unit_s,
        )
        return await (self._sweeper.scan_ladder(work) if delayed else self._sweeper.scan_queue(work))

    async def depths(self, queues: Sequence[str]) -> Mapping[str, Depth | None]:
        """Return the depth of each queue, and of the urgent queue of each outbox."""
        found: dict[str, Depth | None] = {}
        for queue in queues:
            found[queue] = await self._depth(queue)
            if found[queue] is not None and await self._topology.has_exchange(rung_name(queue, 0)):
                found[urgent_queue(queue)] = await self._topology.depth(urgent_queue(queue))
        return found

    async def _depth(self, queue: str) -> Depth | None:
        depth = await self._topology.depth(queue)
        if depth is None:
            return None
        delayed: dict[int, int] = {}
        for number in range(RUNGS):
            rung = await self._topology.depth(rung_name(queue, number))
            if rung is None:  # no delay queues
                break
            if rung.ready:
                delayed[number] = rung.ready
        return replace(depth, delayed=delayed)

    async def members(self, queues: Sequence[str]) -> Mapping[str, frozenset[str]]:
        """Return the nodes that replicate each queue. Requires RabbitMQ 4.0 or later."""
        if self._publishing.server_version < (4,):
            return {}
        assert isinstance(self._options.addresses, RabbitMQAddress)
        return await queue_members(self._publishing, self._options.addresses, queues)

    async def broadcast(self, exchange: str, body: bytes, *, timeout_s: float) -> None:
        """Publish *body* to a fanout exchange."""
        await broadcast(self._publishing, self._options, exchange, body, timeout_s=timeout_s)

    def subscribe(self, exchange: str, on_notice: Callable[[bytes], None]) -> Consumer:
        """Subscribe to a fanout exchange."""
        listening = Listening(self._publishing, self._options, exchange, on_notice)
        self._listenings.append(listening)
        return listening

    async def close(self) -> None:
        """Close all connections within a few seconds, even if the broker is unresponsive."""
        consumptions, self._consumptions = self._consumptions, []
        listenings, self._listenings = self._listenings, []
        await asyncio.gather(*(listening.stop() for listening in listenings))
        await asyncio.gather(*(consumption.close() for consumption in consumptions))
        await self._publisher.close()
        await asyncio.gather(self._consuming.close(), self._publishing.close())
