"""Plan, declare and verify RabbitMQ queues, exchanges and bindings.

``plan_topology`` is pure. ``Topology`` creates missing objects and verifies existing ones by redeclaring them;
conflicting arguments raise ``TopologyMismatch``.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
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
from mtaq.broker.rabbitmq.ladder import build_rungs, rung_name, urgent_binding_key
from mtaq.broker.rabbitmq.link import RPC_TIMEOUT_S, AmqpLink, translate_errors
from mtaq.model.errors import AccessRefused, TopologyMismatch
from mtaq.model.queue_message import QueueDepth, QueueSpec, get_parent_outbox, host_queue, urgent_queue

_LOG = logging.getLogger(__name__)

#: Without a limit, RabbitMQ 4 drops a message after 20 requeues; with -1, 3.10 drops it after the first.
DELIVERY_LIMIT = 1_000_000

_DECLARE_TIMEOUT_S = 60.0
_PURGE_TIMEOUT_S = 300.0
_CLOSE_TIMEOUT_S = 5.0

#: RabbitMQ reports zero messages and consumers for a quorum queue that takes 250 ms to respond.
_UNRELIABLE_DEPTH_AFTER_S = 0.2
_DEPTH_TIMEOUT_S = 60.0
#: The replies of RabbitMQ and LavinMQ.
_is_missing_queue = re.compile("no queue|doesn't exist").search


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
    routing_key: str
    destination: str
    to_exchange: bool = False


@dataclass(frozen=True, slots=True)
class TopologyPlan:
    """The required topology, in declaration order."""

    queues: Sequence[QueuePlan]
    exchanges: Sequence[ExchangePlan]
    bindings: Sequence[BindingPlan]


def plan_topology(specs: Sequence[QueueSpec], options: BrokerOptions, *, unit_s: float = 1.0) -> TopologyPlan:
    """Return the queues, exchanges and bindings to declare. *unit_s* is the delay ladder's shortest delay."""
    queues = [_plan_queue(spec, options) for spec in specs]
    exchanges = [ExchangePlan(name=options.exchange, type="direct")] if options.exchange else []
    bindings = [
        BindingPlan(exchange=options.exchange, routing_key=spec.name, destination=spec.name)
        for spec in specs
        if options.exchange
    ]
    for spec in specs:
        if spec.ladder:
            urgent_plan = replace(_plan_queue(spec, options), name=urgent_queue(spec.name), optional=True)
            queues.append(urgent_plan)
            if options.exchange:
                bindings.append(
                    BindingPlan(exchange=options.exchange, routing_key=urgent_plan.name, destination=urgent_plan.name)
                )
            bindings.append(urgent_binding(spec.name))
            ladder = build_rungs(spec.name, unit_s)
            queues += [_plan_rung_queue(rung.name, rung.ttl_ms, rung.next_exchange, spec.name) for rung in ladder]
            exchanges += [ExchangePlan(name=rung.name, type="topic") for rung in ladder]
            for rung in ladder:
                bindings.append(BindingPlan(exchange=rung.name, routing_key=rung.wait_key, destination=rung.name))
                bindings.append(
                    BindingPlan(
                        exchange=rung.name,
                        routing_key=rung.skip_key,
                        destination=rung.next_exchange or spec.name,
                        to_exchange=rung.next_exchange is not None,
                    )
                )
    return TopologyPlan(queues, exchanges, bindings)


def urgent_binding(outbox: str) -> BindingPlan:
    """Return the binding from the delay ladder of *outbox* to its urgent queue."""
    return BindingPlan(
        exchange=rung_name(outbox, 0), routing_key=urgent_binding_key(), destination=urgent_queue(outbox)
    )


def _plan_queue(spec: QueueSpec, options: BrokerOptions) -> QueuePlan:
    # A classic queue can lose the messages that it dead-letters.
    is_quorum = options.type == "quorum" or bool(spec.ttl_s)
    arguments: dict[str, str | int] = {"x-queue-type": "quorum" if is_quorum else "classic"}
    if spec.ttl_s:
        arguments["x-message-ttl"] = spec.ttl_s * 1000
    if is_quorum:
        arguments["x-delivery-limit"] = DELIVERY_LIMIT
    if spec.discards_messages:
        arguments["x-max-length"] = 0
    if spec.dead_letter_to is not None:
        arguments |= _build_dead_letter_arguments("", spec.dead_letter_to, at_least_once=is_quorum)
    if options.max_priority is not None and not is_quorum:  # quorum queues reject this argument
        arguments["x-max-priority"] = options.max_priority
    return QueuePlan(name=spec.name, durable=is_quorum or options.durable, arguments=arguments)


