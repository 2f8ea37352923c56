"""The contract of the broker interface, run against both RabbitMQ and the embedded queue."""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from mtaq.broker import Broker, BrokerOptions, open_broker
from mtaq.broker.address import BrokerAddress, EmbeddedAddress, parse_addresses
from mtaq.model.errors import BrokerUnavailable, TooLarge, UnconfirmedPublish
from mtaq.model.queue_message import INBOX_TYPE, BrokerState, QueueDelivery, QueueMessage, QueueSpec
from tests.support.queues import MAX_WAIT_S, Inbox, publish_all, queue_message, unique_name, unique_queue
from tests.support.waiting import until

Connect = Callable[..., Awaitable[Broker]]


@pytest.fixture(params=["embedded", pytest.param("rabbitmq", marks=[pytest.mark.rabbitmq, pytest.mark.both_brokers])])
def address(request: pytest.FixtureRequest, tmp_path: Path) -> BrokerAddress:
    if request.param == "embedded":
        return EmbeddedAddress(tmp_path / "queues")
    return parse_addresses(request.getfixturevalue("rabbitmq").address)


@pytest.fixture
async def connect(address: BrokerAddress) -> AsyncIterator[Connect]:
    """Open several connections to the same queues, as separate processes would, and close them afterwards."""
    async with contextlib.AsyncExitStack() as stack:

        async def connect(**options: object) -> Broker:
            broker = open_broker(BrokerOptions(addresses=address, **options))  # type: ignore[arg-type]  # passed on
            await broker.start()
            stack.push_async_callback(broker.close)
            return broker

        yield connect


@pytest.fixture
async def broker(connect: Connect) -> Broker:
    return await connect()


async def test_consumer_receives_published_body_and_properties_unchanged(broker: Broker) -> None:
    queue = await unique_queue(broker)
    sent = QueueMessage(
        body='{"recipient":"ü@example.test"}'.encode(),
        type=INBOX_TYPE,
        correlation_id="host.0123456789.1",
        priority=3,
        headers={"traceparent": "00-ab-cd-01", "attempt": 7, "kept": True, "reason": "größer als erlaubt"},
    )
    await broker.publish(queue, sent, timeout_s=MAX_WAIT_S)
    inbox = Inbox()
    broker.consume(queue, prefetch=10, on_message=inbox)
    (delivery,) = await inbox.wait(1)
    assert (delivery.queue, delivery.body, delivery.type, delivery.correlation_id) == (
        queue,
        sent.body,
        sent.type,
        sent.correlation_id,
    )
    assert dict(delivery.headers) == dict(sent.headers)
    assert delivery.priority == sent.priority
    assert delivery.redelivered is False


async def test_purge_counts_ready_urgent_and_delayed_messages_and_spares_other_queues(broker: Broker) -> None:
    queue, other = await unique_queue(broker, ladder=True), await unique_queue(broker)
    await asyncio.gather(*(broker.publish(queue, queue_message(), timeout_s=MAX_WAIT_S) for _ in range(300)))
    await broker.publish(queue, queue_message(priority=9), timeout_s=MAX_WAIT_S)
    await broker.publish(queue, queue_message(), timeout_s=MAX_WAIT_S, delay_s=4096)
    await publish_all(broker, other, ["a", "b"])
    assert [await broker.purge(name) for name in (queue, queue, other)] == [302, 0, 2]
    with pytest.raises(UnconfirmedPublish):
        await broker.purge(unique_name())


async def test_unset_message_properties_arrive_as_empty_defaults(broker: Broker) -> None:
    queue = await unique_queue(broker)
    await broker.publish(queue, queue_message(), timeout_s=MAX_WAIT_S)
    inbox = Inbox()
    broker.consume(queue, prefetch=1, on_message=inbox)
    (delivery,) = await inbox.wait(1)
    assert (delivery.correlation_id, delivery.priority, dict(delivery.headers)) == ("", 0, {})


