"""Behaviour specific to the embedded queue: files, multiple processes, clocks and disk failures."""

from __future__ import annotations

import asyncio
import os
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from mtaq.broker.embedded import EmbeddedBroker
from mtaq.broker.embedded import clock as queue_clock
from mtaq.model.errors import BrokerUnavailable, ConfigError, TopologyMismatch, UnconfirmedPublish
from mtaq.model.queue_message import BrokerState, QueueDelivery, QueueMessage, QueueSpec
from tests.support.waiting import MAX_WAIT_S

PROJECT = Path(__file__).parents[3]
QUEUES = [QueueSpec(name="inbox"), QueueSpec(name="outbox", ladder=True)]


@asynccontextmanager
async def open_embedded(path: Path, **options: object) -> AsyncIterator[EmbeddedBroker]:
    broker = EmbeddedBroker(path, **{"max_size_bytes": 8 << 20, **options})  # type: ignore[arg-type]  # any option
    await broker.start()
    await broker.declare(QUEUES)
    try:
        yield broker
    finally:
        await broker.close()


async def put(broker: EmbeddedBroker, queue: str, *bodies: str, priority: int = 0, delay_s: float = 0) -> None:
    for body in bodies:
        queue_message = QueueMessage(body=body.encode(), type="test", priority=priority)
        await broker.publish(queue, queue_message, timeout_s=MAX_WAIT_S, delay_s=delay_s)


class Collector:
    """Collects the messages that a queue delivers."""

    def __init__(self, broker: EmbeddedBroker, queue: str, prefetch: int = 100, *, ack: bool = False) -> None:
        self.messages: list[QueueDelivery] = []
        self._ack = ack
        self._changed = asyncio.Event()
        self.consumer = broker.consume(queue, prefetch=prefetch, on_message=self._on_message)

    def _on_message(self, message: QueueDelivery) -> None:
        self.messages.append(message)
        if self._ack:
            message.ack()
        self._changed.set()

    @property
    def bodies(self) -> list[str]:
        return [message.body.decode() for message in self.messages]

    async def wait(self, count: int) -> Sequence[QueueDelivery]:
        async with asyncio.timeout(MAX_WAIT_S):
            while len(self.messages) < count:
                self._changed.clear()
                await self._changed.wait()
        return self.messages


async def wait_for_total(*collectors: Collector, count: int) -> None:
    while (total := sum(len(collector.messages) for collector in collectors)) < count:
        waits = [asyncio.ensure_future(collector.wait(len(collector.messages) + 1)) for collector in collectors]
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for wait in waits:
            wait.cancel()
        assert sum(len(collector.messages) for collector in collectors) > total


async def test_embedded_queue_preserves_body_and_properties_across_restart(tmp_path: Path) -> None:
    queue_message = QueueMessage(
        body=b'{"a":1}',
        type="mtaq.inbox.v1",
        correlation_id="srv.1",
        publish_id="fixed",
        priority=3,
        headers={"traceparent": "00-1", "tries": 2, "redelivered": True},
    )
    async with open_embedded(tmp_path / "q") as broker:
        await broker.publish("inbox", queue_message, timeout_s=MAX_WAIT_S)
    async with open_embedded(tmp_path / "q") as broker:
        (message,) = await Collector(broker, "inbox").wait(1)
        assert (message.queue, message.body, message.type) == ("inbox", queue_message.body, queue_message.type)
        assert (message.correlation_id, message.publish_id, message.priority) == ("srv.1", "fixed", 3)
        assert message.headers == queue_message.headers
        assert message.redelivered is False


@pytest.mark.parametrize("size", [0, 1, 4096, (1 << 20) - 1, 1 << 20, (3 << 20) + 17])
async def test_embedded_queue_stores_body_of_any_size_unchanged(tmp_path: Path, size: int) -> None:
    body = os.urandom(size)
    async with open_embedded(tmp_path / "q") as broker:
        await broker.publish("inbox", QueueMessage(body=body, type="test"), timeout_s=MAX_WAIT_S)
        (message,) = await Collector(broker, "inbox").wait(1)
        assert message.body == body


