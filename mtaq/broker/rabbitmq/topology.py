"""Plan, declare and verify RabbitMQ queues, exchanges and bindings.

``plan_topology`` is pure. ``Topology`` creates missing objects and verifies existing ones by redeclaring them;
conflicting arguments raise ``TopologyMismatch``.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from aiormq.channel import Channel
from aiormq.exceptions import (
    ChannelAccessRefused,
    ChannelLockedResource,
    ChannelNotFoundEntity,
    ChannelPreconditionFailed,
    ConnectionInternalError,
)
from pamqp.base import Frame
from pamqp.commands import Exchange, Queue

from mtaq.broker.options import BrokerOptions
from mtaq.broker.rabbitmq.ladder import rung_name, rungs, urgent_key
from mtaq.broker.rabbitmq.link import RPC_TIMEOUT_S, Link, translated
from mtaq.model.errors import AccessRefused, TopologyMismatch
from mtaq.model.parcel import Depth, QueueSpec, urgent_queue

_LOG = logging.getLogger(__name__)

#: Without a limit, RabbitMQ 4 drops a message after 20 requeues; with -1, 3.10 drops it after the first.
DELIVERY_LIMIT = 1_000_000

_DECLARE_TIMEOUT_S = 60.0
_CLOSE_TIMEOUT_S = 5.0

#: RabbitMQ reports zero messages and consumers for a quorum queue that takes 250 ms to respond.
_SILENT_S = 0.2
_DEPTH_TIMEOUT_S = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class QueuePlan:
    """A queue and its arguments.

    Attributes:
        optional: Whether mtaq can run without it, with reduced functionality.
    """

    name: str
    durable: bool = True
    arguments: Mapping[str, str | int] = field(default_factory=dict)
    optional: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangePlan:
    """A durable exchange."""

    name: str
    type: str


@dataclass(frozen=True, slots=True, kw_only=True)
class BindingPlan:
    """A binding from an exchange to a queue or another exchange."""

    exchange: str
    key: str
    to: str
    to_exchange: bool = False


@dataclass(frozen=True, slots=True)
class Plan:
    """The required topology, in declaration order."""

    queues: Sequence[QueuePlan]
    exchanges: Sequence[ExchangePlan]
    bindings: Sequence[BindingPlan]


def plan(specs: Sequence[QueueSpec], options: BrokerOptions, *, unit_s: float = 1.0) -> Plan:
    """Return the topology needed for *specs*; *unit_s* is the ladder's shortest delay."""
    queues = [_queue(spec, options) for spec in specs]
    exchanges = [ExchangePlan(name=options.exchange, type="direct")] if options.exchange else []
    bindings = [BindingPlan(exchange=options.exchange, key=s.name, to=s.name) for s in specs if options.exchange]
    for spec in specs:
        if spec.ladder:
            urgent = replace(_queue(spec, options), name=urgent_queue(spec.name), optional=True)
            queues.append(urgent)
            if options.exchange:
                bindings.append(BindingPlan(exchange=options.exchange, key=urgent.name, to=urgent.name))
            bindings.append(urgent_binding(spec.name))
            steps = rungs(spec.name, unit_s)
            queues += [_rung_queue(step.name, step.ttl_ms, step.below, spec.name) for step in steps]
            exchanges += [ExchangePlan(name=step.name, type="topic") for step in steps]
            for step in steps:
                bindings.append(BindingPlan(exchange=step.name, key=step.one, to=step.name))
                bindings.append(
                    BindingPlan(
                        exchange=step.name,
                        key=step.zero,
                        to=step.below or spec.name,
                        to_exchange=step.below is not None,
                    )
                )
    return Plan(queues, exchanges, bindings)


def urgent_binding(outbox: str) -> BindingPlan:
    """Return the binding from the delay ladder of *outbox* to its urgent queue."""
    return BindingPlan(exchange=rung_name(outbox, 0), key=urgent_key(), to=urgent_queue(outbox))


def _queue(spec: QueueSpec, options: BrokerOptions) -> QueuePlan:
    quorum = options.type == "quorum"
    arguments: dict[str, str | int] = {"x-queue-type": options.type}
    if quorum:
        arguments["x-delivery-limit"] = DELIVERY_LIMIT
    if spec.keeps_nothing:
        arguments["x-max-length"] = 0
    if spec.dead_letter_to is not None:
        arguments |= _dead_lettering("", spec.dead_letter_to, safely=quorum)
    if options.max_priority is not None and not quorum:  # quorum queues reject this argument
        arguments["x-max-priority"] = options.max_priority
    return QueuePlan(name=spec.name, durable=quorum or options.durable, arguments=arguments)