async def test_publish_generates_unique_message_id_unless_one_is_given(broker: Broker) -> None:
    queue = await unique_queue(broker)
    same = queue_message()
    for sent in (same, same, queue_message(publish_id="named-by-the-publisher")):
        await broker.publish(queue, sent, timeout_s=MAX_WAIT_S)
    inbox = Inbox()
    broker.consume(queue, prefetch=10, on_message=inbox)
    first, second, named = [message.publish_id for message in await inbox.wait(3)]
    assert uuid.UUID(first) != uuid.UUID(second)
    assert named == "named-by-the-publisher"


@pytest.mark.parametrize("size", [0, 1, 131_065, 131_072, 3_000_001])
async def test_binary_body_of_any_size_survives_round_trip(broker: Broker, size: int) -> None:
    """The sizes include the AMQP frame boundaries."""
    queue = await unique_queue(broker)
    body = bytes(range(256)) * (size // 256 + 1)
    await broker.publish(queue, queue_message(body[:size]), timeout_s=MAX_WAIT_S)
    inbox = Inbox()
    broker.consume(queue, prefetch=1, on_message=inbox)
    await inbox.wait(1)
    assert inbox.bodies == [body[:size]]


async def test_messages_from_one_publisher_are_consumed_in_order(broker: Broker) -> None:
    queue = await unique_queue(broker)
    bodies = [b"%d" % number for number in range(50)]
    await publish_all(broker, queue, bodies)
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=7, on_message=inbox)
    await inbox.wait(50)
    assert inbox.bodies == bodies


async def test_acknowledged_messages_are_not_redelivered_after_close(connect: Connect) -> None:
    first, second = await connect(), await connect()
    queue = await unique_queue(first)
    await publish_all(first, queue, ["a", "b", "c"])
    inbox = Inbox(ack=True)
    first.consume(queue, prefetch=10, on_message=inbox)
    await inbox.wait(3)
    await first.close()
    await publish_all(second, queue, ["last"])
    after = Inbox(ack=True)
    second.consume(queue, prefetch=10, on_message=after)
    await after.wait(1)
    assert after.bodies == [b"last"]


async def test_closing_connection_redelivers_unacknowledged_messages(connect: Connect) -> None:
    first, second = await connect(), await connect()
    queue = await unique_queue(first)
    await publish_all(first, queue, ["acked", "open", "open too"])
    inbox = Inbox()
    first.consume(queue, prefetch=10, on_message=inbox)
    (await inbox.wait(3))[0].ack()
    await first.close()
    after = Inbox()
    second.consume(queue, prefetch=10, on_message=after)
    await after.wait(2)
    assert sorted(after.bodies) == [b"open", b"open too"]
    assert all(message.redelivered for message in after.messages)


async def test_out_of_order_acks_leave_other_messages_unacknowledged(connect: Connect) -> None:
    first, second = await connect(), await connect()
    queue = await unique_queue(first)
    await publish_all(first, queue, [b"%d" % number for number in range(20)])
    inbox = Inbox()
    first.consume(queue, prefetch=20, on_message=inbox)
    messages = list(await inbox.wait(20))
    for message in reversed(messages[1::2]):
        message.ack()
        await asyncio.sleep(0)
    await first.close()
    after = Inbox()
    second.consume(queue, prefetch=20, on_message=after)
    await after.wait(10)
    assert sorted(after.bodies) == sorted(b"%d" % number for number in range(0, 20, 2))


async def test_requeued_message_is_redelivered_while_neighbours_are_acknowledged(broker: Broker) -> None:
    queue = await unique_queue(broker)
    await publish_all(broker, queue, ["a", "b", "c"])
    inbox = Inbox()
    broker.consume(queue, prefetch=3, on_message=inbox)
    a, b, c = await inbox.wait(3)
    a.ack()
    b.requeue()
    c.ack()
    redelivery = (await inbox.wait(4))[3]
    assert (redelivery.body, redelivery.redelivered) == (b"b", True)


