"""When RabbitMQ closes a channel under load, the connection and its other channels keep working."""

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

#: Acknowledging an unknown tag makes the broker close the channel, just as a consumer timeout does.
_UNKNOWN_TAG = 10**12
_ROUNDS = 25
_LONG_S = 120.0


@pytest.fixture
async def broker(rabbitmq: RabbitNode) -> AsyncIterator[RabbitMQBroker]:
    opened = RabbitMQBroker(BrokerOptions(addresses=parse_addresses(rabbitmq.address), type="classic"))
    await opened.start()
    yield opened
    await opened.close()


def close_channel_of(message: QueueDelivery) -> None:
    """Make the broker close the channel that delivered *message*."""
    assert isinstance(message, RabbitMQMessage)
    message._acks.settle(_UNKNOWN_TAG, requeue=False)


class Load:
    """Publishes numbered messages and acknowledges them after a moment, so that acks are always in flight."""

    def __init__(self, broker: RabbitMQBroker, queue: str) -> None:
        self.published: set[bytes] = set()
        self.consumed: set[bytes] = set()
        self.last: QueueDelivery | None = None
        self._broker = broker
        self._queue = queue
        self._numbers = itertools.count()

    def on_message(self, message: QueueDelivery) -> None:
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
        """Publish continuously inside the block."""
        tasks = [asyncio.create_task(self._publish()) for _ in range(100)]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            outcomes = await asyncio.gather(*tasks, return_exceptions=True)
        assert {type(outcome) for outcome in outcomes} == {asyncio.CancelledError}

    async def message(self) -> QueueDelivery:
        """Wait for a message whose channel is open."""
        async with asyncio.timeout(MAX_WAIT_S):
            while self.last is None or self.last.is_stale:
                await asyncio.sleep(0.005)
        return self.last

    async def wait_until_consumed(self) -> None:
        """Wait until every published message has been consumed."""
        async with asyncio.timeout(_LONG_S):
            while self.published - self.consumed:
                await asyncio.sleep(0.05)


async def test_consumer_recovers_from_repeated_channel_closure_without_affecting_others(broker: RabbitMQBroker) -> None:
    queue, other = await unique_queue(broker), await unique_queue(broker)
    neighbour, load = Inbox(), Load(broker, queue)
    broker.consume(other, prefetch=10, on_message=neighbour)
    await publish_all(broker, other, ["held"])
    (held,) = await neighbour.wait(1)
    broker.consume(queue, prefetch=1000, on_message=load.on_message)
    async with load.running():
        for _ in range(_ROUNDS):
            close_channel_of(await load.message())
            async with asyncio.timeout(MAX_WAIT_S):
                while load.last is not None and not load.last.is_stale:
                    await asyncio.sleep(0.005)
        await load.message()
    await load.wait_until_consumed()
    assert not held.is_stale
    held.ack()
    await publish_all(broker, other, ["next"])
    assert [message.body for message in await neighbour.wait(2)] == [b"held", b"next"]


async def test_queue_scan_fails_on_channel_closure_and_next_scan_moves_the_rest(
    broker: RabbitMQBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, other, moved_to = await unique_queue(broker), await unique_queue(broker), await unique_queue(broker)
    neighbour = Inbox()
    broker.consume(other, prefetch=10, on_message=neighbour)
    await publish_all(broker, other, ["held"])
    (held,) = await neighbour.wait(1)
    bodies = {b"%d" % number for number in range(2000)}
    await asyncio.gather(*(broker.publish(queue, queue_message(body), timeout_s=MAX_WAIT_S) for body in bodies))
    acks = itertools.count()

    def corrupt_ack_frame(channel: int, delivery_tag: int, *, multiple: bool) -> bytes:
        return ack_frame(channel, _UNKNOWN_TAG if next(acks) == 3 else delivery_tag, multiple=multiple)

    monkeypatch.setattr(scan, "MAX_PREFETCH", scan.MIN_PREFETCH)  # many acks
    monkeypatch.setattr(holding, "ack_frame", corrupt_ack_frame)
    for _ in range(_ROUNDS):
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


async def test_amqp_channel_closure_redelivers_messages_only_to_the_consumer_on_that_channel(
    broker: RabbitMQBroker, rabbitmq: RabbitNode
) -> None:
    queue, other = await unique_queue(broker), await unique_queue(broker)
    for name in (queue, other):
        await publish_all(broker, name, [orjson.dumps({"number": number}) for number in range(50)])

    async def ack_late(queues: Queues, name: str, seen: list[Message]) -> None:
        async for message in queues.consume(name, prefetch=10):
            seen.append(message)
            async with message:
                await asyncio.sleep(0.01)
                if name == queue and message["number"] % 10 == 5 and not message.redelivered:
                    close_channel_of(message.consumed._delivery)
            if {each["number"] for each in seen} == set(range(50)):
                return

    closed: list[Message] = []
    unaffected: list[Message] = []
    async with connect_client(rabbitmq.address) as queues, asyncio.timeout(_LONG_S):
        await asyncio.gather(ack_late(queues, queue, closed), ack_late(queues, other, unaffected))
    assert any(message.redelivered for message in closed)
    assert [message["number"] for message in unaffected] == list(range(50))
    assert not any(message.redelivered for message in unaffected)


async def test_closed_publish_channel_loses_no_messages_and_keeps_connection_open(rabbitmq: RabbitNode) -> None:
    exchange = unique_name("exchange")
    options = BrokerOptions(addresses=parse_addresses(rabbitmq.address), type="classic", exchange=exchange)
    async with contextlib.AsyncExitStack() as stack:
        broker = RabbitMQBroker(options)
        stack.push_async_callback(broker.close)
        await broker.start()
        operator = await stack.enter_async_context(aiormq.connect(rabbitmq.address))
        channel = await operator.channel()
        queue = await unique_queue(broker)
        broadcasts: list[bytes] = []
        broker.subscribe(unique_name("notices"), broadcasts.append)
        stored: set[bytes] = set()

        async def publish(body: bytes) -> None:
            while body not in stored:
                with contextlib.suppress(BrokerError):
                    await broker.publish(queue, queue_message(body), timeout_s=MAX_WAIT_S)
                    stored.add(body)

        for burst in range(_ROUNDS):
            publishes = [asyncio.create_task(publish(b"%d.%d" % (burst, number))) for number in range(100)]
            await channel.exchange_delete(exchange)
            await broker.declare([QueueSpec(name=queue)])
            await asyncio.gather(*publishes)
        assert broadcasts == [b""]  # a reconnect would have restarted the subscription
        inbox = Inbox(ack=True)
        broker.consume(queue, prefetch=1000, on_message=inbox)
        async with asyncio.timeout(_LONG_S):
            while stored - set(inbox.bodies):
                await asyncio.sleep(0.05)
