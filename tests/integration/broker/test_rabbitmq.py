"""RabbitMQ-specific broker behaviour: topology, multiple nodes, compression, exchanges and the delay ladder."""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path

import aiormq
import pytest
import trustme
from aiormq.channel import Channel
from pamqp.commands import Basic

from mtaq.broker import BrokerOptions
from mtaq.broker.address import RabbitMQAddress, parse_addresses
from mtaq.broker.rabbitmq import RabbitMQBroker, consume
from mtaq.broker.rabbitmq.frames import ack_frame
from mtaq.broker.rabbitmq.ladder import MAX_DELAY_UNITS, RUNGS, rung_name
from mtaq.broker.rabbitmq.topology import Topology
from mtaq.model.errors import BrokerUnavailable, TopologyMismatch, UnconfirmedPublish
from mtaq.model.queue_message import QueueSpec
from tests.support.queues import MAX_WAIT_S, Inbox, publish_all, queue_message, unique_name, unique_queue
from tests.support.rabbitmq import RabbitNode
from tests.support.waiting import until

pytestmark = pytest.mark.rabbitmq

Connect = Callable[..., Awaitable[RabbitMQBroker]]


@pytest.fixture
async def connect(rabbitmq: RabbitNode) -> AsyncIterator[Connect]:
    async with contextlib.AsyncExitStack() as stack:

        async def connect(
            address: str = rabbitmq.address, *, ladder_unit_s: float = 1.0, **options: object
        ) -> RabbitMQBroker:
            broker = RabbitMQBroker(
                BrokerOptions(addresses=parse_addresses(address), **options),  # type: ignore[arg-type]  # passed on
                ladder_unit_s=ladder_unit_s,
            )
            stack.push_async_callback(broker.close)
            await broker.start()
            return broker

        yield connect


@pytest.fixture
async def channel(rabbitmq: RabbitNode) -> AsyncIterator[Channel]:
    """A separate AMQP channel, for changes that an operator or another program would make."""
    async with aiormq.connect(rabbitmq.address) as connection:
        opened = await connection.channel()
        assert isinstance(opened, Channel)
        yield opened


@pytest.fixture
def closed_port() -> Iterator[int]:
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield held.getsockname()[1]


async def test_declaring_existing_queue_of_other_type_raises_topology_mismatch(
    connect: Connect, channel: Channel
) -> None:
    """The error names the queue and the argument, and the connection stays usable."""
    broker, queue = await connect(), unique_name()
    await channel.queue_declare(queue, durable=True)
    with pytest.raises(TopologyMismatch, match=rf"{queue}.*x-queue-type.*quorum.*cannot be changed"):
        await broker.declare([QueueSpec(name=queue)])
    await unique_queue(broker)


async def test_declaring_delay_queue_with_different_ttl_raises_topology_mismatch(connect: Connect) -> None:
    queue = await unique_queue(await connect(), ladder=True)
    with pytest.raises(TopologyMismatch, match=rf"{queue}\.delay\.0.*x-message-ttl"):
        await (await connect(ladder_unit_s=0.5)).declare([QueueSpec(name=queue, ladder=True)])


async def test_declaring_existing_exchange_of_other_type_raises_topology_mismatch(
    connect: Connect, channel: Channel
) -> None:
    exchange = unique_name("exchange")
    await channel.exchange_declare(exchange, exchange_type="topic", durable=True)
    broker = await connect(exchange=exchange)
    with pytest.raises(TopologyMismatch, match=rf"{exchange}.*type"):
        await broker.declare([QueueSpec(name=unique_name())])


async def test_declaring_reserved_queue_name_raises_topology_mismatch(connect: Connect) -> None:
    with pytest.raises(TopologyMismatch, match="reserved"):
        await (await connect()).declare([QueueSpec(name="amq.ours")])


@pytest.mark.parametrize("name", ["größer", "x" * 256])
async def test_invalid_queue_name_is_rejected_without_breaking_connection(connect: Connect, name: str) -> None:
    broker = await connect()
    with pytest.raises(TopologyMismatch, match="invalid queue name"):
        await broker.declare([QueueSpec(name=name)])
    with pytest.raises(UnconfirmedPublish):
        await broker.publish(name, queue_message(), timeout_s=MAX_WAIT_S)
    await publish_all(broker, await unique_queue(broker), ["a"])


