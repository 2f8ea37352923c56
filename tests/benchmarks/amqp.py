"""Compare the client CPU time of mtaq's AMQP fast path and plain aiormq: ``python -m tests.benchmarks.amqp``.

Each message is published with a confirm to a quorum queue, consumed and acknowledged. The two clients take turns in one
process. RabbitMQ's own CPU time is not counted. ``RABBITMQ_TEST_DIR`` selects a running node instead of a new one.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import aiormq
from aiormq.abc import DeliveredMessage

from mtaq.broker import BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.model.queue_message import INBOX_TYPE, QueueDelivery, QueueMessage, QueueSpec
from mtaq.runtime.loop import run_in_loop
from tests.support.rabbitmq import RabbitNode, running_node

QUEUE = "benchmark"
BODY = b"x" * 10_000
ROUNDS = 7
PUBLISHERS = 50
MESSAGES_PER_PUBLISHER = 40
PREFETCH = 1000
TIMEOUT_S = 120

Publish = Callable[[], Awaitable[None]]


@contextlib.asynccontextmanager
async def mtaq_client(address: str, on_ack: Callable[[], None]) -> AsyncIterator[Publish]:
    """Consume with mtaq's adapter, and yield its publish function."""

    def acknowledge(delivery: QueueDelivery) -> None:
        assert delivery.body == BODY
        delivery.ack()
        on_ack()

    async def publish() -> None:
        await broker.publish(QUEUE, QueueMessage(body=BODY, type=INBOX_TYPE, correlation_id="1"), timeout_s=TIMEOUT_S)

    broker = open_broker(BrokerOptions(addresses=parse_addresses(address)))
    await broker.start()
    await broker.declare([QueueSpec(name=QUEUE)])
    consumer = broker.consume(QUEUE, prefetch=PREFETCH, on_message=acknowledge)
    yield publish
    await consumer.stop()
    await broker.close()


@contextlib.asynccontextmanager
async def aiormq_client(address: str, on_ack: Callable[[], None]) -> AsyncIterator[Publish]:
    """Do the same with aiormq's public API, also on separate connections for publishing and consuming."""

    async def acknowledge(message: DeliveredMessage) -> None:
        assert message.body == BODY
        await consuming.basic_ack(message.delivery.delivery_tag)
        on_ack()

    async def publish() -> None:
        properties = aiormq.spec.Basic.Properties(
            content_type="application/json", delivery_mode=2, message_type=INBOX_TYPE, correlation_id="1"
        )
        confirm = await publishing.basic_publish(BODY, routing_key=QUEUE, properties=properties, mandatory=True)
        assert isinstance(confirm, aiormq.spec.Basic.Ack)

    connections = [await aiormq.connect(address), await aiormq.connect(address)]
    publishing, consuming = [await connection.channel() for connection in connections]
    await consuming.basic_qos(prefetch_count=PREFETCH)
    await consuming.basic_consume(QUEUE, acknowledge)
    yield publish
    await consuming.close()
    for connection in connections:
        await connection.close()


async def measure_us(client: Callable[..., contextlib.AbstractAsyncContextManager[Publish]], address: str) -> float:
    """Return the CPU time per message for one round, without the time to connect."""
    count = unacked = PUBLISHERS * MESSAGES_PER_PUBLISHER
    finished = asyncio.Event()

    def on_ack() -> None:
        nonlocal unacked
        unacked -= 1
        if not unacked:
            finished.set()

    async def publish_share() -> None:
        for _ in range(MESSAGES_PER_PUBLISHER):
            await publish()

    async with asyncio.timeout(TIMEOUT_S), client(address, on_ack) as publish:
        started_at = time.process_time()
        await asyncio.gather(*(publish_share() for _ in range(PUBLISHERS)))
        await finished.wait()
        cpu_s = time.process_time() - started_at
    assert unacked == 0, "a message was redelivered"
    return cpu_s / count * 1e6


async def compare(address: str) -> None:
    clients = {"mtaq": mtaq_client, "aiormq": aiormq_client}
    costs_us: dict[str, list[float]] = {name: [] for name in clients}
    for _ in range(ROUNDS):
        for name, client in clients.items():
            costs_us[name].append(await measure_us(client, address))
    for name, costs in costs_us.items():
        print(f"{name}: median {statistics.median(costs):.0f} µs per message ({min(costs):.0f} to {max(costs):.0f})")


def main() -> None:
    directory = os.environ.get("RABBITMQ_TEST_DIR")
    server = contextlib.nullcontext(RabbitNode.attach(Path(directory))) if directory else running_node()
    with server as node, node.temporary_vhost() as vhost:
        run_in_loop(compare(vhost.address))


if __name__ == "__main__":
    main()