def _plan_rung_queue(name: str, ttl_ms: int, next_exchange: str | None, target: str) -> QueuePlan:
    dead_letter_arguments = _build_dead_letter_arguments(
        next_exchange or "", None if next_exchange else target, at_least_once=True
    )
    arguments: dict[str, str | int] = {
        "x-queue-type": "quorum",
        "x-delivery-limit": DELIVERY_LIMIT,
        "x-message-ttl": ttl_ms,
    }
    return QueuePlan(name=name, arguments=arguments | dead_letter_arguments)


def _build_dead_letter_arguments(exchange: str, key: str | None, *, at_least_once: bool) -> dict[str, str | int]:
    arguments: dict[str, str | int] = {"x-dead-letter-exchange": exchange}
    if key is not None:
        arguments["x-dead-letter-routing-key"] = key
    if at_least_once:  # at-least-once is accepted only together with reject-publish
        arguments |= {"x-dead-letter-strategy": "at-least-once", "x-overflow": "reject-publish"}
    return arguments


class Topology:
    """Declares and inspects the topology on a broker.

    Attributes:
        declare_count: The number of successful ``declare`` calls.
    """

    def __init__(self, link: AmqpLink, options: BrokerOptions, *, unit_s: float) -> None:
        self._link = link
        self._options = options
        self._unit_s = unit_s
        self._channel: Channel | None = None
        self._lock = asyncio.Lock()
        self._requires_durable_queues = False
        self.declare_count = 0

    async def declare(self, specs: Sequence[QueueSpec]) -> bool:
        """Create or verify the queues; see ``Broker.declare``."""
        product = self._link.server_product
        if product and "RabbitMQ" not in product and any(spec.ladder for spec in specs):
            _LOG.warning("the broker is %s, not RabbitMQ: it may lose confirmed mail in a power failure", product)
        with translate_errors("cannot declare the queues"):
            async with self._lock, asyncio.timeout(_DECLARE_TIMEOUT_S):
                plan = plan_topology(specs, self._options, unit_s=self._unit_s)
                try:
                    was_created = await (self._create_queue(plan) if self._options.declare else self._verify(plan))
                    self.declare_count += 1
                    return was_created
                except (ValueError, TypeError) as error:  # AMQP restricts name length and characters
                    raise TopologyMismatch(f"invalid queue name: {error}") from error
                finally:
                    await self._close()

    async def has_exchange(self, name: str) -> bool:
        """Return whether an exchange exists, using a separate channel so that checks can run concurrently."""
        with translate_errors(f"cannot check exchange {name}"):
            channel = await self._link.channel(confirms=False)
            try:
                async with asyncio.timeout(RPC_TIMEOUT_S):
                    await channel.rpc(Exchange.Declare(exchange=name, passive=True))
            except ChannelNotFoundEntity:
                return False
            except ChannelAccessRefused:  # RabbitMQ 4.2.6 and 4.3.0 require configure permission for this
                return True
            finally:
                await _close_channel(channel)
        return True

    async def has_ladder(self, queue: str) -> bool:
        """Return whether *queue* is an outbox, which has delay queues and usually an urgent queue."""
        return self._may_be_outbox(queue) and await self.has_exchange(rung_name(queue, 0))

    def _may_be_outbox(self, queue: str) -> bool:
        is_plain = queue in self._options.plain_queues or get_parent_outbox(queue) is not None
        return not is_plain and self._options.polled_outbox in (None, queue)

    async def has_urgent_queue(self, outbox: str) -> bool | None:
        """Return whether *outbox* has an urgent queue, or ``None`` if it has no delay ladder.

        The check is an idempotent bind, because delayed urgent mail would be unroutable if the queue existed but was
        not bound.
        """
        if not self._may_be_outbox(outbox):
            return None
        with translate_errors(f"cannot check the urgent queue of {outbox}"):
            async with self._lock:
                try:
                    return await self._try_bind_urgent(urgent_binding(outbox))
                except (TopologyMismatch, ValueError, TypeError):  # no permission, or an invalid name
                    return None
                finally:
                    await self._close()

    async def _try_bind_urgent(self, binding: BindingPlan) -> bool | None:
        if not await self._exists(Exchange.Declare(exchange=binding.exchange, passive=True)):
            return None
        try:
            await self._call_rpc("", _build_bind_method(binding))
        except ChannelNotFoundEntity:
            return False
        except TopologyMismatch:  # no permission to bind; assume that an administrator has
            return await self._exists(Queue.Declare(queue=binding.destination, passive=True))
        return True

    async def depth(self, queue: str, *, strict: bool = False) -> QueueDepth | None:
        """Return the depth of *queue*, excluding its delay queues, or ``None`` if it does not exist.

        RabbitMQ also reports a queue whose node is down as not found. With *strict*, that raises ``BrokerUnavailable``.
        """
        with translate_errors(f"cannot inspect queue {queue}"):
            async with self._lock, asyncio.timeout(_DEPTH_TIMEOUT_S):
                while True:
                    started_at = time.monotonic()
                    try:
                        reply = await self._call_rpc(f"queue {queue!r}", Queue.Declare(queue=queue, passive=True))
                    except ChannelNotFoundEntity as error:
                        if strict and not _is_missing_queue(str(error)):
                            raise
                        return None
                    except ValueError as error:  # RabbitMQ allows more characters than AMQP does
                        raise AccessRefused(f"queue {queue!r}: mtaq cannot read a queue with this name") from error
                    assert isinstance(reply, Queue.DeclareOk)
                    depth = QueueDepth(reply.message_count or 0, reply.consumer_count or 0)
                    if depth.ready or depth.consumers or time.monotonic() - started_at < _UNRELIABLE_DEPTH_AFTER_S:
                        return depth

    async def purge(self, queue: str) -> int:
        """Delete the ready messages of one queue, and return their number; 0 if it does not exist."""
        if await self.depth(queue, strict=True) is None:
            return 0
        with translate_errors(f"cannot purge queue {queue}"):
            async with self._lock:
                reply = await self._call_rpc(f"queue {queue!r}", Queue.Purge(queue=queue), _PURGE_TIMEOUT_S)
        assert isinstance(reply, Queue.PurgeOk)
        return reply.message_count or 0

    async def host_queue_depths(self, outbox: str, *, stop_at_unused: bool = False) -> dict[str, QueueDepth]:
        """Return the depths of the host queues of *outbox*, including their urgent queues.

        AMQP cannot list queues, but these are numbered without gaps, so no database is needed to find them. The last
        one is a spare, so *stop_at_unused* avoids asking for a missing queue. It misses the queues after that of
        a host that is down.
        """
        depths: dict[str, QueueDepth] = {}
        if not self._options.has_host_queues:
            return depths
        with contextlib.suppress(AccessRefused):  # this user cannot have declared or consumed them either
            for host_number in itertools.count(1):
                queue = host_queue(outbox, host_number)
                if (depth := await self.depth(queue)) is None:
                    break
                if (urgent_depth := await self.depth(urgent_queue(queue))) is not None:
                    depths[urgent_queue(queue)] = urgent_depth
                depths[queue] = depth
                if stop_at_unused and not depth.consumers and not depth.ready:
                    break
        return depths

    async def _create_queue(self, plan: TopologyPlan) -> bool:
        was_created = False
        for queue in plan.queues:
            was_created = was_created or not await self._exists(Queue.Declare(queue=queue.name, passive=True))
            await self._declare_queue(queue)
        for exchange in plan.exchanges:
            await self._call_rpc(
                f"exchange {exchange.name!r}",
                Exchange.Declare(exchange=exchange.name, exchange_type=exchange.type, durable=True),
            )
        for binding in plan.bindings:
            await self._call_rpc(
                f"binding of {binding.destination!r} to {binding.exchange!r}", _build_bind_method(binding)
            )
        return was_created

    async def _declare_queue(self, queue: QueuePlan) -> None:
        """Declare *queue*, making a transient queue durable if the broker requires it."""
        subject = f"queue {queue.name!r}"
        if not queue.durable and not self._requires_durable_queues:
            try:
                await self._call_rpc(subject, _build_declare_method(queue, durable=False))
                return
            except TopologyMismatch as error:
                if not _is_durability_mismatch(error):
                    raise
            except ConnectionInternalError as error:
                if not _is_deprecated_feature(error):
                    raise
                _LOG.warning("this RabbitMQ does not allow transient queues; ignoring rabbitmq-durable false")
                self._requires_durable_queues = True
                await self._link.wait_until_up()  # the error closed the connection
        await self._call_rpc(subject, _build_declare_method(queue, durable=True))

    async def _verify(self, plan: TopologyPlan) -> bool:
        for queue in plan.queues:
            if not await self._exists(Queue.Declare(queue=queue.name, passive=True)):
                missing_text = _describe_missing("queue", queue.name, {"durable": queue.durable, **queue.arguments})
                if not queue.optional:
                    raise TopologyMismatch(missing_text)
                routes = [
                    f"exchange {binding.exchange} with key {binding.routing_key}"
                    for binding in plan.bindings
                    if binding.destination == queue.name
                ]
                _LOG.warning(
                    "%s. Bind it to %s. Until then urgent mail is not prioritized", missing_text, " and ".join(routes)
                )
        for exchange in plan.exchanges:
            if not await self._exists(Exchange.Declare(exchange=exchange.name, passive=True)):
                raise TopologyMismatch(
                    _describe_missing("exchange", exchange.name, {"durable": True, "type": exchange.type})
                )
        return False

    async def _exists(self, passive_declare: Queue.Declare | Exchange.Declare) -> bool:
        entity_type, name = (
            ("queue", passive_declare.queue)
            if isinstance(passive_declare, Queue.Declare)
            else ("exchange", passive_declare.exchange)
        )
        try:
            await self._call_rpc(f"{entity_type} {name!r}", passive_declare)
        except ChannelNotFoundEntity:
            return False
        return True

    async def _call_rpc(self, subject: str, method: Frame, timeout_s: float = RPC_TIMEOUT_S) -> object:
        if self._channel is None or self._channel.is_closed:  # an error closes its channel
            self._channel = await self._link.channel(confirms=False)
        try:
            async with asyncio.timeout(timeout_s):
                return await self._channel.rpc(method)
        except ChannelPreconditionFailed as error:
            raise TopologyMismatch(describe_mismatch(subject, str(error))) from error
        except (ChannelAccessRefused, ChannelLockedResource) as error:
            raise AccessRefused(f"{subject}: rejected by the broker: {error}") from error

    async def _close(self) -> None:
        channel, self._channel = self._channel, None
        if channel is not None:
            await _close_channel(channel)