@pytest.mark.parametrize(
    "properties",
    [{"correlation_id": "x" * 256}, {"publish_id": "x" * 256}, {"priority": 256}, {"headers": {"a": 2**70}}],
)
async def test_unencodable_amqp_property_fails_publish_without_breaking_channel(
    connect: Connect, properties: dict[str, object]
) -> None:
    broker = await connect()
    queue = await unique_queue(broker)
    with pytest.raises(UnconfirmedPublish, match="cannot encode"):
        await broker.publish(queue, queue_message(**properties), timeout_s=MAX_WAIT_S)
    await publish_all(broker, queue, ["a"])


async def test_declare_false_reports_missing_queues_and_accepts_existing_ones_of_any_type(
    connect: Connect, rabbitmq: RabbitNode
) -> None:
    non_declaring, queue = await connect(declare=False), unique_name()
    with pytest.raises(TopologyMismatch, match=rf"{queue}.*does not exist.*x-queue-type=quorum"):
        await non_declaring.declare([QueueSpec(name=queue)])
    await (await connect(type="classic")).declare([QueueSpec(name=queue)])
    assert await non_declaring.declare([QueueSpec(name=queue)]) is False
    with pytest.raises(TopologyMismatch, match=rf"{queue}\.delay\.0"):
        await non_declaring.declare([QueueSpec(name=queue, ladder=True)])


async def test_named_exchange_routes_by_queue_name_including_delayed_messages(
    connect: Connect, channel: Channel
) -> None:
    exchange = unique_name("exchange")
    broker = await connect(exchange=exchange)
    with pytest.raises(UnconfirmedPublish, match="does not exist"):
        await broker.publish("q", queue_message(), timeout_s=MAX_WAIT_S)
    queue = await unique_queue(broker, ladder=True)
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=2, on_message=inbox)
    await publish_all(broker, queue, ["ours"])
    await channel.basic_publish(b"theirs", exchange=exchange, routing_key=queue)
    await broker.publish(queue, queue_message(b"late"), timeout_s=MAX_WAIT_S, delay_s=1)
    await inbox.wait(3)
    assert inbox.bodies == [b"ours", b"theirs", b"late"]


async def test_publishes_fail_after_exchange_is_deleted_until_it_is_redeclared(
    connect: Connect, channel: Channel
) -> None:
    exchange = unique_name("exchange")
    broker = await connect(exchange=exchange)
    queue = await unique_queue(broker)
    await publish_all(broker, queue, ["a"])
    await channel.exchange_delete(exchange)
    for _ in range(2):
        with pytest.raises((BrokerUnavailable, UnconfirmedPublish)):
            await broker.publish(queue, queue_message(), timeout_s=MAX_WAIT_S)
    await broker.declare([QueueSpec(name=queue)])
    await publish_all(broker, queue, ["b"])


class ExchangeLookups:
    """Records exchange lookups. Lookups of the names in ``held`` block until ``release`` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.names: list[str] = []
        self.held: set[str] = set()
        self.release = asyncio.Event()
        original = Topology.has_exchange

        async def has_exchange(topology: Topology, name: str) -> bool:
            self.names.append(name)
            if name in self.held:
                await self.release.wait()
            return await original(topology, name)

        monkeypatch.setattr(Topology, "has_exchange", has_exchange)


async def defer(broker: RabbitMQBroker, queue: str, count: int, delay_s: float = 600) -> set[type]:
    """Publish *count* delayed messages concurrently, and return the types of the outcomes."""
    publishes = (broker.publish(queue, queue_message(), timeout_s=MAX_WAIT_S, delay_s=delay_s) for _ in range(count))
    return {type(outcome) for outcome in await asyncio.gather(*publishes, return_exceptions=True)}


async def test_concurrent_delayed_publishes_share_one_exchange_lookup(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A missing exchange is looked up once more after it has been declared."""
    broker, queue, lookups = await connect(), unique_name(), ExchangeLookups(monkeypatch)
    exchange = rung_name(queue, 9)
    assert await defer(broker, queue, 1000) == {UnconfirmedPublish}
    assert lookups.names == [exchange]
    await broker.declare([QueueSpec(name=queue, ladder=True)])
    for _ in range(2):
        assert await defer(broker, queue, 1000) == {type(None)}
        assert lookups.names == [exchange] * 2


