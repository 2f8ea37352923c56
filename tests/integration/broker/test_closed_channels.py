"""RabbitMQ closes a channel under load: that one ends, the connection and everybody else on it go on."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator

import aiormq
import orjson
import pytest

from mtaq.broker import BrokerOptions
from mtaq.broker.address import parse_addresses
from mtaq.broker.rabbitmq import RabbitMQBroker, holding, scan
from mtaq.broker.rabbitmq.consume import RabbitMQMessage
from mtaq.broker.rabbitmq.frames import ack_frame
from mtaq.client import Message, Queues
from mtaq.client import connect as connect_client
from mtaq.model.errors import BrokerError, BrokerUnavailable
from mtaq.model.queue_message import QueueDelivery, QueueSpec
from tests.support.queues import MAX_WAIT_S, Inbox, publish_all, queue_message, unique_name, unique_queue
from tests.support.rabbitmq import RabbitNode

pytestmark = pytest.mark.rabbitmq

#: An ack of a delivery that never was has the broker close the channel, as a message held for too long has.
_UNKNOWN_TAG = 10**12
_TIMES = 25
_LONG_S = 120.0


@pytest.fixture
async def broker(rabbitmq: RabbitNode) -> AsyncIterator[RabbitMQBroker]:
    opened = RabbitMQBroker(BrokerOptions(addresses=parse_addresses(rabbitmq.address), type="classic"))
    await opened.start()
    yield opened
    await opened.close()


def close_channel_of(message: QueueDelivery) -> None:
    """Bring the broker to close the channel by which *message* came."""
    assert isinstance(message, RabbitMQMessage)
    message._acks.settle(_UNKNOWN_TAG, requeue=False)


class Load:
    """Publishes numbered bodies, and settles what comes a moment later, so that acks are always under way."""

    def __init__(self, broker: RabbitMQBroker, queue: str) -> None:
        self.published: set[bytes] = set()
        self.consumed: set[bytes] = set()
        self.last: QueueDelivery | None = None
        self._broker = broker
        self._queue = queue
        self._numbers = itertools.count()

    def on_message(self, message: QueueDelivery) -> None:
        """Take one."""
        self.last = message
        self.consumed.add(message.body)
        asyncio.get_running_loop().call_later(0.001 * (len(self.consumed) % 7), message.ack)

    async def _publish(self) -> None:
        while True:
            body = b"%d" % next(self._numbers)
            await self._broker.publish(self._queue, queue_message(body), timeout_s=MAX_WAIT_S)
            self.published.add(body)

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Publish meanwhile."""
        tasks = [asyncio.create_task(self._publish()) for _ in range(100)]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            ends = await asyncio.gather(*tasks, return_exceptions=True)
        assert {type(end) for end in ends} == {asyncio.CancelledError}

    async def message(self) -> QueueDelivery:
        """Wait for a message whose channel is open."""
        async with asyncio.timeout(MAX_WAIT_S):
            while self.last is None or self.last.is_stale:
                await asyncio.sleep(0.005)
        return self.last

    async def all_came(self) -> None:
        """Wait until everything that was published is consumed, and the queue empty."""
        async with asyncio.timeout(_LONG_S):
            while self.published - self.consumed:
                await asyncio.sleep(0.05)


async def test_consuming(broker: RabbitMQBroker) -> None:
    """Closed again and again under load, a consumer goes on by itself; what its neighbour holds stays its own."""
    queue, other = await unique_queue(broker), await unique_queue(broker)
    neighbour, load = Inbox(), Load(broker, queue)
    broker.consume(other, prefetch=10, on_message=neighbour)
    await publish_all(broker, other, ["held"])
    (held,) = await neighbour.wait(1)
    broker.consume(queue, prefetch=1000, on_message=load.on_message)
    async with load.running():
        for _ in range(_TIMES):
            close_channel_of(await load.message())
            async with asyncio.timeout(MAX_WAIT_S):
                while load.last is not None and not load.last.is_stale:
                    await asyncio.sleep(0.005)
        await load.message()
    await load.all_came()
    assert not held.is_stale
    held.ack()
    await publish_all(broker, other, ["next"])
    assert [message.body for message in await neighbour.wait(2)] == [b"held", b"next"]


