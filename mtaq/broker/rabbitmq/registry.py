"""The registry of the queues that scripts use. AMQP cannot list queues, and a script may share nothing else with mtaq.

The registry is a queue whose messages are JSON arrays of queue names. Scripts append to it. A reader replaces the
messages with their union, without the queues that have been deleted, and acknowledges them only after the confirm.

A reader hides the messages that it holds from other readers, so readers take turns. Their lock is an exclusive queue,
which the broker deletes if its owner dies.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator, Collection, Sequence
from dataclasses import replace

import orjson
from aiormq.abc import DeliveredMessage
from aiormq.channel import Channel
from aiormq.exceptions import ChannelLockedResource

from mtaq.broker.options import BrokerOptions
from mtaq.broker.rabbitmq.delivery_limit import DEFAULT_RENEWAL_COUNT
from mtaq.broker.rabbitmq.link import RPC_TIMEOUT_S, AmqpLink, translate_errors
from mtaq.broker.rabbitmq.publish import Publisher
from mtaq.broker.rabbitmq.topology import DELIVERY_LIMIT, Topology
from mtaq.model.errors import AccessRefused, BrokerError, BrokerUnavailable, UnconfirmedPublish
from mtaq.model.queue_message import QueueMessage
from mtaq.storage import catalogue

REGISTRY_QUEUE = catalogue.REGISTRY_QUEUE.name
LOCK_QUEUE = catalogue.REGISTRY_LOCK_QUEUE.name
LOCK_TIMEOUT_S = 5.0
#: How many registrations a reader fetches at once. A quorum queue limits each consumer to 2,000.
BATCH_SIZE = 1000

#: The length limit applies if nothing reads the registry. It ignores unacknowledged messages, so readers have room.
_ARGUMENTS: dict[str, str | int] = {
    "x-queue-type": "quorum",
    "x-delivery-limit": DELIVERY_LIMIT,
    "x-max-length": 100_000,
    "x-overflow": "reject-publish",
}
_TIMEOUT_S, _READ_TIMEOUT_S = 5.0, 120.0
_POLL_INTERVAL_S = 0.02
_MAX_MISSING_INTERVAL_S = 86_400.0
#: How long a listing is reused; longer if the delivery count could not be reset, since a policy may limit it.
_CACHE_S, _CACHE_AFTER_FAILED_WRITE_S = 15.0, 900.0


class QueueRegistry:
    """Implements ``Broker.register_queues`` and ``Broker.list_queues``.

    A resource alarm blocks every connection that publishes, so readers write through a *spare_link*.
    """

    def __init__(
        self, publish_link: AmqpLink, consume_link: AmqpLink, spare_link: AmqpLink, options: BrokerOptions
    ) -> None:
        options = replace(options, exchange="", encoding=None, persistent=True)
        self._publish_link = publish_link
        self._consume_link = consume_link
        self._spare_link = spare_link
        self._topology = Topology(publish_link, options, unit_s=1.0)
        self._publisher = Publisher(publish_link, self._topology, options, unit_s=1.0)
        self._spare_publisher = Publisher(spare_link, self._topology, options, unit_s=1.0)
        self._read_lock = asyncio.Lock()  # the lock queue excludes only other connections
        self._cached_names: list[str] = []
        self._cached_until = self._missing_until = -math.inf
        self._missing_interval_s = 4.0

    async def register(self, names: Collection[str]) -> None:
        """See ``Broker.register_queues``."""
        if names:
            with contextlib.suppress(UnconfirmedPublish):  # first, because the user may not be allowed to declare
                await _append(self._publisher, names)
                return
        if await self._topology.depth(REGISTRY_QUEUE) is None:
            async with _open_channel(self._publish_link) as channel, asyncio.timeout(RPC_TIMEOUT_S):
                await channel.queue_declare(REGISTRY_QUEUE, durable=True, arguments=dict(_ARGUMENTS))
        if names:
            await _append(self._publisher, names)

    async def read(self, *, allow_cached: bool) -> list[str]:
        """See ``Broker.list_queues``."""
        async with self._read_lock:
            if allow_cached and time.monotonic() < self._missing_until:
                return []
            try:
                depth = await self._topology.depth(REGISTRY_QUEUE, strict=True)
            except AccessRefused:  # newer versions don't tell a restricted user whether a queue exists
                depth = None
            if depth is None:  # RabbitMQ has logged an error, so ask less and less often
                self._missing_until = time.monotonic() + self._missing_interval_s
                self._missing_interval_s = min(self._missing_interval_s * 4, _MAX_MISSING_INTERVAL_S)
                return []
            self._missing_until = -math.inf
            if not allow_cached or time.monotonic() >= self._cached_until:
                self._cached_until = time.monotonic() + _CACHE_S
                await self._consume_link.open()
                async with self._lock():
                    self._cached_names = sorted(await self._read_and_compact())
            return self._cached_names

    @contextlib.asynccontextmanager
    async def _lock(self) -> AsyncIterator[None]:
        deadline = time.monotonic() + LOCK_TIMEOUT_S
        try:
            while not await self._try_lock():
                if time.monotonic() >= deadline:
                    raise BrokerUnavailable(f"queue {REGISTRY_QUEUE} is being read by another command")
                await asyncio.sleep(5 * _POLL_INTERVAL_S)
            yield
        finally:
            with contextlib.suppress(BrokerError):  # another connection owns it, or it went with ours
                async with _open_channel(self._consume_link) as channel, asyncio.timeout(_TIMEOUT_S):
                    await channel.queue_delete(LOCK_QUEUE)

    async def _try_lock(self) -> bool:
        async with _open_channel(self._consume_link) as channel, asyncio.timeout(RPC_TIMEOUT_S):
            try:
                await channel.queue_declare(LOCK_QUEUE, exclusive=True, arguments={"x-queue-type": "classic"})
            except ChannelLockedResource:
                return False
        return True

    async def _read_and_compact(self) -> set[str]:
        depth = await self._topology.depth(REGISTRY_QUEUE, strict=True)
        if depth is None:
            return set()
        if depth.consumers:
            raise BrokerUnavailable(f"queue {REGISTRY_QUEUE} is being read by another program")
        registered_names: set[str] = set()
        kept_count, last_tag, needs_renewal = 0, 0, False
        try:
            async with _open_channel(self._consume_link) as channel, asyncio.timeout(_READ_TIMEOUT_S):
                while depth is not None and depth.ready:  # not a fixed count: a new message may overtake the others
                    for message in await _fetch(channel, min(depth.ready, BATCH_SIZE)):
                        registered_names.update(_decode(message.body))
                        needs_renewal = needs_renewal or _needs_renewal(message)
                        kept_count, last_tag = kept_count + 1, max(last_tag, message.delivery_tag or 0)
                    depth = await self._topology.depth(REGISTRY_QUEUE, strict=True)
                names = {name for name in registered_names if await self._may_exist(name)}
                if (kept_count > 1 or needs_renewal or names != registered_names) and await self._try_rewrite(names):
                    kept_count = 1 if names else 0
                    await channel.basic_ack(last_tag, multiple=True)
        finally:
            await self._wait_until_requeued(kept_count)
        return names

    async def _may_exist(self, name: str) -> bool:
        try:
            return await self._topology.depth(name, strict=True) is not None
        except BrokerError:
            return True

    async def _try_rewrite(self, names: Collection[str]) -> bool:
        try:
            if names:
                await self._spare_link.open()
                await _append(self._spare_publisher, names)
        except BrokerError:
            self._cached_until = time.monotonic() + _CACHE_AFTER_FAILED_WRITE_S
            return False
        return True

    async def _wait_until_requeued(self, count: int) -> None:
        """Wait until the next reader would see the messages that this one held."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_TIMEOUT_S):
                while (depth := await self._topology.depth(REGISTRY_QUEUE)) and (  # noqa: ASYNC110  # AMQP has no signal
                    depth.consumers or depth.ready < count
                ):
                    await asyncio.sleep(_POLL_INTERVAL_S)


