"""``Broker.scan`` and ``Broker.depths`` on queues and delay queues, with every broker adapter."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from mtaq.broker import Broker, BrokerOptions, open_broker
from mtaq.broker.address import BrokerAddress, EmbeddedAddress, parse_addresses
from mtaq.broker.rabbitmq import scan
from mtaq.model.errors import BrokerUnavailable, UnconfirmedPublish
from mtaq.model.queue_message import OUTBOX_TYPE, QueueMessage, QueueSpec, ScannedMessage
from tests.support.queues import MAX_WAIT_S, Inbox, publish_all, queue_message, unique_name, unique_queue
from tests.support.rabbitmq import RabbitNode

Connect = Callable[..., Awaitable[Broker]]
REDELIVERED = {"redelivered": True}


@pytest.fixture(params=["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def address(request: pytest.FixtureRequest, tmp_path: Path) -> BrokerAddress:
    if request.param == "embedded":
        return EmbeddedAddress(tmp_path / "queues")
    return parse_addresses(request.getfixturevalue("rabbitmq").address)


@pytest.fixture
async def connect(address: BrokerAddress) -> AsyncIterator[Connect]:
    """Opens brokers that share the same queues, as several processes would."""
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


def move_if(predicate: Callable[[ScannedMessage], bool]) -> Callable[[ScannedMessage], QueueMessage | None]:
    """Return a scan callback that republishes matching messages with a ``forwarded`` header."""

    def choose(scanned_message: ScannedMessage) -> QueueMessage | None:
        if not predicate(scanned_message):
            return None
        return QueueMessage(
            body=scanned_message.body,
            type=scanned_message.type,
            correlation_id=scanned_message.correlation_id,
            publish_id=scanned_message.publish_id,
            priority=scanned_message.priority,
            headers={**scanned_message.headers, "forwarded": True},
        )

    return choose


def move_if_prefixed(prefix: bytes) -> Callable[[ScannedMessage], QueueMessage | None]:
    """Return a scan callback that republishes messages whose body starts with *prefix*."""
    return move_if(lambda scanned_message: scanned_message.body.startswith(prefix))


async def delay_all(broker: Broker, queue: str, bodies: list[bytes], delay_s: float) -> None:
    """Publish *bodies*, due in *delay_s* seconds."""
    for at in range(0, len(bodies), 500):
        await asyncio.gather(
            *(
                broker.publish(queue, queue_message(body), timeout_s=MAX_WAIT_S, delay_s=delay_s)
                for body in bodies[at : at + 500]
            )
        )


async def test_queue_scan_releases_only_selected_delayed_messages_with_their_properties(broker: Broker) -> None:
    queue = await unique_queue(broker, ladder=True)
    for number, delay_s in enumerate((30, 700, 90_000, 40_000_000)):
        sent = queue_message(b"a%d" % number, publish_id=f"id-{number}", correlation_id=f"c{number}", priority=2)
        await broker.publish(queue, sent, timeout_s=MAX_WAIT_S, delay_s=delay_s)
        await broker.publish(queue, queue_message(b"b%d" % number), timeout_s=MAX_WAIT_S, delay_s=delay_s)
    scanned = await broker.scan(queue, move_if_prefixed(b"a"), delayed=True)
    assert (scanned.seen, scanned.moved, scanned.rejected) == (8, 4, 0)
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=10, on_message=inbox)
    found = sorted(await inbox.wait(4), key=lambda message: message.body)
    assert [(each.body, each.publish_id, each.correlation_id, each.priority) for each in found] == [
        (b"a%d" % number, f"id-{number}", f"c{number}", 2) for number in range(4)
    ]
    assert all(each.headers == {"forwarded": True} and each.type == OUTBOX_TYPE for each in found)
    depth = (await broker.depths([queue]))[queue]
    assert depth is not None
    assert sum(depth.delayed.values()) == 4


async def test_queue_scan_leaves_unselected_delayed_messages_in_order_and_never_early(broker: Broker) -> None:
    queue = await unique_queue(broker, ladder=True)
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=100, on_message=inbox)
    due: dict[bytes, float] = {}

    async def delayed(name: bytes, delay_s: float) -> None:
        due[name] = time.monotonic() + delay_s
        await broker.publish(queue, queue_message(name), timeout_s=MAX_WAIT_S, delay_s=delay_s)

    arrived_at: dict[bytes, float] = {}
    collect = asyncio.create_task(record_arrival_times(inbox, arrived_at, 60))
    for number in range(20):
        await delayed(b"b%02d" % number, 8)
    await delay_all(broker, queue, [b"a%02d" % number for number in range(50)], 8)
    for number in range(20, 40):
        await delayed(b"b%02d" % number, 9)
    scanned = await broker.scan(queue, move_if_prefixed(b"a"), delayed=True)
    assert scanned.moved == 50
    for number in range(40, 60):
        await delayed(b"b%02d" % number, 4.5)
    await collect
    assert sorted(arrived_at) == sorted(due)
    assert min(arrived_at[name] - due[name] for name in due) > -0.1
    for begin, end in ((0, 20), (20, 40), (40, 60)):
        names = [b"b%02d" % number for number in range(begin, end)]
        assert sorted(names, key=arrived_at.__getitem__) == names


async def record_arrival_times(inbox: Inbox, arrived_at: dict[bytes, float], count: int) -> None:
    """Record the arrival time of bodies that start with ``b``, until there are *count*."""
    seen = 0
    while len(arrived_at) < count:
        for body in inbox.bodies[seen:]:
            seen += 1
            if body.startswith(b"b"):
                arrived_at[body] = time.monotonic()
        await asyncio.sleep(0.01)


async def test_delayed_message_that_falls_due_during_queue_scan_is_still_delivered(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = await unique_queue(broker, ladder=True)
    await broker.publish(queue, queue_message(b"first"), timeout_s=MAX_WAIT_S, delay_s=4)
    await delay_all(broker, queue, [b"second", b"third"], 30)
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=10, on_message=inbox)
    seen: list[bytes] = []
    # The queue reports one message more than it has, so the scan lasts until its idle timeout.
    monkeypatch.setattr(scan, "IDLE_S", 60.0)
    monkeypatch.setattr(scan, "MAX_IDLE_S", 60.0)

    def choose(scanned_message: ScannedMessage) -> QueueMessage | None:
        seen.append(scanned_message.body)
        return None

    scanning = asyncio.create_task(broker.scan(queue, choose, delayed=True))
    await inbox.wait(1)
    assert inbox.bodies == [b"first"]
    scanning.cancel()
    await asyncio.gather(scanning, return_exceptions=True)
    assert seen.count(b"first") <= 1


async def test_queue_scan_moves_selected_messages_to_other_queue_and_keeps_rest_in_order(broker: Broker) -> None:
    source, target = await unique_queue(broker), await unique_queue(broker)
    await publish_all(broker, source, [b"%c%02d" % (b"ab"[number % 2], number) for number in range(40)])
    assert (await broker.scan(source, move_if_prefixed(b"a"), destination=target)).moved == 20
    moved, remaining = Inbox(ack=True), Inbox(ack=True)
    broker.consume(target, prefetch=50, on_message=moved)
    broker.consume(source, prefetch=50, on_message=remaining)
    await moved.wait(20)
    await remaining.wait(20)
    assert sorted(moved.bodies) == [b"a%02d" % number for number in range(0, 40, 2)]
    assert remaining.bodies == [b"b%02d" % number for number in range(1, 40, 2)]


async def test_queue_scan_with_limit_visits_oldest_messages_and_removes_none(broker: Broker) -> None:
    queue = await unique_queue(broker)
    await publish_all(broker, queue, [b"%02d" % number for number in range(30)])
    seen: list[bytes] = []

    def choose(scanned_message: ScannedMessage) -> QueueMessage | None:
        seen.append(scanned_message.body)
        return None

    scanned = await broker.scan(queue, choose, limit=7)
    assert (scanned.seen, scanned.moved) == (7, 0)
    assert seen == [b"%02d" % number for number in range(7)]
    depth = (await broker.depths([queue]))[queue]
    assert depth is not None
    assert depth.ready == 30


async def test_queue_scan_can_replace_body_and_headers_of_message(broker: Broker) -> None:
    queue = await unique_queue(broker, ladder=True)
    await broker.publish(queue, queue_message(b"old", headers={"reason": "x"}), timeout_s=MAX_WAIT_S, delay_s=100)
    await broker.scan(queue, lambda scanned_message: queue_message(b"new" * 1000, headers={"n": 1}), delayed=True)
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=10, on_message=inbox)
    (message,) = await inbox.wait(1)
    assert (message.body, dict(message.headers)) == (b"new" * 1000, {"n": 1})


async def test_queue_scan_keeps_message_when_destination_queue_is_missing(
    broker: Broker, address: BrokerAddress
) -> None:
    queue = await unique_queue(broker)
    await publish_all(broker, queue, [b"a"])
    if isinstance(address, EmbeddedAddress):
        with pytest.raises(UnconfirmedPublish):
            await broker.scan(queue, move_if_prefixed(b"a"), destination=unique_name())
    else:
        scanned = await broker.scan(queue, move_if_prefixed(b"a"), destination=unique_name())
        assert (scanned.moved, scanned.rejected) == (0, 1)
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=1, on_message=inbox)
    await inbox.wait(1)


async def test_scanning_missing_queue_raises_and_its_depth_is_none(broker: Broker) -> None:
    name = unique_name()
    with pytest.raises(UnconfirmedPublish):
        await broker.scan(name, lambda scanned_message: None)
    assert await broker.depths([name]) == {name: None}


async def test_queue_depth_counts_ready_messages_delayed_messages_and_consumers(broker: Broker) -> None:
    queue, other = await unique_queue(broker, ladder=True), await unique_queue(broker)
    await publish_all(broker, queue, ["1", "2", "3"])
    await delay_all(broker, queue, [b"x", b"y"], 60)
    await delay_all(broker, queue, [b"z"], 600)
    depths = await broker.depths([queue, other])
    depth = depths[queue]
    assert depth is not None
    assert (depth.ready, depth.consumers, dict(depth.delayed)) == (3, 0, {5: 2, 9: 1})
    assert depths[other] is not None
    inbox = Inbox()
    broker.consume(other, prefetch=1, on_message=inbox)
    while (now := (await broker.depths([other]))[other]) is not None and not now.consumers:
        await asyncio.sleep(0.01)


async def test_concurrent_queue_scans_neither_lose_nor_duplicate_messages(connect: Connect) -> None:
    first, second = await connect(), await connect()
    queue = await unique_queue(first, ladder=True)
    await delay_all(first, queue, [b"a%03d" % number for number in range(300)], 100)
    results = await asyncio.gather(
        first.scan(queue, move_if_prefixed(b"a"), delayed=True),
        second.scan(queue, move_if_prefixed(b"a"), delayed=True),
    )
    rest = await first.scan(queue, move_if_prefixed(b"a"), delayed=True)
    assert sum(each.moved for each in (*results, rest)) == 300
    inbox = Inbox(ack=True)
    first.consume(queue, prefetch=100, on_message=inbox)
    await inbox.wait(300)
    assert sorted(inbox.bodies) == [b"a%03d" % number for number in range(300)]


@pytest.mark.rabbitmq
async def test_queue_scan_beyond_prefetch_capacity_republishes_unselected_messages_once(
    rabbitmq: RabbitNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (("MAX_CHANNELS", 2), ("MAX_PREFETCH", 30), ("MAX_READ_ONLY_PREFETCH", 30)):
        monkeypatch.setattr(scan, name, value)
    broker = open_broker(BrokerOptions(addresses=parse_addresses(rabbitmq.address)))
    await broker.start()
    async with _closing(broker):
        queue = await unique_queue(broker, ladder=True)
        await delay_all(broker, queue, [b"b%03d" % number for number in range(150)], 15)
        await delay_all(broker, queue, [b"a%03d" % number for number in range(50)], 15)
        assert (
            await broker.scan(queue, move_if_prefixed(b"a"), delayed=True, republish_headers=REDELIVERED)
        ).moved == 50
        inbox = Inbox(ack=True)
        broker.consume(queue, prefetch=200, on_message=inbox)
        await inbox.wait(50)
        assert len({body for body in inbox.bodies if body.startswith(b"a")}) == 50
        await inbox.wait(200)
        assert len(set(inbox.bodies)) == len(inbox.bodies) == 200
        marked = [message for message in inbox.messages if message.headers == REDELIVERED]
        assert 0 < len(marked) < 150


@contextlib.asynccontextmanager
async def _closing(broker: Broker) -> AsyncIterator[None]:
    try:
        yield
    finally:
        await broker.close()


async def test_repeated_scans_of_long_queue_see_same_order(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (("MAX_PREFETCH", 100), ("MAX_READ_ONLY_PREFETCH", 400)):
        monkeypatch.setattr(scan, name, value)
    queue = await unique_queue(broker)
    await delay_all(broker, queue, [b"%04d" % number for number in range(2500)], 0)
    scans: list[list[bytes]] = [[], [], []]
    for seen in scans:
        await broker.scan(queue, lambda scanned_message, seen=seen: seen.append(scanned_message.body))  # type: ignore[misc]  # binds the loop variable
    assert len(set(scans[0])) == 2500
    assert scans[0] == scans[1] == scans[2]


async def test_queue_scan_releases_selected_messages_from_large_delayed_backlog(
    broker: Broker, capsys: pytest.CaptureFixture[str]
) -> None:
    """With ``LONG=1``, it releases 100,000 of 150,000."""
    count = 100_000 if os.environ.get("LONG") else 2_000
    queue = await unique_queue(broker, ladder=True)
    await delay_all(broker, queue, [b"b%06d" % number + bytes(1500) for number in range(count // 2)], 3000)
    await delay_all(broker, queue, [b"a%06d" % number + bytes(1500) for number in range(count)], 5000)
    started_at = time.monotonic()
    scanned = await broker.scan(queue, move_if_prefixed(b"a"), delayed=True, republish_headers=REDELIVERED)
    took_s = time.monotonic() - started_at
    with capsys.disabled():
        print(f"\n{count} of {scanned.seen} messages requeued in {took_s:.1f} s")
    assert scanned.moved == count
    depth = (await broker.depths([queue]))[queue]
    assert depth is not None
    assert (depth.ready, sum(depth.delayed.values())) == (count, count // 2)


@pytest.mark.rabbitmq
async def test_connection_loss_during_queue_scan_raises_error_and_loses_no_message(rabbitmq: RabbitNode) -> None:
    broker = open_broker(BrokerOptions(addresses=parse_addresses(rabbitmq.address), name="sweeping test"))
    other = open_broker(BrokerOptions(addresses=parse_addresses(rabbitmq.address)))
    await broker.start()
    await other.start()
    try:
        queue = unique_name()
        await other.declare([QueueSpec(name=queue, ladder=True)])
        await delay_all(other, queue, [b"a%04d" % number for number in range(1500)], 100)
        seen_count = 0

        def choose(scanned_message: ScannedMessage) -> QueueMessage | None:
            nonlocal seen_count
            seen_count += 1
            if seen_count == 700:
                for link in (broker._consume_link, broker._publish_link):  # type: ignore[attr-defined]  # cut its sockets
                    link._nodes.wire._transport.abort()
            return move_if(lambda _: True)(scanned_message)

        with pytest.raises(BrokerUnavailable):
            await broker.scan(queue, choose, delayed=True)
        inbox = Inbox(ack=True)
        other.consume(queue, prefetch=500, on_message=inbox)
        while len(set(inbox.bodies)) < 1500:
            await other.scan(queue, move_if(lambda _: True), delayed=True)
            await asyncio.sleep(0.1)
    finally:
        await broker.close()
        await other.close()