@pytest.mark.parametrize("stops_first", [True, False])
async def test_acks_sent_in_a_burst_just_before_close_take_effect(connect: Connect, stops_first: bool) -> None:
    """A quorum queue buffers the end of a burst, and discards that buffer when the channel closes."""
    first, second = await connect(), await connect()
    queue = await unique_queue(first)
    await publish_all(first, queue, map(str, range(300)))
    inbox = Inbox()
    consumer = first.consume(queue, prefetch=300, on_message=inbox)
    messages = (await inbox.wait(300))[:300]
    if stops_first:
        await consumer.stop()
    for requeued, acknowledged in zip(messages[::2], messages[1::2], strict=True):
        requeued.requeue()
        acknowledged.ack()
    await first.close()
    after = Inbox(ack=True)
    second.consume(queue, prefetch=300, on_message=after)
    await after.wait(150)
    await publish_all(second, queue, ["last"])
    await until(lambda: b"last" in after.bodies)
    assert sorted(after.bodies) == sorted([b"last", *(message.body for message in messages[::2])])


async def test_ack_and_requeue_after_close_are_ignored(connect: Connect) -> None:
    first, second = await connect(), await connect()
    queue = await unique_queue(first)
    await publish_all(first, queue, ["a", "b"])
    inbox = Inbox()
    first.consume(queue, prefetch=2, on_message=inbox)
    a, b = await inbox.wait(2)
    await first.close()
    a.ack()
    b.requeue()
    after = Inbox()
    second.consume(queue, prefetch=2, on_message=after)
    await after.wait(2)
    assert sorted(after.bodies) == [b"a", b"b"]


async def test_consumer_never_holds_more_messages_than_its_prefetch(broker: Broker) -> None:
    queue = await unique_queue(broker)
    held = Inbox()
    broker.consume(queue, prefetch=2, on_message=held)
    await publish_all(broker, queue, ["a", "b"])
    await held.wait(2)
    await publish_all(broker, queue, ["c", "d", "e"])
    other = Inbox()
    broker.consume(queue, prefetch=2, on_message=other)
    await other.wait(2)
    assert (held.bodies, other.bodies) == ([b"a", b"b"], [b"c", b"d"])
    other.messages[0].ack()
    await other.wait(3)
    assert (held.bodies, other.bodies) == ([b"a", b"b"], [b"c", b"d", b"e"])


async def test_stopped_consumer_receives_nothing_new_but_can_requeue_held_message(broker: Broker) -> None:
    queue = await unique_queue(broker)
    await publish_all(broker, queue, ["a"])
    stopped = Inbox()
    consumer = broker.consume(queue, prefetch=10, on_message=stopped)
    (held,) = await stopped.wait(1)
    await consumer.stop()
    await publish_all(broker, queue, ["b", "c"])
    other = Inbox(ack=True)
    broker.consume(queue, prefetch=10, on_message=other)
    await other.wait(2)
    held.requeue()
    await other.wait(3)
    assert (stopped.bodies, other.bodies) == ([b"a"], [b"b", b"c", b"a"])


async def test_stopping_consumer_requeues_messages_in_flight(broker: Broker) -> None:
    queue = await unique_queue(broker)
    bodies = [b"%d" % number + b" " * 50_000 for number in range(100)]
    await publish_all(broker, queue, bodies)
    consumed, late, stopping = Inbox(ack=True), Inbox(ack=True), asyncio.Event()

    def on_message(message: QueueDelivery) -> None:
        (late if stopping.is_set() else consumed)(message)

    consumer = broker.consume(queue, prefetch=100, on_message=on_message)
    await consumed.wait(1)
    stop = asyncio.create_task(consumer.stop())
    await asyncio.sleep(0)
    stopping.set()
    await stop
    other = Inbox(ack=True)
    broker.consume(queue, prefetch=100, on_message=other)
    await other.wait(100 - len(consumed.messages))
    assert sorted(consumed.bodies + other.bodies) == sorted(bodies)
    assert late.messages == []


async def test_consumer_can_be_stopped_twice_before_receiving_anything(broker: Broker) -> None:
    queue = await unique_queue(broker)
    stopped_inbox = Inbox()
    consumer = broker.consume(queue, prefetch=10, on_message=stopped_inbox)
    await consumer.stop()
    await consumer.stop()
    await publish_all(broker, queue, ["a"])
    other = Inbox()
    broker.consume(queue, prefetch=10, on_message=other)
    await other.wait(1)
    assert stopped_inbox.bodies == []


