"""High-priority mail overtakes a backlog on every queue type, without starving other mail.

Positions are counted in messages, not seconds. With ``LONG=1`` the backlog is 100,000 messages.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import aiormq
import pytest

from mtaq.broker import Broker, BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.broker.rabbitmq import RabbitMQBroker
from mtaq.model.errors import TopologyMismatch
from mtaq.model.queue_message import QueueSpec, urgent_queue
from tests.support.queues import MAX_WAIT_S, Inbox, queue_message, unique_name, unique_queue
from tests.support.rabbitmq import RabbitNode

pytestmark = pytest.mark.rabbitmq

BACKLOG = 100_000 if os.environ.get("LONG") else 2_000
PREFETCH = 100

Connect = Callable[..., Awaitable[Broker]]


@pytest.fixture(params=["quorum", "classic", "embedded"])
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
async def connect(kind: str, tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Connect]:
    async with contextlib.AsyncExitStack() as stack:
        address = f"embedded://{tmp_path}/queues"
        if kind != "embedded":
            address = request.getfixturevalue("rabbitmq").address

        async def connect(**options: object) -> Broker:
            queue_type = {"type": kind} if kind != "embedded" else {}
            broker = open_broker(BrokerOptions(addresses=parse_addresses(address), **queue_type, **options))  # type: ignore[arg-type]  # passed on
            await broker.start()
            stack.push_async_callback(broker.close)
            return broker

        yield connect


async def publish_many(broker: Broker, queue: str, count: int, *, body: bytes = b"news", priority: int = 0) -> None:
    """Publish *count* messages in batches of 1,000."""
    for start in range(0, count, 1000):
        await asyncio.gather(
            *(
                broker.publish(queue, queue_message(body, priority=priority), timeout_s=10 * MAX_WAIT_S)
                for _ in range(min(1000, count - start))
            )
        )


async def consume_bodies(broker: Broker, queue: str, count: int) -> list[bytes]:
    """Consume *count* messages, and return their bodies in order of arrival."""
    inbox = Inbox(ack=True)
    consumer = broker.consume(queue, prefetch=PREFETCH, on_message=inbox)
    await inbox.wait(count, timeout_s=10 * MAX_WAIT_S)
    await consumer.stop()
    return inbox.bodies


async def test_high_priority_message_overtakes_backlog(connect: Connect) -> None:
    broker = await connect(max_priority=4)
    queue = await unique_queue(broker, ladder=True)
    await publish_many(broker, queue, BACKLOG)
    await broker.publish(queue, queue_message(b"urgent", priority=9), timeout_s=MAX_WAIT_S)
    bodies = await consume_bodies(broker, queue, BACKLOG // 2)
    assert bodies.index(b"urgent") <= 2 * PREFETCH


async def test_delayed_high_priority_message_still_overtakes_backlog(connect: Connect) -> None:
    broker = await connect()
    queue = await unique_queue(broker, ladder=True)
    await publish_many(broker, queue, BACKLOG)
    await broker.publish(queue, queue_message(b"urgent", priority=9), timeout_s=MAX_WAIT_S, delay_s=1)
    async with asyncio.timeout(10 * MAX_WAIT_S):
        while sum(depth.ready for depth in (await broker.depths([queue])).values() if depth) <= BACKLOG:
            await asyncio.sleep(0.1)
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=PREFETCH, on_message=inbox)
    messages = await inbox.wait(BACKLOG // 2, timeout_s=10 * MAX_WAIT_S)
    position = inbox.bodies.index(b"urgent")
    assert position <= 2 * PREFETCH
    assert messages[position].priority == 9


async def test_high_priority_backlog_does_not_starve_normal_mail(connect: Connect) -> None:
    broker = await connect()
    queue = await unique_queue(broker, ladder=True)
    await publish_many(broker, queue, 1500, body=b"urgent", priority=7)
    await publish_many(broker, queue, 20, body=b"plain")
    assert (await consume_bodies(broker, queue, 1000)).count(b"plain") == 20


@pytest.mark.parametrize("kind", ["quorum", "classic"])
async def test_unset_default_and_low_priorities_are_consumed_in_publish_order(
    connect: Connect, rabbitmq: RabbitNode
) -> None:
    """Other programs set no AMQP priority, and their mail must neither overtake mtaq's nor wait behind it."""
    broker = await connect()
    queue = await unique_queue(broker, ladder=True)
    await publish_many(broker, queue, 20, body=b"ours")
    await publish_many(broker, queue, 20, body=b"two", priority=2)
    async with aiormq.connect(rabbitmq.address) as connection:
        channel = await connection.channel()
        for _ in range(1000):
            await channel.basic_publish(b"theirs", routing_key=queue)
    await publish_many(broker, queue, 20, body=b"ours")
    bodies = await consume_bodies(broker, queue, 1060)
    assert b"theirs" not in bodies[:40]
    assert bodies[-20:] == [b"ours"] * 20