def _rung_queue(name: str, ttl_ms: int, below: str | None, target: str) -> QueuePlan:
    onwards = _dead_lettering(below or "", None if below else target, safely=True)
    own: dict[str, str | int] = {
        "x-queue-type": "quorum",
        "x-delivery-limit": DELIVERY_LIMIT,
        "x-message-ttl": ttl_ms,
    }
    return QueuePlan(name=name, arguments=own | onwards)


def _dead_lettering(exchange: str, key: str | None, *, safely: bool) -> dict[str, str | int]:
    arguments: dict[str, str | int] = {"x-dead-letter-exchange": exchange}
    if key is not None:
        arguments["x-dead-letter-routing-key"] = key
    if safely:  # at-least-once is accepted only together with reject-publish
        arguments |= {"x-dead-letter-strategy": "at-least-once", "x-overflow": "reject-publish"}
    return arguments


class Topology:
    """Declares and inspects the topology on a broker.

    Attributes:
        declare_count: The number of successful ``declare`` calls.
    """

    def __init__(self, link: Link, options: BrokerOptions, *, unit_s: float) -> None:
        self._link = link
        self._options = options
        self._unit_s = unit_s
        self._channel: Channel | None = None
        self._busy = asyncio.Lock()
        self._only_durable = False
        self.times_declared = 0

    async def declare(self, specs: Sequence[QueueSpec]) -> bool:
        """Create or verify the queues; see ``Broker.declare``."""
        with translated("cannot declare the queues"):
            async with self._busy, asyncio.timeout(_DECLARE_TIMEOUT_S):
                wanted = plan(specs, self._options, unit_s=self._unit_s)
                try:
                    created = await (self._make(wanted) if self._options.declare else self._look(wanted))
                    self.times_declared += 1
                    return created
                except (ValueError, TypeError) as error:  # AMQP restricts name length and characters
                    raise TopologyMismatch(f"invalid queue name: {error}") from error
                finally:
                    await self._close()

    async def has_exchange(self, name: str) -> bool:
        """Return whether an exchange exists, using a separate channel so that checks can run concurrently."""
        with translated(f"cannot check exchange {name}"):
            channel = await self._link.channel(confirms=False)
            try:
                async with asyncio.timeout(RPC_TIMEOUT_S):
                    await channel.rpc(Exchange.Declare(exchange=name, passive=True))
            except ChannelNotFoundEntity:
                return False
            except ChannelAccessRefused:  # RabbitMQ 4.2.6 and 4.3.0 require configure permission for this
                return True
            finally:
                await _end(channel)
        return True

    async def has_urgent(self, outbox: str) -> bool | None:
        """Return whether *outbox* has an urgent queue, or ``None`` if it has no delay ladder.

        The check is an idempotent bind, because delayed urgent mail would be unroutable if the queue existed but was
        not bound.
        """
        with translated(f"cannot check the urgent queue of {outbox}"):
            async with self._busy:
                try:
                    return await self._binds_urgent(urgent_binding(outbox))
                except (TopologyMismatch, ValueError, TypeError):  # no permission, or an invalid name
                    return None
                finally:
                    await self._close()

    async def _binds_urgent(self, binding: BindingPlan) -> bool | None:
        if not await self._exists(Exchange.Declare(exchange=binding.exchange, passive=True)):
            return None
        try:
            await self._ask("", _bind(binding))
        except ChannelNotFoundEntity:
            return False
        except TopologyMismatch:  # no permission to bind; assume that an administrator has
            return await self._exists(Queue.Declare(queue=binding.to, passive=True))
        return True

    async def depth(self, queue: str) -> Depth | None:
        """Return the depth of *queue*, excluding its delay queues, or ``None`` if it does not exist."""
        with translated(f"cannot inspect queue {queue}"):
            async with self._busy, asyncio.timeout(_DEPTH_TIMEOUT_S):
                while True:
                    began_s = time.monotonic()
                    try:
                        told = await self._ask(f"queue {queue!r}", Queue.Declare(queue=queue, passive=True))
                    except ChannelNotFoundEntity:
                        return None
                    assert isinstance(told, Queue.DeclareOk)
                    depth = Depth(told.message_count or 0, told.consumer_count or 0)
                    if depth.ready or depth.consumers or time.monotonic() - began_s < _SILENT_S:
                        return depth

    async def _make(self, wanted: Plan) -> bool:
        created = False
        for queue in wanted.queues:
            created |= not await self._exists(Queue.Declare(queue=queue.name, passive=True))
            await self._declare(queue)
        for exchange in wanted.exchanges:
            await self._ask(
                f"exchange {exchange.name!r}",
                Exchange.Declare(exchange=exchange.name, exchange_type=exchange.type, durable=True),
            )
        for binding in wanted.bindings:
            await self._ask(f"binding of {binding.to!r} to {binding.exchange!r}", _bind(binding))
        return created

    async def _declare(self, queue: QueuePlan) -> None:
        """Declare *queue*, making a transient queue durable if the broker requires it."""
        what = f"queue {queue.name!r}"
        if not queue.durable and not self._only_durable:
            try:
                await self._ask(what, _queue_declare(queue, durable=False))
                return
            except TopologyMismatch as error:
                if not _is_about_durable(error):
                    raise
            except ConnectionInternalError as error:
                if not _is_forbidden(error):
                    raise
                _LOG.warning("this RabbitMQ does not allow transient queues; ignoring rabbitmq-durable false")
                self._only_durable = True
                await self._link.wait_until_up()  # the error closed the connection
        await self._ask(what, _queue_declare(queue, durable=True))

    async def _look(self, wanted: Plan) -> bool:
        for queue in wanted.queues:
            if not await self._exists(Queue.Declare(queue=queue.name, passive=True)):
                missing = _missing("queue", queue.name, {"durable": queue.durable, **queue.arguments})
                if not queue.optional:
                    raise TopologyMismatch(missing)
                ways = [
                    f"exchange {one.exchange} with key {one.key}" for one in wanted.bindings if one.to == queue.name
                ]
                _LOG.warning(
                    "%s. Bind it to %s. Until then urgent mail is not prioritized", missing, " and ".join(ways)
                )
        for exchange in wanted.exchanges:
            if not await self._exists(Exchange.Declare(exchange=exchange.name, passive=True)):
                raise TopologyMismatch(_missing("exchange", exchange.name, {"durable": True, "type": exchange.type}))
        return False

    async def _exists(self, passive: Queue.Declare | Exchange.Declare) -> bool:
        kind, name = ("queue", passive.queue) if isinstance(passive, Queue.Declare) else ("exchange", passive.exchange)
        try:
            await self._ask(f"{kind} {name!r}", passive)
        except ChannelNotFoundEntity:
            return False
        return True

    async def _ask(self, what: str, method: Frame) -> object:
        if self._channel is None or self._channel.is_closed:  # an error closes its channel
            self._channel = await self._link.channel(confirms=False)
        try:
            async with asyncio.timeout(RPC_TIMEOUT_S):
                return await self._channel.rpc(method)
        except ChannelPreconditionFailed as error:
            raise TopologyMismatch(explain(what, str(error))) from error
        except (ChannelAccessRefused, ChannelLockedResource) as error:
            raise AccessRefused(f"{what}: rejected by the broker: {error}") from error

    async def _close(self) -> None:
        channel, self._channel = self._channel, None
        if channel is not None:
            await _end(channel)