@contextlib.asynccontextmanager
async def _open_channel(link: AmqpLink) -> AsyncIterator[Channel]:
    channel = await link.channel(confirms=False)
    try:
        with translate_errors(f"cannot use queue {REGISTRY_QUEUE}"):
            yield channel
    finally:
        with contextlib.suppress(BrokerError), translate_errors("closing a channel"):
            async with asyncio.timeout(_TIMEOUT_S):
                await channel.close()


async def _append(publisher: Publisher, names: Collection[str]) -> None:
    message = QueueMessage(body=orjson.dumps(sorted(names)), type=REGISTRY_QUEUE)
    await publisher.publish(REGISTRY_QUEUE, message, timeout_s=_TIMEOUT_S)


async def _fetch(channel: Channel, count: int) -> Sequence[DeliveredMessage]:
    """Take exactly *count* messages, without acknowledging them."""
    messages: asyncio.Queue[DeliveredMessage] = asyncio.Queue()
    async with asyncio.timeout(RPC_TIMEOUT_S):
        await channel.basic_qos(prefetch_count=count)
        reply = await channel.basic_consume(REGISTRY_QUEUE, messages.put)
        batch = [await messages.get() for _ in range(count)]
        assert reply.consumer_tag is not None
        await channel.basic_cancel(reply.consumer_tag)
    return batch


def _needs_renewal(message: DeliveredMessage) -> bool:
    """Return whether a registration is approaching the delivery limit that a policy may have set."""
    count = (message.header.properties.headers or {}).get("x-delivery-count")
    return isinstance(count, int) and count >= DEFAULT_RENEWAL_COUNT


def _decode(body: bytes) -> list[str]:
    """Return the queue names in a registration, ignoring anything else."""
    try:
        names = orjson.loads(body)
    except orjson.JSONDecodeError:
        return []
    if not isinstance(names, list):
        return []
    return [
        name
        for name in names
        if isinstance(name, str) and 0 < len(name.encode()) < 256 and name not in (REGISTRY_QUEUE, LOCK_QUEUE)
    ]