async def _close_channel(channel: Channel) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_CLOSE_TIMEOUT_S):
            await channel.close()


def _build_declare_method(queue: QueuePlan, *, durable: bool) -> Frame:
    return Queue.Declare(queue=queue.name, durable=durable, arguments=dict(queue.arguments))


def _build_bind_method(binding: BindingPlan) -> Frame:
    if binding.to_exchange:
        return Exchange.Bind(destination=binding.destination, source=binding.exchange, routing_key=binding.routing_key)
    return Queue.Bind(queue=binding.destination, exchange=binding.exchange, routing_key=binding.routing_key)


_INEQUIVALENT_ARGUMENT_PATTERN = re.compile(
    r"inequivalent arg '(?P<argument>[^']+)' .*: received (?P<ours>.+) but current is (?P<theirs>.+)"
)


def _is_durability_mismatch(error: TopologyMismatch) -> bool:
    match = _INEQUIVALENT_ARGUMENT_PATTERN.search(str(error.__cause__))
    return match is not None and match["argument"] == "durable"


def _is_deprecated_feature(error: ConnectionInternalError) -> bool:
    """Return whether error 541 means a disabled deprecated feature rather than a node failure."""
    return "deprecated" in str(error)


def describe_mismatch(subject: str, reply_text: str) -> str:
    """Turn a PRECONDITION_FAILED reply into a message that names the conflicting argument and the fix."""
    match = _INEQUIVALENT_ARGUMENT_PATTERN.search(reply_text)
    if match is None:
        return f"{subject}: rejected by the broker: {reply_text.removeprefix('PRECONDITION_FAILED - ')}"
    difference = f"its {match['argument']} is {match['theirs']}, expected {match['ours'].removeprefix('the value ')}"
    return (
        f"{subject} exists with different arguments: {difference}. Arguments cannot be changed: use another vhost, "
        "use a new name and drain the old one, delete it once it is empty, or change the configuration to match"
    )


def _describe_missing(entity_type: str, name: str, arguments: Mapping[str, str | int | bool]) -> str:
    settings = ", ".join(f"{key}={value}" for key, value in arguments.items())
    return (
        f"{entity_type} {name!r} does not exist and rabbitmq-declare is false: "
        f"create it with {settings}, or allow declaring"
    )