async def test_sweeping(broker: RabbitMQBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    """A sweep whose channel is closed ends, and no consumer beside it; another sweep finds what is left."""
    queue, other, moved_to = await unique_queue(broker), await unique_queue(broker), await unique_queue(broker)
    neighbour = Inbox()
    broker.consume(other, prefetch=10, on_message=neighbour)
    await publish_all(broker, other, ["held"])
    (held,) = await neighbour.wait(1)
    bodies = {b"%d" % number for number in range(2000)}
    await asyncio.gather(*(broker.publish(queue, queue_message(body), timeout_s=MAX_WAIT_S) for body in bodies))
    acks = itertools.count()

    def spoilt(channel: int, delivery_tag: int, *, multiple: bool) -> bytes:
        return ack_frame(channel, _UNKNOWN_TAG if next(acks) == 3 else delivery_tag, multiple=multiple)

    monkeypatch.setattr(scan, "MAX_PREFETCH", scan.MIN_PREFETCH)  # many acks
    monkeypatch.setattr(holding, "ack_frame", spoilt)
    for _ in range(_TIMES):
        acks = itertools.count()
        with pytest.raises(BrokerUnavailable):
            await broker.scan(queue, lambda waiting: queue_message(waiting.body), destination=moved_to)
        assert not held.is_stale
    acks = itertools.count(4)
    await broker.scan(queue, lambda waiting: queue_message(waiting.body), destination=moved_to)
    inbox = Inbox(ack=True)
    broker.consume(moved_to, prefetch=1000, on_message=inbox)
    async with asyncio.timeout(_LONG_S):
        while bodies - set(inbox.bodies):
            await asyncio.sleep(0.05)
    assert not held.is_stale


async def test_consumer_scripts(broker: RabbitMQBroker, rabbitmq: RabbitNode) -> None:
    """Of two loops on one connection only the one whose channel is closed gets its messages again, and goes on."""
    queue, other = await unique_queue(broker), await unique_queue(broker)
    for name in (queue, other):
        await publish_all(broker, name, [orjson.dumps({"number": number}) for number in range(50)])

    async def settle_late(queues: Queues, name: str, seen: list[Message]) -> None:
        async for message in queues.consume(name, prefetch=10):
            seen.append(message)
            async with message:
                await asyncio.sleep(0.01)
                if name == queue and message["number"] % 10 == 5 and not message.redelivered:
                    close_channel_of(message.consumed._delivery)
            if {each["number"] for each in seen} == set(range(50)):
                return

    closed: list[Message] = []
    open_all_along: list[Message] = []
    async with connect_client(rabbitmq.address) as queues, asyncio.timeout(_LONG_S):
        await asyncio.gather(settle_late(queues, queue, closed), settle_late(queues, other, open_all_along))
    assert any(message.redelivered for message in closed)
    assert [message["number"] for message in open_all_along] == list(range(50))
    assert not any(message.redelivered for message in open_all_along)


async def test_publishing(rabbitmq: RabbitNode) -> None:
    """Publishes that have the broker close their channels end nothing else on their connection."""
    exchange = unique_name("exchange")
    options = BrokerOptions(addresses=parse_addresses(rabbitmq.address), type="classic", exchange=exchange)
    async with contextlib.AsyncExitStack() as stack:
        broker = RabbitMQBroker(options)
        stack.push_async_callback(broker.close)
        await broker.start()
        operator = await stack.enter_async_context(aiormq.connect(rabbitmq.address))
        channel = await operator.channel()
        queue = await unique_queue(broker)
        notices: list[bytes] = []
        broker.subscribe(unique_name("notices"), notices.append)
        stored: set[bytes] = set()

        async def publish(body: bytes) -> None:
            while body not in stored:
                with contextlib.suppress(BrokerError):
                    await broker.publish(queue, queue_message(body), timeout_s=MAX_WAIT_S)
                    stored.add(body)

        for burst in range(_TIMES):
            publishes = [asyncio.create_task(publish(b"%d.%d" % (burst, number))) for number in range(100)]
            await channel.exchange_delete(exchange)
            await broker.declare([QueueSpec(name=queue)])
            await asyncio.gather(*publishes)
        assert notices == [b""]  # listening would begin anew with the connection
        inbox = Inbox(ack=True)
        broker.consume(queue, prefetch=1000, on_message=inbox)
        async with asyncio.timeout(_LONG_S):
            while stored - set(inbox.bodies):
                await asyncio.sleep(0.05)