async def test_publish_to_missing_queue_does_not_fail_rest_of_batch(tmp_path: Path) -> None:
    async with open_embedded(tmp_path / "q") as broker:
        results = await asyncio.gather(
            put(broker, "inbox", "one"), put(broker, "nowhere", "two"), put(broker, "inbox", "three"),
            return_exceptions=True,
        )  # fmt: skip
        assert [type(result) for result in results] == [type(None), UnconfirmedPublish, type(None)]
        collector = Collector(broker, "inbox")
        await collector.wait(2)
        assert collector.bodies == ["one", "three"]


async def test_embedded_queue_rejects_oversized_body_unsupported_delay_and_invalid_unicode(tmp_path: Path) -> None:
    async with open_embedded(tmp_path / "q", max_size_bytes=10) as broker:
        for queue_message, delay_s in (
            (QueueMessage(body=b"x" * 11, type="test"), 0),
            (QueueMessage(body=b"x", type="test"), 1),
            (QueueMessage(body=b"x", type="\udc80"), 0),
        ):
            with pytest.raises(UnconfirmedPublish):
                await broker.publish("inbox", queue_message, timeout_s=MAX_WAIT_S, delay_s=delay_s)


async def test_out_of_range_priority_is_clamped_to_maximum(tmp_path: Path) -> None:
    async with open_embedded(tmp_path / "q", max_priority=5) as broker:
        await put(broker, "inbox", "x", priority=10**30)
        (message,) = await Collector(broker, "inbox").wait(1)
        assert message.priority == 5


async def test_embedded_consumer_at_prefetch_limit_gets_next_message_after_ack(tmp_path: Path) -> None:
    async with open_embedded(tmp_path / "q") as broker:
        await put(broker, "inbox", "1", "2", "3")
        collector = Collector(broker, "inbox", prefetch=2)
        await collector.wait(2)
        await put(broker, "outbox", "a later batch")
        assert collector.bodies == ["1", "2"]
        collector.messages[0].ack()
        await collector.wait(3)
        assert collector.bodies == ["1", "2", "3"]


async def test_ack_after_requeue_is_ignored_and_message_is_redelivered(tmp_path: Path) -> None:
    async with open_embedded(tmp_path / "q") as broker:
        await put(broker, "inbox", "1")
        collector = Collector(broker, "inbox")
        (first,) = await collector.wait(1)
        first.requeue()
        first.ack()
        _, second = await collector.wait(2)
        assert second.redelivered


async def test_stopped_embedded_consumer_gets_nothing_new_but_can_still_ack(tmp_path: Path) -> None:
    async with open_embedded(tmp_path / "q") as broker:
        await put(broker, "inbox", "1", "2")
        collector = Collector(broker, "inbox", prefetch=1)
        (message,) = await collector.wait(1)
        await collector.consumer.stop()
        message.ack()
        other = Collector(broker, "inbox")
        await other.wait(1)
        assert (collector.bodies, other.bodies) == (["1"], ["2"])


async def test_unacknowledged_message_is_redelivered_after_reopening_embedded_queue(tmp_path: Path) -> None:
    async with open_embedded(tmp_path / "q") as broker:
        await put(broker, "inbox", "acked", "open")
        messages = await Collector(broker, "inbox").wait(2)
        messages[0].ack()
    async with open_embedded(tmp_path / "q") as broker:
        collector = Collector(broker, "inbox")
        await collector.wait(1)
        await put(broker, "inbox", "fresh")
        await collector.wait(2)
        assert [(m.body, m.redelivered) for m in collector.messages] == [(b"open", True), (b"fresh", False)]


