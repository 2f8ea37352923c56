"""``Broker.revise`` on both brokers."""

from __future__ import annotations

import pytest

from mtaq.broker import Broker
from mtaq.broker.port import REVISION_BATCH_SIZE
from tests.integration.broker.test_contract import address, broker, connect  # noqa: F401 - fixtures
from tests.integration.broker.test_delivery_limit import foreign_queue
from tests.support.queues import MAX_WAIT_S, Inbox, publish_all, queue_message, unique_queue

# ruff: noqa: F811 - fixtures


async def read(broker: Broker, queue: str) -> list[tuple[bytes, int, object]]:
    messages = []
    await broker.scan(queue, messages.append)
    return [(message.body[:4], message.priority, message.headers.get("mark")) for message in messages]


async def leave(batch):
    return [{}] * len(batch)


async def test_revision_marks_messages_in_batches_and_keeps_order_and_priority(broker: Broker) -> None:
    queue, count = await unique_queue(broker), 3 * REVISION_BATCH_SIZE + 7
    for number in range(count):
        body = b"%04d" % number + b" " * (1_500_000 if number == 150 else 0)
        await broker.publish(queue, queue_message(body, priority=9 * (number % 3 == 0)), timeout_s=MAX_WAIT_S)
    before, seen = await read(broker, queue), []

    async def mark_odd(batch):
        assert (await broker.depths([queue]))[queue].ready >= count - REVISION_BATCH_SIZE
        seen.extend(message.body[:4] for message in batch)
        return [{"mark": "odd"} if int(message.body[:4]) % 2 else {} for message in batch]

    assert await broker.revise(queue, mark_odd) == count
    assert sorted(seen) == sorted(body for body, _, _ in before)
    # RabbitMQ 4 may interleave priorities differently each time that it is read.
    for priority in (0, 9):
        after = [message for message in await read(broker, queue) if message[1] == priority]
        assert after == [
            (body, priority, "odd" if int(body) % 2 else None) for body, own, _ in before if own == priority
        ]


async def test_failing_callback_loses_nothing(broker: Broker) -> None:
    queue = await unique_queue(broker)
    await publish_all(broker, queue, ["a", "b"])

    async def fail(batch):
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await broker.revise(queue, fail)
    inbox = Inbox()
    broker.consume(queue, prefetch=10, on_message=inbox)
    assert [message.body for message in await inbox.wait(2)] == [b"a", b"b"]


async def test_message_that_is_moved_during_the_callback_does_not_come_back(broker: Broker) -> None:
    queue, other = await unique_queue(broker), await unique_queue(broker)
    await publish_all(broker, queue, ["a"])
    moved = []

    async def move_and_mark(batch):
        moved.append((await broker.scan(queue, lambda _: queue_message("a"), destination=other)).moved)
        return [{"mark": "x"}]

    await broker.revise(queue, move_and_mark)
    assert (len(await read(broker, queue)), len(await read(broker, other))) == (1 - moved[0], moved[0])


@pytest.mark.rabbitmq
@pytest.mark.both_brokers
@pytest.mark.parametrize("address", ["rabbitmq"], indirect=True)
async def test_other_readers_see_a_consumer_while_a_batch_is_held(broker: Broker) -> None:
    queue = await unique_queue(broker)
    await publish_all(broker, queue, ["a", "b"])

    async def look(batch):
        assert (await broker.depths([queue]))[queue].consumers == 1
        assert await broker.revise(queue, leave) is None
        return await leave(batch)

    assert await broker.revise(queue, look) == 2


@pytest.mark.rabbitmq
@pytest.mark.both_brokers
@pytest.mark.parametrize("address", ["rabbitmq"], indirect=True)
async def test_revisions_do_not_use_up_the_delivery_limit(broker: Broker, rabbitmq) -> None:
    bodies = [b"%04d" % number for number in range(20)]
    queue = await foreign_queue(rabbitmq, 5, bodies)
    for _ in range(12):
        assert await broker.revise(queue, leave) == len(bodies)
    assert sorted(body for body, _, _ in await read(broker, queue)) == bodies