async def test_delayed_publish_succeeds_if_exchange_is_declared_while_its_lookup_is_pending(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker, queue = await connect(), unique_name()
    original, asked, answer = Topology.has_exchange, asyncio.Event(), asyncio.Event()

    async def has_exchange(topology: Topology, name: str) -> bool:
        found = await original(topology, name)
        asked.set()
        await answer.wait()
        return found

    monkeypatch.setattr(Topology, "has_exchange", has_exchange)
    deferring = asyncio.create_task(defer(broker, queue, 10))
    await asked.wait()
    await broker.declare([QueueSpec(name=queue, ladder=True)])
    answer.set()
    assert await deferring == {type(None)}


async def test_slow_exchange_lookup_does_not_block_other_exchanges(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A publish that times out does not cancel the lookup for other waiters."""
    broker, lookups = await connect(), ExchangeLookups(monkeypatch)
    queue = await unique_queue(broker, ladder=True)
    lookups.held.add(rung_name(queue, 9))
    with pytest.raises(BrokerUnavailable):
        await broker.publish(queue, queue_message(), timeout_s=0.1, delay_s=600)
    held = asyncio.create_task(defer(broker, queue, 100))
    rungs = [number for number in range(RUNGS) if number != 9]
    assert await asyncio.gather(*(defer(broker, queue, 10, 2**number) for number in rungs)) == [{type(None)}] * 22
    assert not held.done()
    lookups.release.set()
    assert await held == {type(None)}
    assert sorted(lookups.names) == sorted(rung_name(queue, number) for number in range(RUNGS))


async def test_number_of_delay_queues_is_independent_of_delays_in_use(connect: Connect, rabbitmq: RabbitNode) -> None:
    broker = await connect()
    queue = await unique_queue(broker, ladder=True)
    await asyncio.gather(
        *(broker.publish(queue, queue_message(), timeout_s=MAX_WAIT_S, delay_s=1000 + 77 * n) for n in range(100))
    )
    names = (await asyncio.to_thread(rabbitmq.ctl, "list_queues", "name")).split()
    assert len([name for name in names if name.startswith(queue)]) == 2 + RUNGS


@pytest.mark.parametrize("units", [1, 2, 3, 0b10101010101010101010101, 0b01010101010101010101010, MAX_DELAY_UNITS])
async def test_delayed_message_arrives_no_earlier_than_due_for_any_delay_queue_combination(
    connect: Connect, units: int
) -> None:
    unit_s = 2.0**-23  # the longest delay takes one second; a power of two avoids rounding errors
    broker = await connect(ladder_unit_s=unit_s)
    queue = await unique_queue(broker, ladder=True)
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=1, on_message=inbox)
    started = asyncio.get_running_loop().time()
    await broker.publish(queue, queue_message(b"there"), timeout_s=MAX_WAIT_S, delay_s=units * unit_s)
    await inbox.wait(1)
    assert inbox.bodies == [b"there"]
    assert asyncio.get_running_loop().time() - started >= units * unit_s - 0.1


async def test_delay_of_two_to_the_n_seconds_enters_nth_delay_queue(connect: Connect, channel: Channel) -> None:
    """A delay beyond the maximum enters the longest delay queue."""
    broker = await connect()
    queue = await unique_queue(broker, ladder=True)
    for number in range(6, RUNGS):
        await broker.publish(queue, queue_message(), timeout_s=MAX_WAIT_S, delay_s=2**number)
    await broker.publish(queue, queue_message(), timeout_s=MAX_WAIT_S, delay_s=10 * MAX_DELAY_UNITS)
    counts = [
        (await channel.queue_declare(rung_name(queue, number), passive=True)).message_count
        for number in range(6, RUNGS)
    ]
    assert counts == [1] * (RUNGS - 7) + [2]


async def test_delayed_messages_do_not_cross_between_similarly_named_queues(connect: Connect) -> None:
    broker = await connect(ladder_unit_s=0.01)
    short = unique_name()
    long = f"0.1.{short}"
    await broker.declare([QueueSpec(name=short, ladder=True), QueueSpec(name=long, ladder=True)])
    inbox = Inbox(ack=True)
    for queue in (short, long):
        broker.consume(queue, prefetch=1, on_message=inbox)
        await broker.publish(queue, queue_message(queue), timeout_s=MAX_WAIT_S, delay_s=0.03)
    await inbox.wait(2)
    assert {message.queue: message.body.decode() for message in inbox.messages} == {short: short, long: long}


async def test_gzip_encoding_compresses_bodies_and_consumers_decompress_them(
    connect: Connect, channel: Channel
) -> None:
    broker = await connect(encoding="gzip")
    queue = await unique_queue(broker)
    bodies = [b'{"a":1}' * 10, b"0123456789abcdef" * 200_000]
    for body in bodies:
        await broker.publish(queue, queue_message(body), timeout_s=MAX_WAIT_S)
    raw = await channel.basic_get(queue)
    assert (raw.header.properties.content_encoding, gzip.decompress(raw.body)) == ("gzip", bodies[0])
    await channel.basic_nack(raw.delivery_tag or 0, requeue=True)
    inbox = Inbox(ack=True)
    (await connect()).consume(queue, prefetch=1, on_message=inbox)
    await inbox.wait(2)
    assert inbox.bodies == bodies


async def test_invalid_truncated_or_oversized_gzip_body_is_passed_through_unchanged(
    connect: Connect, channel: Channel
) -> None:
    broker = await connect(max_size_bytes=10_000)
    queue = await unique_queue(broker)
    bodies = [b"{}", gzip.compress(b"abc")[:-3], gzip.compress(b"\0" * 1_000_000)]
    for body in bodies:
        properties = Basic.Properties(content_encoding="gzip")
        await channel.basic_publish(body, routing_key=queue, properties=properties)
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=10, on_message=inbox)
    await inbox.wait(3)
    assert inbox.bodies == bodies


async def test_message_from_other_amqp_client_gets_default_properties_and_only_scalar_headers(
    connect: Connect, channel: Channel
) -> None:
    broker = await connect()
    queue = await unique_queue(broker)
    headers = {"table": {"a": 1}, "none": None, "text": "x", "x-death": [{"count": 1}]}
    await channel.basic_publish(b"\xff", routing_key=queue, properties=Basic.Properties(headers=headers))
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=10, on_message=inbox)
    (message,) = await inbox.wait(1)
    assert (message.body, message.type, message.correlation_id, message.priority) == (b"\xff", "", "", 0)
    assert dict(message.headers) == {"text": "x"}


async def test_publish_nacked_by_full_queue_raises_unconfirmed_publish(connect: Connect, channel: Channel) -> None:
    broker, queue = await connect(), unique_name()
    await channel.queue_declare(queue, arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
    await publish_all(broker, queue, ["a"])
    with pytest.raises(UnconfirmedPublish, match="rejected"):
        await broker.publish(queue, queue_message("b"), timeout_s=MAX_WAIT_S)
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=10, on_message=inbox)
    await inbox.wait(1)
    await publish_all(broker, queue, ["c"])
    await inbox.wait(2)
    assert inbox.bodies == [b"a", b"c"]


async def test_channel_is_replaced_after_nack_without_failing_its_other_publishes(
    connect: Connect, channel: Channel
) -> None:
    broker, full_queue = await connect(), unique_name()
    queue = await unique_queue(broker)
    await channel.queue_declare(full_queue, arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
    await publish_all(broker, full_queue, ["a"])
    old_channel = broker._publisher._channels[0]._channel
    await asyncio.sleep(1.1)  # a new channel is not replaced
    publishes = [broker.publish(name, queue_message(), timeout_s=MAX_WAIT_S) for name in [full_queue, *[queue] * 20]]
    nack, *others = await asyncio.gather(*publishes, return_exceptions=True)
    assert (type(nack), others) == (UnconfirmedPublish, [None] * 20)
    await until(lambda: old_channel._channel.is_closed)
    await publish_all(broker, queue, ["b"])


async def test_connect_skips_unreachable_nodes(connect: Connect, rabbitmq: RabbitNode, closed_port: int) -> None:
    reachable = f"127.0.0.1:{rabbitmq.port}"
    nodes = [
        f"amqp://guest:guest@{host}/" for host in (f"127.0.0.1:{closed_port}", f"127.0.0.2:{closed_port}", reachable)
    ]
    broker = await connect(",".join(nodes))
    await publish_all(broker, await unique_queue(broker), ["a"])


async def test_connect_error_names_missing_vhost(rabbitmq: RabbitNode) -> None:
    broker = RabbitMQBroker(
        BrokerOptions(addresses=parse_addresses(f"amqp://guest:guest@127.0.0.1:{rabbitmq.port}/nowhere"))
    )
    with pytest.raises(BrokerUnavailable, match="vhost 'nowhere'"):
        await broker.start()
    await broker.close()


async def test_unreachable_broker_error_names_port_but_not_password(closed_port: int) -> None:
    address = parse_addresses(f"amqp://guest:s3cret@127.0.0.1:{closed_port}/")
    broker = RabbitMQBroker(BrokerOptions(addresses=address))
    for _ in range(2):
        with pytest.raises(BrokerUnavailable) as refused:
            await broker.start()
        assert "s3cret" not in str(refused.value)
        assert str(closed_port) in str(refused.value)
    await broker.close()


async def test_connect_times_out_when_server_never_responds() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = RabbitMQAddress(nodes=(silent.getsockname(),), tls=False, user="guest", password="guest")
        broker = RabbitMQBroker(BrokerOptions(addresses=address, connect_timeout_s=0.2))
        async with asyncio.timeout(MAX_WAIT_S):
            with pytest.raises(BrokerUnavailable):
                await broker.start()
        await broker.close()


@contextlib.asynccontextmanager
async def _tls_in_front_of(node: RabbitNode, context: ssl.SSLContext) -> AsyncIterator[int]:
    """Run a TLS-terminating proxy in front of *node*, and yield its port."""

    async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)
                await writer.drain()
        writer.close()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        node_reader, node_writer = await asyncio.open_connection("127.0.0.1", node.port)
        await asyncio.gather(pump(reader, node_writer), pump(node_reader, writer))

    server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context)
    async with server:
        yield server.sockets[0].getsockname()[1]


async def test_amqps_verifies_broker_certificate_unless_verification_is_disabled(
    rabbitmq: RabbitNode, tmp_path: Path
) -> None:
    authority = trustme.CA()
    authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(context)

    async def publish(address: str, **options: bool) -> None:
        broker = RabbitMQBroker(BrokerOptions(addresses=parse_addresses(address), **options))  # type: ignore[arg-type]  # verify
        try:
            await broker.start()
            await publish_all(broker, await unique_queue(broker), ["a"])
        finally:
            await broker.close()

    async with _tls_in_front_of(rabbitmq, context) as port:
        address = f"amqps://guest:guest@127.0.0.1:{port}/"
        await publish(f"{address}?cafile={tmp_path / 'ca.pem'}")
        await publish(address, verify=False)
        with pytest.raises(BrokerUnavailable, match="CERTIFICATE_VERIFY_FAILED"):
            await publish(address)


async def test_rejected_login_raises_broker_unavailable_without_revealing_password(
    connect: Connect, rabbitmq: RabbitNode
) -> None:
    with pytest.raises(BrokerUnavailable, match=r"(?i)login|refused") as refused:
        await connect(f"amqp://guest:s3cret@127.0.0.1:{rabbitmq.port}/")
    assert "s3cret" not in str(refused.value)


async def test_consumer_resumes_when_its_queue_is_created_or_recreated(
    connect: Connect, channel: Channel, caplog: pytest.LogCaptureFixture
) -> None:
    broker, queue = await connect(), unique_name()
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=1, on_message=inbox)
    for count in (1, 2):
        await broker.declare([QueueSpec(name=queue)])
        await publish_all(broker, queue, [b"%d" % count])
        await inbox.wait(count)
        caplog.clear()
        await channel.queue_delete(queue)
        while (
            "cancelled by the broker" not in caplog.text
        ):  # a queue that is recreated sooner would be mistaken for the old one
            await asyncio.sleep(0.01)
    assert inbox.bodies == [b"1", b"2"]


async def test_exception_in_message_callback_is_reported_and_consumer_continues(connect: Connect) -> None:
    broker = await connect()
    queue = await unique_queue(broker)
    reported: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context["exception"]))
    inbox = Inbox(ack=True)

    def on_message(message: object) -> None:
        if not reported:
            raise KeyError("bug")
        inbox(message)  # type: ignore[arg-type]

    broker.consume(queue, prefetch=10, on_message=on_message)
    await publish_all(broker, queue, ["a", "b"])
    await inbox.wait(1)
    assert inbox.bodies == [b"b"]
    assert [type(error) for error in reported] == [KeyError]


async def test_unexpected_error_in_basic_consume_is_reported_and_retried(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker = await connect()
    queue = await unique_queue(broker)
    reported: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context["exception"]))
    consume, errors = Channel.basic_consume, [KeyError("one"), KeyError("two")]

    async def failing(self: Channel, *args: object, **kwargs: object) -> object:
        if errors:
            raise errors.pop()
        return await consume(self, *args, **kwargs)  # type: ignore[arg-type]  # passed on

    monkeypatch.setattr(Channel, "basic_consume", failing)
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=10, on_message=inbox)
    await publish_all(broker, queue, ["a"])
    await inbox.wait(1)
    assert [type(error) for error in reported] == [KeyError, KeyError]


async def test_message_is_redelivered_when_sending_its_ack_fails(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The channel is closed, so that the broker requeues its unacknowledged messages."""
    broker = await connect()
    queue = await unique_queue(broker)
    errors = [OSError("surprise")]

    def failing(channel: int, delivery_tag: int, *, multiple: bool) -> bytes:
        if errors:
            raise errors.pop()
        return ack_frame(channel, delivery_tag, multiple=multiple)

    monkeypatch.setattr(consume, "ack_frame", failing)
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=10, on_message=inbox)
    await publish_all(broker, queue, ["a"])
    first, second = await inbox.wait(2)
    assert (first.redelivered, second.redelivered) == (False, True)
    assert (first.is_stale, second.is_stale) == (True, False)


async def test_small_and_large_publishes_all_complete_when_only_one_may_await_its_confirm(connect: Connect) -> None:
    broker = await connect(throttle=1)
    queue = await unique_queue(broker)
    sizes = [10, 1_500_000] * 10
    await asyncio.gather(*(broker.publish(queue, queue_message(b"x" * size), timeout_s=MAX_WAIT_S) for size in sizes))
    inbox = Inbox(ack=True)
    broker.consume(queue, prefetch=1, on_message=inbox)
    await inbox.wait(20)
    assert sorted(len(body) for body in inbox.bodies) == sorted(sizes)


async def test_close_leaves_no_background_tasks(rabbitmq: RabbitNode) -> None:
    before = asyncio.all_tasks()
    broker = RabbitMQBroker(BrokerOptions(addresses=parse_addresses(rabbitmq.address)))
    await broker.start()
    queue = await unique_queue(broker, ladder=True)
    for name in (queue, unique_name("missing"), queue):
        consumer = broker.consume(name, prefetch=10, on_message=Inbox())
    await publish_all(broker, queue, ["a", "b"])
    await consumer.stop()
    await broker.close()
    await asyncio.sleep(0)
    assert asyncio.all_tasks() - before == set()


async def wait_for_broadcasts(broadcasts: list[bytes], expected: list[bytes]) -> None:
    """Wait until exactly the *expected* broadcasts have arrived."""
    async with asyncio.timeout(MAX_WAIT_S):
        while broadcasts != expected:
            await asyncio.sleep(0.02)


async def test_broadcast_reaches_all_subscribers_including_sender(connect: Connect, channel: Channel) -> None:
    """Each subscription starts with an empty broadcast."""
    brokers = [await connect(), await connect()]
    exchange, broadcasts = unique_name("exchange"), [list[bytes](), list[bytes]()]
    subscriptions = [broker.subscribe(exchange, each.append) for broker, each in zip(brokers, broadcasts, strict=True)]
    for each in broadcasts:
        await wait_for_broadcasts(each, [b""])
    await brokers[0].broadcast(exchange, b"changed", timeout_s=MAX_WAIT_S)
    for each in broadcasts:
        await wait_for_broadcasts(each, [b"", b"changed"])
    await subscriptions[1].stop()
    with contextlib.suppress(BrokerUnavailable):  # nacked if the stopped subscriber's queue is being deleted
        await brokers[1].broadcast(exchange, b"again", timeout_s=MAX_WAIT_S)
    await wait_for_broadcasts(broadcasts[0], [b"", b"changed", b"again"])
    assert broadcasts[1] == [b"", b"changed"]


async def test_broadcast_subscription_resumes_after_reconnect(connect: Connect, rabbitmq: RabbitNode) -> None:
    """An empty broadcast tells the subscriber that it may have missed some."""
    name = unique_name("listener")
    broker, sender = await connect(name=name), await connect()
    exchange, broadcasts = unique_name("exchange"), list[bytes]()
    broker.subscribe(exchange, broadcasts.append)
    await wait_for_broadcasts(broadcasts, [b""])
    await asyncio.to_thread(close_connections, rabbitmq, name)
    await wait_for_broadcasts(broadcasts, [b"", b""])
    await sender.broadcast(exchange, b"changed", timeout_s=MAX_WAIT_S)
    await wait_for_broadcasts(broadcasts, [b"", b"", b"changed"])


def close_connections(node: RabbitNode, name: str) -> None:
    """Close the connections of one broker, as an operator would."""
    for line in node.ctl("list_connections", "pid", "client_properties").splitlines():
        pid, _, properties = line.partition("\t")
        if name in properties:
            node.ctl("close_connection", pid, "maintenance")


async def test_exception_in_broadcast_callback_does_not_end_subscription(connect: Connect) -> None:
    broker, exchange, broadcasts = await connect(), unique_name("exchange"), list[bytes]()
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)

    def fail(body: bytes) -> None:
        broadcasts.append(body)
        raise ValueError("a bug")

    broker.subscribe(exchange, fail)
    await wait_for_broadcasts(broadcasts, [b""])
    await broker.broadcast(exchange, b"changed", timeout_s=MAX_WAIT_S)
    await wait_for_broadcasts(broadcasts, [b"", b"changed"])