async def _end(channel: Channel) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_CLOSE_TIMEOUT_S):
            await channel.close()


def _queue_declare(queue: QueuePlan, *, durable: bool) -> Frame:
    return Queue.Declare(queue=queue.name, durable=durable, arguments=dict(queue.arguments))


def _bind(binding: BindingPlan) -> Frame:
    if binding.to_exchange:
        return Exchange.Bind(destination=binding.to, source=binding.exchange, routing_key=binding.key)
    return Queue.Bind(queue=binding.to, exchange=binding.exchange, routing_key=binding.key)


_INEQUIVALENT = re.compile(
    r"inequivalent arg '(?P<argument>[^']+)' .*: received (?P<ours>.+) but current is (?P<theirs>.+)"
)


def _is_about_durable(error: TopologyMismatch) -> bool:
    found = _INEQUIVALENT.search(str(error.__cause__))
    return found is not None and found["argument"] == "durable"


def _is_forbidden(error: ConnectionInternalError) -> bool:
    """Return whether error 541 means a disabled deprecated feature rather than a node failure."""
    return "deprecated" in str(error)


def explain(what: str, reply_text: str) -> str:
    """Turn a PRECONDITION_FAILED reply into a message that names the conflicting argument and the fix."""
    found = _INEQUIVALENT.search(reply_text)
    if found is None:
        return f"{what}: rejected by the broker: {reply_text.removeprefix('PRECONDITION_FAILED - ')}"
    difference = f"its {found['argument']} is {found['theirs']}, expected {found['ours'].removeprefix('the value ')}"
    return (
        f"{what} exists with different arguments: {difference}. Arguments cannot be changed: use another vhost, "
        "use a new name and drain the old one, delete it once it is empty, or change the configuration to match"
    )


def _missing(kind: str, name: str, arguments: Mapping[str, str | int | bool]) -> str:
    listed = ", ".join(f"{key}={value}" for key, value in arguments.items())
    return f"{kind} {name!r} does not exist and rabbitmq-declare is false: create it with {listed}, or allow declaring"