async def test_two_embedded_consumers_share_queue_without_duplicates(tmp_path: Path) -> None:
    async with open_embedded(tmp_path / "q") as one, open_embedded(tmp_path / "q") as two:
        first, second = Collector(one, "inbox", 50, ack=True), Collector(two, "inbox", 50, ack=True)
        async with open_embedded(tmp_path / "q") as publisher:
            await asyncio.gather(*(put(publisher, "inbox", str(number)) for number in range(500)))
        await asyncio.gather(first.wait(51), second.wait(51))
        await wait_for_total(first, second, count=500)
        assert sorted(map(int, first.bodies + second.bodies)) == list(range(500))


async def test_embedded_consumer_can_start_before_its_queue_is_declared(tmp_path: Path) -> None:
    async with open_embedded(tmp_path / "q") as one, open_embedded(tmp_path / "q") as two:
        collector = Collector(one, "late")
        assert await two.declare([QueueSpec(name="late")]) is True
        assert await two.declare([QueueSpec(name="late")]) is False
        await put(two, "late", "x")
        await collector.wait(1)


async def test_embedded_broker_checks_queues_without_creating_them_when_declaring_is_off(tmp_path: Path) -> None:
    async with open_embedded(tmp_path / "q"):
        verifier = EmbeddedBroker(tmp_path / "q", max_size_bytes=100, declare=False)
        await verifier.start()
        assert await verifier.declare(QUEUES) is False
        for spec in (QueueSpec(name="missing"), QueueSpec(name="inbox", ladder=True)):
            with pytest.raises(TopologyMismatch, match=spec.name):
                await verifier.declare([spec])
        await verifier.close()


async def test_embedded_queue_releases_delayed_messages_in_due_order_timed_by_system_uptime(tmp_path: Path) -> None:
    uptime_s = 1000.0
    async with open_embedded(tmp_path / "q", uptime=lambda: uptime_s) as broker:
        collector = Collector(broker, "outbox", ack=True)
        await put(broker, "outbox", "in a minute", delay_s=60)
        await put(broker, "outbox", "in a second", delay_s=1)
        await put(broker, "outbox", "now")
        await collector.wait(1)
        uptime_s += 1.5
        await collector.wait(2)
        uptime_s += 60
        await collector.wait(3)
        assert collector.bodies == ["now", "in a second", "in a minute"]


async def test_embedded_queue_times_delayed_messages_by_wall_clock_after_reboot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue_clock, "boot_id", lambda: b"first boot")
    monkeypatch.setattr(queue_clock.time, "time", lambda: 1_000_000.0)
    async with open_embedded(tmp_path / "q", uptime=lambda: 5000.0) as broker:
        await put(broker, "outbox", "x", delay_s=60)
    monkeypatch.setattr(queue_clock, "boot_id", lambda: b"second boot")
    monkeypatch.setattr(queue_clock.time, "time", lambda: 1_000_061.0)
    async with open_embedded(tmp_path / "q", uptime=lambda: 3.0) as broker:
        await Collector(broker, "outbox").wait(1)


async def test_embedded_queue_files_are_owner_only_regardless_of_umask(tmp_path: Path) -> None:
    old_umask = os.umask(0)
    try:
        async with open_embedded(tmp_path / "deep" / "q") as broker:
            await put(broker, "inbox", "secret")
            assert (tmp_path / "deep" / "q").stat().st_mode & 0o777 == 0o700
            for file in (tmp_path / "deep" / "q").iterdir():
                assert file.stat().st_mode & 0o777 == 0o600, file
    finally:
        os.umask(old_umask)


async def test_embedded_queue_rejects_database_from_newer_version(tmp_path: Path) -> None:
    async with open_embedded(tmp_path / "q"):
        pass
    with sqlite3.connect(tmp_path / "q" / "queue.db") as connection:
        connection.execute("PRAGMA user_version = 99")
    broker = EmbeddedBroker(tmp_path / "q", max_size_bytes=100)
    with pytest.raises(ConfigError, match="newer"):
        await broker.start()
    assert broker.state is BrokerState.DOWN