async def test_unusable_broadcast_exchange_is_logged_and_does_not_affect_publishing(
    connect: Connect, channel: Channel, caplog: pytest.LogCaptureFixture
) -> None:
    """The exchange either has the wrong type, or is missing and may not be declared."""
    exchange, missing = unique_name("exchange"), unique_name("exchange")
    await channel.exchange_declare(exchange, exchange_type="topic", durable=True)
    broker, non_declaring = await connect(), await connect(declare=False)
    broker.subscribe(exchange, lambda _: None)
    non_declaring.subscribe(missing, lambda _: None)
    for sender, name in ((broker, exchange), (non_declaring, missing)):
        with pytest.raises(BrokerUnavailable, match=name):
            await sender.broadcast(name, b"changed", timeout_s=MAX_WAIT_S)
    async with asyncio.timeout(MAX_WAIT_S):
        while len([line for line in caplog.messages if "cannot listen" in line]) < 2:
            await asyncio.sleep(0.02)
    await publish_all(broker, await unique_queue(broker), ["a"])


async def test_broadcast_on_closed_broker_raises_broker_unavailable(connect: Connect) -> None:
    broker = await connect()
    await broker.close()
    with pytest.raises(BrokerUnavailable):
        await broker.broadcast("exchange", b"changed", timeout_s=MAX_WAIT_S)


async def test_cancelled_publishes_release_their_confirm_window_slots(connect) -> None:
    broker = await connect(throttle=1)
    queue = await unique_queue(broker)

    async def publish(number: int) -> None:
        await broker.publish(queue, queue_message(b"x"), timeout_s=MAX_WAIT_S)
        for follower in tasks[number + 1 : number + 6]:
            follower.cancel()

    tasks = [asyncio.create_task(publish(number)) for number in range(200)]
    outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    assert {type(each) for each in outcomes} == {type(None), asyncio.CancelledError}
    await publish_all(broker, queue, list("abcdefgh"))