async def test_scanning_delay_queues_does_not_reorder_messages_by_priority(connect: Connect) -> None:
    broker = await connect()
    queue = await unique_queue(broker, ladder=True)
    for number in range(16):
        sent = queue_message(b"%d" % number, priority=(0, 3, 4)[number % 3])
        await broker.publish(queue, sent, timeout_s=MAX_WAIT_S, delay_s=16)
        await asyncio.sleep(0.2)
    await broker.scan(queue, lambda _: None, delayed=True)
    bodies = await consume_bodies(broker, queue, 16)
    positions = [bodies.index(b"%d" % number) for number in range(16)]
    assert all(abs(position - number) <= 5 for number, position in enumerate(positions)), bodies


async def test_queue_scan_includes_ready_and_delayed_high_priority_mail(connect: Connect) -> None:
    broker = await connect()
    queue = await unique_queue(broker, ladder=True)
    await broker.publish(queue, queue_message(b"now", priority=5), timeout_s=MAX_WAIT_S)
    await broker.publish(queue, queue_message(b"later", priority=6), timeout_s=MAX_WAIT_S, delay_s=3000)
    seen: list[tuple[bytes, int]] = []
    await broker.scan(queue, lambda waiting: seen.append((waiting.body, waiting.priority)))
    await broker.scan(queue, lambda waiting: seen.append((waiting.body, waiting.priority)), delayed=True)
    assert seen == [(b"now", 5), (b"later", 6)]


async def test_high_priority_mail_is_delivered_when_urgent_queue_is_missing(rabbitmq: RabbitNode) -> None:
    """The urgent queue holds high-priority mail. With ``rabbitmq-declare: false``, mtaq cannot create it."""
    async with contextlib.AsyncExitStack() as stack:

        async def connect(**options: object) -> RabbitMQBroker:
            broker = RabbitMQBroker(BrokerOptions(addresses=parse_addresses(rabbitmq.address), **options))  # type: ignore[arg-type]  # passed on
            await broker.start()
            stack.push_async_callback(broker.close)
            return broker

        declaring, queue = await connect(), unique_name()
        await declaring.declare([QueueSpec(name=queue, ladder=True)])
        channel = await (await stack.enter_async_context(aiormq.connect(rabbitmq.address))).channel()
        await channel.queue_delete(urgent_queue(queue))
        non_declaring = await connect(declare=False)
        assert await non_declaring.declare([QueueSpec(name=queue, ladder=True)]) is False
        await non_declaring.publish(queue, queue_message(b"now", priority=9), timeout_s=MAX_WAIT_S)
        await non_declaring.publish(queue, queue_message(b"later", priority=9), timeout_s=MAX_WAIT_S, delay_s=1)
        inbox = Inbox(ack=True)
        non_declaring.consume(queue, prefetch=PREFETCH, on_message=inbox)
        assert [message.priority for message in await inbox.wait(2)] == [9, 9]


async def test_queues_can_be_declared_with_maxpriority_for_every_queue_type(rabbitmq: RabbitNode) -> None:
    for kind in ("quorum", "classic"):
        options = BrokerOptions(addresses=parse_addresses(rabbitmq.address), type=kind, max_priority=4)  # type: ignore[arg-type]
        broker = RabbitMQBroker(options)
        await broker.start()
        try:
            assert await broker.declare([QueueSpec(name=unique_name(), ladder=True)])
        except TopologyMismatch as error:
            pytest.fail(str(error))
        finally:
            await broker.close()
