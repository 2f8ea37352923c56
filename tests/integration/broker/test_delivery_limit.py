"""Scanning a RabbitMQ queue never loses messages to the queue's delivery limit."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import aio_pika
import pytest

from mtaq.broker import Broker, BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.broker.rabbitmq.delivery_limit import DEFAULT_RENEWAL_COUNT
from mtaq.broker.retry_queues import RETRY_DELAYS_S, RetryQueues
from mtaq.model.errors import BrokerUnavailable
from mtaq.model.queue_message import QueueSpec, ScannedMessage, copy_for_republish
from tests.support.cli import run_cli
from tests.support.queues import MAX_WAIT_S, queue_message, unique_name, unique_queue
from tests.support.rabbitmq import RabbitNode

pytestmark = [pytest.mark.rabbitmq, pytest.mark.both_brokers]


@pytest.fixture
async def broker(rabbitmq: RabbitNode) -> AsyncIterator[Broker]:
    broker = open_broker(BrokerOptions(addresses=parse_addresses(rabbitmq.address), max_size_bytes=1000))
    await broker.start()
    yield broker
    await broker.close()


async def foreign_queue(node: RabbitNode, limit: int | None, bodies: list[bytes]) -> str:
    """Declare and fill a quorum queue as another program would."""
    name = unique_name()
    async with await aio_pika.connect(node.address) as connection:
        channel = await connection.channel()
        limits = {} if limit is None else {"x-delivery-limit": limit}
        await channel.declare_queue(name, durable=True, arguments={"x-queue-type": "quorum", **limits})
        messages = [
            aio_pika.Message(body, headers={"reason": "x"}, priority=n % 2 * 6) for n, body in enumerate(bodies)
        ]
        await asyncio.gather(*(channel.default_exchange.publish(message, name) for message in messages))
    return name


async def read(broker: Broker, queue: str, limit: int | None = None) -> list[bytes]:
    """Return the sorted bodies that one scan sees."""
    messages: list[ScannedMessage] = []
    await broker.scan(queue, messages.append, limit=limit)
    assert all(message.headers.keys() - {"redelivered"} == {"reason"} for message in messages)
    return sorted(message.body for message in messages)


@pytest.mark.parametrize(("limit", "size", "scans"), [(None, 10, 25), (5, 1200, 8)])
async def test_repeated_full_scans_lose_no_messages_to_rabbitmq_delivery_limit(
    rabbitmq: RabbitNode, broker: Broker, limit: int | None, size: int, scans: int
) -> None:
    bodies = [b"%04d" % n for n in range(size)]
    queue = await foreign_queue(rabbitmq, limit, bodies)
    for _ in range(scans):
        assert await read(broker, queue) == bodies


async def test_repeated_partial_scans_lose_no_messages_to_rabbitmq_delivery_limit(
    rabbitmq: RabbitNode, broker: Broker
) -> None:
    bodies = [b"%04d" % n for n in range(40)]
    queue = await foreign_queue(rabbitmq, 5, bodies)
    for limit in [40] * 5 + [1, 10, 25] * 6:
        assert len(set(await read(broker, queue, limit))) == limit
    assert await read(broker, queue) == bodies


@pytest.mark.parametrize("delay_s", RETRY_DELAYS_S)
async def test_scans_do_not_restart_the_wait_in_a_retry_queue(
    rabbitmq: RabbitNode, broker: Broker, delay_s: int
) -> None:
    """The health assessment reads these queues continually. This one has no TTL, so the message stays."""
    queue, _ = RetryQueues(unique_name(), is_embedded=False).route(delay_s)
    await broker.declare([QueueSpec(name=queue)])
    await broker.publish(queue, queue_message(b"waiting"), timeout_s=MAX_WAIT_S)
    messages: list[ScannedMessage] = []
    for _ in range(DEFAULT_RENEWAL_COUNT + 3):
        await broker.scan(queue, messages.append, limit=1)
    assert [message.body for message in messages] == [b"waiting"] * (DEFAULT_RENEWAL_COUNT + 3)
    assert "redelivered" not in messages[-1].headers  # which every copy has


async def test_message_survives_more_failed_queue_moves_than_rabbitmq_delivery_limit(
    rabbitmq: RabbitNode, broker: Broker
) -> None:
    queue = await foreign_queue(rabbitmq, 5, [b"a"])
    for _ in range(8):
        assert (
            await broker.scan(queue, lambda message: copy_for_republish(message, {}), destination=unique_name())
        ).rejected == 1
    assert await read(broker, queue) == [b"a"]


async def test_peeking_stops_before_delivery_limit_if_message_is_too_large_to_republish(
    rabbitmq: RabbitNode, broker: Broker
) -> None:
    """Republishing is what resets RabbitMQ's delivery count. A full scan can still export the message."""
    queue = await foreign_queue(rabbitmq, 20, [bytes(2000)])
    for _ in range(DEFAULT_RENEWAL_COUNT + 1):
        await read(broker, queue, 1)
    with pytest.raises(BrokerUnavailable):
        await read(broker, queue, 1)
    assert await read(broker, queue) == [bytes(2000)]


@pytest.mark.parametrize("command", ["peek", "export"])
async def test_repeated_queue_peek_and_export_lose_no_messages_to_delivery_limit(
    rabbitmq: RabbitNode, broker: Broker, tmp_path: Path, command: str
) -> None:
    body = b'{"recipient": "ann@example.com"}'
    queue = await foreign_queue(rabbitmq, 5, [body])
    options = (f"--rabbitmq-address={rabbitmq.address}", f"--data-directory={tmp_path}", f"--run-directory={tmp_path}")
    for _ in range(8):
        result = await asyncio.to_thread(run_cli, "queue", command, queue, "--user=", *options)
        assert result.stdout.count("ann@example.com") == 1, result.stderr
    assert await read(broker, queue) == [body]


async def test_delayed_message_that_exceeds_rabbitmq_delivery_limit_is_released_early_not_lost(
    rabbitmq: RabbitNode, broker: Broker
) -> None:
    """A RabbitMQ policy sets the limit on the delay queue, and every scan counts as a delivery."""
    queue = await unique_queue(broker, ladder=True)
    await asyncio.to_thread(rabbitmq.ctl, "set_policy", queue, rf"^{queue}\.delay\.12$", '{"delivery-limit": 2}')
    try:
        await broker.publish(queue, queue_message(b"a", headers={"reason": "x"}), timeout_s=MAX_WAIT_S, delay_s=2**12)
        async with asyncio.timeout(MAX_WAIT_S):
            while not (bodies := await read(broker, queue)):
                await broker.scan(queue, lambda message: None, delayed=True)
        assert bodies == [b"a"]
    finally:
        await asyncio.to_thread(rabbitmq.ctl, "clear_policy", queue)


async def test_scan_skips_the_rest_of_a_delay_queue_once_it_holds_max_held_messages(broker: Broker) -> None:
    queue, seen = await unique_queue(broker, ladder=True), list[ScannedMessage]()
    publishes = (broker.publish(queue, queue_message(), timeout_s=MAX_WAIT_S, delay_s=4096) for _ in range(1500))
    await asyncio.gather(*publishes, broker.publish(queue, queue_message(b"last"), timeout_s=MAX_WAIT_S, delay_s=1024))
    await broker.scan(queue, seen.append, delayed=True, max_held=500)
    assert (len(seen) < 1500, seen[-1].body) == (True, b"last")