async def test_embedded_queue_is_unavailable_if_directory_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    broker = EmbeddedBroker(tmp_path / "file" / "q", max_size_bytes=100)
    with pytest.raises(BrokerUnavailable):
        await broker.start()
    with pytest.raises(BrokerUnavailable):
        await broker.publish("inbox", QueueMessage(body=b"", type="test"), timeout_s=1)


FULL_DISK = """
import asyncio, resource, sys
from pathlib import Path
from mtaq.broker.embedded import EmbeddedBroker
from mtaq.model.errors import BrokerUnavailable
from mtaq.model.queue_message import BrokerState, QueueMessage, QueueSpec
from tests.support.waiting import MAX_WAIT_S

def allow(size):
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, resource.RLIM_INFINITY))

async def main(directory):
    states = asyncio.Queue()
    broker = EmbeddedBroker(directory, max_size_bytes=8 << 20, on_state=lambda state, why: states.put_nowait(state))
    await broker.start()
    await broker.declare([QueueSpec(name="inbox")])
    await broker.publish("inbox", QueueMessage(body=b"first", type="test"), timeout_s=MAX_WAIT_S)
    taken = asyncio.Queue()
    broker.consume("inbox", prefetch=1, on_message=taken.put_nowait)
    first = await taken.get()
    allow(4096)
    try:
        await broker.publish("inbox", QueueMessage(body=bytes(1 << 19), type="test"), timeout_s=MAX_WAIT_S)
    except BrokerUnavailable:
        pass
    else:
        raise SystemExit("stored on a full disk")
    assert await states.get() is BrokerState.DOWN and broker.state is BrokerState.DOWN
    first.ack()
    allow(resource.RLIM_INFINITY)
    assert await states.get() is BrokerState.UP and broker.state is BrokerState.UP
    await broker.publish("inbox", QueueMessage(body=b"second", type="test"), timeout_s=MAX_WAIT_S)
    second = await taken.get()
    assert (second.body, second.redelivered) == (b"second", False), second.body[:10]
    second.ack()
    await broker.close()

asyncio.run(main(Path(sys.argv[1])))
"""


def test_embedded_queue_goes_down_on_full_disk_and_recovers(tmp_path: Path) -> None:
    """An ack given during the outage is not lost."""
    result = subprocess.run([sys.executable, "-c", FULL_DISK, str(tmp_path / "q")], cwd=PROJECT, timeout=MAX_WAIT_S)
    assert result.returncode == 0


async def test_publish_times_out_while_queue_database_is_locked(tmp_path: Path) -> None:
    async with open_embedded(tmp_path / "q") as broker:
        holder = sqlite3.connect(tmp_path / "q" / "queue.db", isolation_level=None)
        holder.execute("BEGIN IMMEDIATE")
        with pytest.raises(BrokerUnavailable):
            await broker.publish("inbox", QueueMessage(body=b"x", type="test"), timeout_s=0.05)
        holder.execute("ROLLBACK")
        holder.close()
        await put(broker, "inbox", "y")


async def test_exception_in_consumer_callback_does_not_block_later_messages(tmp_path: Path) -> None:
    errors: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context["exception"]))
    async with open_embedded(tmp_path / "q") as broker:
        await put(broker, "inbox", "bad", "good")
        received: asyncio.Queue[QueueDelivery] = asyncio.Queue()
        broker.consume("inbox", prefetch=10, on_message=fail_on_bad_body(received.put_nowait))
        assert (await received.get()).body == b"good"
    assert [type(error) for error in errors] == [ValueError]


def fail_on_bad_body(accept: Callable[[QueueDelivery], None]) -> Callable[[QueueDelivery], None]:
    def on_message(message: QueueDelivery) -> None:
        if message.body == b"bad":
            raise ValueError
        accept(message)

    return on_message