async def test_competing_consumers_receive_each_message_exactly_once(connect: Connect) -> None:
    first, second = await connect(), await connect()
    queue = await unique_queue(first)
    inbox = Inbox(ack=True)
    for consumer in (first, first, second):
        consumer.consume(queue, prefetch=3, on_message=inbox)
    bodies = [b"%d" % number for number in range(60)]
    await publish_all(first, queue, bodies)
    await inbox.wait(60)
    assert sorted(inbox.bodies) == sorted(bodies)


async def test_messages_are_consumed_by_priority_then_in_publish_order(connect: Connect) -> None:
    # A classic queue, because RabbitMQ before 4.3 rejects x-max-priority on quorum queues.
    broker = await connect(max_priority=9, type="classic")
    queue = await unique_queue(broker)
    for body, priority in (("low 1", 0), ("low 2", 0), ("high 1", 9), ("middle", 5), ("high 2", 9)):
        await broker.publish(queue, queue_message(body, priority=priority), timeout_s=MAX_WAIT_S)
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=1, on_message=inbox)
    await inbox.wait(5)
    assert inbox.bodies == [b"high 1", b"high 2", b"middle", b"low 1", b"low 2"]


async def test_confirm_timeout_raises_broker_unavailable_for_that_publish_only(broker: Broker) -> None:
    queue = await unique_queue(broker)
    results = await asyncio.gather(
        *(broker.publish(queue, queue_message(), timeout_s=t) for t in (1e-9, MAX_WAIT_S, 1e-9)), return_exceptions=True
    )
    assert [isinstance(result, BrokerUnavailable) for result in results] == [True, False, True]
    assert results[1] is None


async def test_publish_to_missing_queue_fails_and_next_publish_succeeds(broker: Broker) -> None:
    queue = await unique_queue(broker)
    with pytest.raises(UnconfirmedPublish):
        await broker.publish(unique_name("nowhere"), queue_message(), timeout_s=MAX_WAIT_S)
    await broker.publish(queue, queue_message(), timeout_s=MAX_WAIT_S)


async def test_unroutable_publish_does_not_fail_other_publishes_with_the_same_message_id(broker: Broker) -> None:
    queue, missing_queue = await unique_queue(broker), unique_name("nowhere")
    targets = [queue, missing_queue] * 20
    sent = [queue_message(b"%d" % number, publish_id=f"shared-{number // 4}") for number in range(40)]
    publishes = [broker.publish(t, p, timeout_s=MAX_WAIT_S) for t, p in zip(targets, sent, strict=True)]
    results = await asyncio.gather(*publishes, return_exceptions=True)
    assert [isinstance(result, UnconfirmedPublish) for result in results] == [False, True] * 20
    inbox = Inbox()
    broker.consume(queue, prefetch=100, on_message=inbox)
    await inbox.wait(20)
    assert sorted(inbox.bodies) == sorted(b"%d" % number for number in range(0, 40, 2))


async def test_delayed_publish_fails_for_queue_without_delay_queues(broker: Broker) -> None:
    queue = await unique_queue(broker)
    with pytest.raises(UnconfirmedPublish):
        await broker.publish(queue, queue_message(), timeout_s=MAX_WAIT_S, delay_s=1)


async def test_body_over_broker_size_limit_is_rejected(connect: Connect) -> None:
    broker = await connect(max_size_bytes=1000)
    queue = await unique_queue(broker)
    with pytest.raises(TooLarge):
        await broker.publish(queue, queue_message(b"x" * 1001), timeout_s=MAX_WAIT_S)
    await broker.publish(queue, queue_message(b"x" * 1000), timeout_s=MAX_WAIT_S)


