"""The RabbitMQ adapter loses no confirmed message, never hangs, and reconnects when the broker fails."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Iterator

import pytest

from mtaq.broker import Broker, BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.model.errors import BrokerError, BrokerUnavailable, TooLarge
from mtaq.model.queue_message import BrokerState, QueueSpec
from tests.support.queues import Inbox, publish_all, queue_message, unique_queue
from tests.support.rabbitmq import PACKAGE, RabbitNode, is_installed, running_node
from tests.support.waiting import MAX_WAIT_S

pytestmark = [
    pytest.mark.faults,
    pytest.mark.rabbitmq,
    pytest.mark.skipif(not is_installed(), reason=f"install {PACKAGE} (Debian package) to run this"),
]

_KILLS = 20 if os.environ.get("LONG") else 1

#: A node killed within a second of a queue's declaration comes back with that queue empty.
_SETTLE_S = 3.0
_RECOVERY_S = MAX_WAIT_S
_PUBLISH_TIMEOUT_S = 3.0


@pytest.fixture(scope="module")
def private_node() -> Iterator[RabbitNode]:
    with running_node(settings="max_message_size = 2000\n") as started:
        yield started


@pytest.fixture
def node(private_node: RabbitNode) -> RabbitNode:
    """A running node that the test may kill."""
    if not private_node.is_running:
        private_node.start()
    return private_node


@pytest.fixture
async def broker(node: RabbitNode) -> AsyncIterator[Broker]:
    async with _open_broker(node) as broker:
        yield broker


@pytest.fixture
async def consumer_broker(node: RabbitNode) -> AsyncIterator[Broker]:
    async with _open_broker(node) as broker:
        yield broker


@contextlib.asynccontextmanager
async def _open_broker(node: RabbitNode, *, heartbeat_s: int = 30) -> AsyncIterator[Broker]:
    broker = open_broker(BrokerOptions(addresses=parse_addresses(node.address), heartbeat_s=heartbeat_s))
    await broker.start()
    try:
        yield broker
    finally:
        await broker.close()


async def _wait_for_state(broker: Broker, state: BrokerState) -> None:
    async with asyncio.timeout(_RECOVERY_S):
        while broker.state is not state:
            await asyncio.sleep(0.001 if state is BrokerState.DOWN else 0.02)  # DOWN may last only a moment


class Load:
    """Publishes numbered messages continuously and records which were confirmed."""

    def __init__(self, broker: Broker, queue: str) -> None:
        self.confirmed: set[bytes] = set()
        self.failures = 0
        self._broker = broker
        self._queue = queue
        self._count = 0
        self._stopped = False

    async def run(self) -> None:
        while not self._stopped:
            self._count += 1
            body = b"%d" % self._count
            try:
                async with asyncio.timeout(_PUBLISH_TIMEOUT_S + 5):  # a hanging publish fails the test
                    await self._broker.publish(self._queue, queue_message(body), timeout_s=_PUBLISH_TIMEOUT_S)
            except BrokerError:
                self.failures += 1
                await asyncio.sleep(0.05)
            else:
                self.confirmed.add(body)

    async def wait_for_confirms(self, count: int) -> None:
        goal = len(self.confirmed) + count
        async with asyncio.timeout(_RECOVERY_S):
            while len(self.confirmed) < goal:
                await asyncio.sleep(0.01)

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as group:
            for _ in range(10):
                group.create_task(self.run())
            try:
                yield
            finally:
                self._stopped = True


async def _kill_and_start(node: RabbitNode, broker: Broker) -> None:
    await asyncio.to_thread(node.kill_9)
    await _wait_for_state(broker, BrokerState.DOWN)
    await asyncio.to_thread(node.start)
    await _wait_for_state(broker, BrokerState.UP)


async def _wait_until_all_consumed(inbox: Inbox, load: Load) -> None:
    async with asyncio.timeout(_RECOVERY_S):
        while load.confirmed - set(inbox.bodies):
            await asyncio.sleep(0.05)


async def test_confirmed_messages_are_consumed_when_broker_is_killed_under_load(
    node: RabbitNode, broker: Broker, consumer_broker: Broker
) -> None:
    queue = await unique_queue(broker)
    await asyncio.sleep(_SETTLE_S)
    inbox, load = Inbox(ack=True), Load(broker, queue)
    consumer_broker.consume(queue, prefetch=50, on_message=inbox)
    async with load.running():
        for _ in range(_KILLS):
            await load.wait_for_confirms(200)
            await _kill_and_start(node, broker)
        await load.wait_for_confirms(200)
    await _wait_until_all_consumed(inbox, load)
    assert load.failures > 0
    print(f"{len(load.confirmed)} confirmed, {len(inbox.bodies) - len(set(inbox.bodies))} handed out twice")


@pytest.mark.both_brokers
async def test_queued_and_delayed_messages_survive_broker_kill(node: RabbitNode, broker: Broker) -> None:
    queue = await unique_queue(broker, ladder=True)
    await asyncio.sleep(_SETTLE_S)
    load = Load(broker, queue)
    await broker.publish(queue, queue_message(b"delayed"), timeout_s=_PUBLISH_TIMEOUT_S, delay_s=5)
    load.confirmed.add(b"delayed")
    async with load.running():
        await load.wait_for_confirms(200)
        await _kill_and_start(node, broker)
        await load.wait_for_confirms(200)
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=50, on_message=inbox)
    await _wait_until_all_consumed(inbox, load)


@pytest.mark.both_brokers
async def test_unacked_messages_are_redelivered_after_operator_closes_connections(
    node: RabbitNode, broker: Broker
) -> None:
    """A late ack or requeue for the closed connection has no effect."""
    queue = await unique_queue(broker)
    await publish_all(broker, queue, ["a", "b"])
    inbox = Inbox()
    broker.consume(queue, prefetch=10, on_message=inbox)
    a, b = await inbox.wait(2)
    load = Load(broker, queue)
    async with load.running():
        await load.wait_for_confirms(1)
        closing = asyncio.to_thread(node.close_connections)
        await asyncio.gather(
            closing, _wait_for_state(broker, BrokerState.DOWN)
        )  # it reconnects before the call returns
        a.ack()
        b.requeue()
        await _wait_for_state(broker, BrokerState.UP)
        await load.wait_for_confirms(1)
    second_inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=100, on_message=second_inbox)
    async with asyncio.timeout(_RECOVERY_S):
        while not {b"a", b"b"} <= {
            message.body for message in (*inbox.messages, *second_inbox.messages) if message.redelivered
        }:
            await asyncio.sleep(0.05)


@pytest.mark.both_brokers
async def test_message_over_broker_size_limit_raises_too_large(broker: Broker) -> None:
    """Later publishes are not affected."""
    queue = await unique_queue(broker)
    with pytest.raises(TooLarge, match="2000"):
        await broker.publish(queue, queue_message(b"x" * 2001), timeout_s=_RECOVERY_S)
    await broker.publish(queue, queue_message(b"x" * 2000), timeout_s=_RECOVERY_S)


@pytest.mark.both_brokers
async def test_memory_alarm_fails_publishes_but_not_consumers_until_cleared(node: RabbitNode, broker: Broker) -> None:
    queue = await unique_queue(broker)
    await publish_all(broker, queue, ["before"])
    inbox = Inbox(ack=True)
    await asyncio.to_thread(node.set_memory_alarm, True)
    try:
        with pytest.raises(BrokerUnavailable):
            await broker.publish(queue, queue_message(b"stuck"), timeout_s=1)
        await _wait_for_state(broker, BrokerState.BLOCKED)
        with pytest.raises(BrokerUnavailable, match="blocked"):
            await broker.publish(queue, queue_message(b"refused"), timeout_s=_RECOVERY_S)
        broker.consume(queue, prefetch=10, on_message=inbox)
        await inbox.wait(1)
    finally:
        await asyncio.to_thread(node.set_memory_alarm, False)
    await _wait_for_state(broker, BrokerState.UP)
    await publish_all(broker, queue, ["after"])
    await inbox.wait(2)
    assert b"after" in inbox.bodies or await inbox.wait(3)
    assert b"refused" not in inbox.bodies


async def test_close_does_not_wait_for_blocked_broker(node: RabbitNode, broker: Broker) -> None:
    queue = await unique_queue(broker)
    await asyncio.to_thread(node.set_memory_alarm, True)
    try:
        with pytest.raises(BrokerUnavailable):
            await broker.publish(queue, queue_message(), timeout_s=1)
        async with asyncio.timeout(MAX_WAIT_S):
            await broker.close()
    finally:
        await asyncio.to_thread(node.set_memory_alarm, False)


async def test_heartbeat_detects_frozen_broker_and_connection_recovers(node: RabbitNode) -> None:
    async with _open_broker(node, heartbeat_s=1) as broker:
        queue = await unique_queue(broker)
        await asyncio.to_thread(node.freeze, True)
        try:
            with pytest.raises(BrokerUnavailable):
                await broker.publish(queue, queue_message(b"a"), timeout_s=1)
            await _wait_for_state(broker, BrokerState.DOWN)
        finally:
            await asyncio.to_thread(node.freeze, False)
        await _wait_for_state(broker, BrokerState.UP)
        await publish_all(broker, queue, ["b"])


async def test_publishing_and_consuming_resume_after_broker_restart(node: RabbitNode, broker: Broker) -> None:
    queue = await unique_queue(broker)
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=10, on_message=inbox)
    await publish_all(broker, queue, ["a"])
    await inbox.wait(1)
    await asyncio.to_thread(node.restart)
    await _wait_for_state(broker, BrokerState.UP)
    async with asyncio.timeout(_RECOVERY_S):
        while True:
            with contextlib.suppress(BrokerError):
                await broker.declare([QueueSpec(name=queue)])
                await broker.publish(queue, queue_message(b"b"), timeout_s=_PUBLISH_TIMEOUT_S)
                break
            await asyncio.sleep(0.1)
    await inbox.wait(2, timeout_s=_RECOVERY_S)
    assert inbox.bodies[:2] == [b"a", b"b"]


async def test_close_does_not_wait_for_dead_broker_and_leaks_no_task(node: RabbitNode, broker: Broker) -> None:
    queue = await unique_queue(broker)
    broker.consume(queue, prefetch=10, on_message=Inbox())
    await publish_all(broker, queue, ["a"])
    await asyncio.to_thread(node.kill_9)
    await _wait_for_state(broker, BrokerState.DOWN)
    async with asyncio.timeout(MAX_WAIT_S):
        await broker.close()
    with pytest.raises(BrokerUnavailable):
        await broker.start()
    assert asyncio.all_tasks() == {asyncio.current_task()}