@pytest.mark.parametrize(
    "invalid_properties",
    [{"correlation_id": "\udc80"}, {"headers": {"reason": "\udc80"}}],
)
async def test_unencodable_property_fails_only_that_publish(
    broker: Broker, invalid_properties: dict[str, object]
) -> None:
    queue = await unique_queue(broker)
    results = await asyncio.gather(
        broker.publish(queue, queue_message("a"), timeout_s=MAX_WAIT_S),
        broker.publish(queue, queue_message(**invalid_properties), timeout_s=MAX_WAIT_S),
        broker.publish(queue, queue_message("b"), timeout_s=MAX_WAIT_S),
        return_exceptions=True,
    )
    assert [type(result) for result in results] == [type(None), UnconfirmedPublish, type(None)]


async def test_publish_before_start_or_after_close_raises_broker_unavailable(address: BrokerAddress) -> None:
    broker = open_broker(BrokerOptions(addresses=address))
    assert broker.state is BrokerState.DOWN
    with pytest.raises(BrokerUnavailable):
        await broker.publish("q", queue_message(), timeout_s=1)
    await broker.start()
    assert broker.state is BrokerState.UP
    queue = await unique_queue(broker)
    await publish_all(broker, queue, ["a"])
    await broker.close()
    assert broker.state is BrokerState.DOWN
    with pytest.raises(BrokerUnavailable):
        await broker.publish(queue, queue_message(), timeout_s=1)
    await broker.close()


async def test_declare_is_idempotent_and_reports_whether_it_created_a_queue(connect: Connect) -> None:
    first, second = await connect(), await connect()
    name, dead = unique_name(), unique_name("dead")
    specs = [QueueSpec(name=name, ladder=True, dead_letter_to=dead), QueueSpec(name=dead)]
    assert await first.declare(specs) is True
    assert await first.declare(specs) is False
    assert await second.declare(specs) is False
    assert await second.declare([*specs, QueueSpec(name=unique_name())]) is True


async def test_concurrent_publishes_are_each_stored_once(broker: Broker) -> None:
    queue = await unique_queue(broker)
    bodies = [b"%d" % number for number in range(500)]
    await asyncio.gather(*(broker.publish(queue, queue_message(body), timeout_s=MAX_WAIT_S) for body in bodies))
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=100, on_message=inbox)
    await inbox.wait(500)
    assert sorted(inbox.bodies) == sorted(bodies)


async def test_forwarding_between_queues_neither_loses_nor_duplicates_messages(connect: Connect) -> None:
    broker, other = await connect(), await connect()
    first, last = await unique_queue(broker), await unique_queue(broker)
    inbox = Inbox(ack=True)
    other.consume(last, prefetch=50, on_message=inbox)
    consumed: asyncio.Queue[object] = asyncio.Queue()
    broker.consume(first, prefetch=20, on_message=consumed.put_nowait)

    async def forward() -> None:
        while True:
            message = await consumed.get()
            await broker.publish(last, queue_message(message.body), timeout_s=MAX_WAIT_S)  # type: ignore[attr-defined]
            message.ack()  # type: ignore[attr-defined]

    async with asyncio.TaskGroup() as group:
        workers = [group.create_task(forward()) for _ in range(5)]
        bodies = [b"%d" % number for number in range(200)]
        await asyncio.gather(*(broker.publish(first, queue_message(body), timeout_s=MAX_WAIT_S) for body in bodies))
        await inbox.wait(200)
        for worker in workers:
            worker.cancel()
    assert sorted(inbox.bodies) == sorted(bodies)


async def test_cancelling_a_publish_does_not_affect_concurrent_publishes(broker: Broker) -> None:
    queue = await unique_queue(broker)
    tasks = [asyncio.create_task(broker.publish(queue, queue_message(), timeout_s=MAX_WAIT_S)) for _ in range(100)]
    await asyncio.sleep(0)
    for task in tasks[::2]:
        task.cancel()
    results = await asyncio.gather(*tasks, return_exceptions=True)
    assert results[1::2] == [None] * 50
    await broker.publish(queue, queue_message(), timeout_s=MAX_WAIT_S)


async def test_delayed_messages_arrive_in_due_order_and_never_early(broker: Broker) -> None:
    queue = await unique_queue(broker, ladder=True)
    loop = asyncio.get_running_loop()
    arrived_at: dict[bytes, float] = {}
    inbox = Inbox(ack=True)

    def on_message(message: object) -> None:
        inbox(message)  # type: ignore[arg-type]
        arrived_at[inbox.bodies[-1]] = loop.time()

    broker.consume(queue, prefetch=100, on_message=on_message)
    due: dict[bytes, float] = {}
    for delay_s in (5, 1, 3, 0.4, 2, 0, 4, 1, 2.5):
        body = b"%d" % len(due)
        due[body] = loop.time() + delay_s
        await broker.publish(queue, queue_message(body), timeout_s=MAX_WAIT_S, delay_s=delay_s)
    await inbox.wait(len(due))
    for body, due_at in due.items():
        assert arrived_at[body] >= due_at - 0.1
    whole_second_delays = [
        body for body in due if body not in (b"3", b"8")
    ]  # fractions may be rounded up to whole seconds
    assert sorted(whole_second_delays, key=arrived_at.__getitem__) == sorted(whole_second_delays, key=due.__getitem__)
    assert not any(message.redelivered for message in inbox.messages)


async def test_long_delay_does_not_block_message_with_short_delay(broker: Broker) -> None:
    queue = await unique_queue(broker, ladder=True)
    for delay_s in (365 * 86400, 86400, 3600, 60):
        await broker.publish(queue, queue_message(b"late"), timeout_s=MAX_WAIT_S, delay_s=delay_s)
    await broker.publish(queue, queue_message(b"soon"), timeout_s=MAX_WAIT_S, delay_s=1)
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=100, on_message=inbox)
    await inbox.wait(1)
    assert inbox.bodies == [b"soon"]


async def test_delayed_message_arrives_intact_after_publisher_disconnects(connect: Connect) -> None:
    first, second = await connect(), await connect()
    queue = await unique_queue(first, ladder=True)
    sent = queue_message(b"parked", correlation_id="abc", headers={"traceparent": "x"})
    await first.publish(queue, sent, timeout_s=MAX_WAIT_S, delay_s=1)
    await first.close()
    inbox = Inbox()
    second.consume(queue, prefetch=1, on_message=inbox)
    (delivery,) = await inbox.wait(1)
    assert (delivery.queue, delivery.body, delivery.correlation_id, dict(delivery.headers)) == (
        queue,
        b"parked",
        "abc",
        {"traceparent": "x"},
    )


async def test_broadcast_without_subscribers_succeeds_and_is_discarded(broker: Broker) -> None:
    exchange = unique_name("exchange")
    await broker.broadcast(exchange, b"anybody?", timeout_s=MAX_WAIT_S)
    received: list[bytes] = []
    await broker.subscribe(exchange, received.append).stop()
    await broker.broadcast(exchange, b"anybody?", timeout_s=MAX_WAIT_S)
    assert b"anybody?" not in received
    await publish_all(broker, await unique_queue(broker), ["all is as before"])


async def test_closing_the_broker_ends_its_subscriptions(connect: Connect) -> None:
    """A subscription that was left running would try to resubscribe for ever."""
    tasks_before = asyncio.all_tasks()
    broker = await connect()
    broker.subscribe(unique_name("exchange"), lambda _: None)
    await broker.close()
    if stopping_tasks := asyncio.all_tasks() - tasks_before:
        await asyncio.wait(stopping_tasks, timeout=MAX_WAIT_S)
    assert asyncio.all_tasks() <= tasks_before


async def test_message_can_be_delayed_repeatedly(broker: Broker) -> None:
    queue = await unique_queue(broker, ladder=True)
    inbox = Inbox()
    broker.consume(queue, prefetch=1, on_message=inbox)
    await broker.publish(queue, queue_message(b"0"), timeout_s=MAX_WAIT_S)
    for trip in range(1, 4):
        held = (await inbox.wait(trip))[-1]
        await broker.publish(
            queue, queue_message(b"%d" % trip, headers=dict(held.headers)), timeout_s=MAX_WAIT_S, delay_s=1
        )
        held.ack()
    await inbox.wait(4)
    assert inbox.bodies == [b"0", b"1", b"2", b"3"]
