"""Delays longer than the longest delay queue, run on an accelerated clock."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from datetime import datetime, timedelta
from pathlib import Path

import orjson
import pytest

from mtaq.broker import Broker, BrokerOptions
from mtaq.broker.address import parse_addresses
from mtaq.broker.embedded import EmbeddedBroker
from mtaq.broker.port import Consumer
from mtaq.broker.rabbitmq import RabbitMQBroker
from mtaq.broker.rabbitmq.ladder import MAX_DELAY_UNITS
from mtaq.model.errors import BrokerUnavailable
from mtaq.model.queue_message import QueueDelivery, QueueMessage, QueueSpec
from mtaq.model.times import format_time
from mtaq.storage.journal.claims import Claims
from mtaq.storage.journal.file import Journal
from tests.support.delivery import NAMES, START, DeliveryHarness, options, outbox_json
from tests.support.fake_mx import FakeMx
from tests.support.queues import MAX_WAIT_S, queue_message, unique_name

#: Scales 97 days, the longest single trip through the delay queues, to one second.
UNIT_S = 2.0**-23
DAY_S = 86400.0


class AcceleratedClock:
    """97 days pass in a second, but only during a trip, and at most *max_trip_s* however busy the machine is."""

    def __init__(self, max_trip_s: float) -> None:
        self._max_trip_s = max_trip_s
        self._trip_began = (START, math.inf)

    def start_trip(self) -> None:
        self._trip_began = (self(), asyncio.get_running_loop().time())

    def __call__(self) -> datetime:
        time, loop_time = self._trip_began
        elapsed_s = max(0.0, asyncio.get_running_loop().time() - loop_time) / UNIT_S
        return time + timedelta(seconds=min(elapsed_s, self._max_trip_s))


class AcceleratedQueues:
    """Scales down each delay, and records the delays of publishes to the outbox.

    Attributes:
        delays_s: The unscaled delays that delivery requested.
        lose_confirms: The number of publishes to store but report as unconfirmed.
    """

    def __init__(self, broker: Broker, outbox: str, clock: AcceleratedClock) -> None:
        self._clock = clock
        self.delays_s: list[float] = []
        self.lose_confirms = 0
        self._broker = broker
        self._outbox = outbox

    async def publish(self, queue: str, queue_message: QueueMessage, *, timeout_s: float, delay_s: float = 0.0) -> None:
        """Publish with the delay scaled down."""
        if queue == self._outbox:
            self.delays_s.append(delay_s)
            self._clock.start_trip()
        await self._broker.publish(queue, queue_message, timeout_s=timeout_s, delay_s=delay_s * UNIT_S)
        if self.lose_confirms:
            self.lose_confirms -= 1
            raise BrokerUnavailable("not confirmed")

    def consume(self, queue: str, *, prefetch: int, on_message: Callable[[QueueDelivery], None]) -> Consumer:
        return self._broker.consume(queue, prefetch=prefetch, on_message=on_message)


@pytest.fixture(params=["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
async def broker(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Broker]:
    if request.param == "embedded":
        broker: Broker = EmbeddedBroker(tmp_path / "queue", max_size_bytes=1 << 20)
    else:
        address = parse_addresses(request.getfixturevalue("rabbitmq").address)
        broker = RabbitMQBroker(BrokerOptions(addresses=address), ladder_unit_s=UNIT_S)
    await broker.start()
    yield broker
    await broker.close()


@pytest.mark.parametrize("lost_confirms", [0, 2])
async def test_message_scheduled_a_year_ahead_is_sent_once_and_not_early(
    broker: Broker, tmp_path: Path, lost_confirms: int
) -> None:
    """It passes through the delay queues several times, and lost confirms cause no duplicate."""
    outbox, success = unique_name("outbox"), unique_name("success")
    names = type(NAMES)(ehlo_name=NAMES.ehlo_name, outbox=outbox, dead="dead", success=success)
    await broker.declare([QueueSpec(name=outbox, ladder=True), QueueSpec(name=success)])
    clock = AcceleratedClock(max_trip_s=(120 if isinstance(broker, RabbitMQBroker) else 400) * DAY_S)
    queues = AcceleratedQueues(broker, outbox, clock)
    queues.lose_confirms = lost_confirms
    journal = Journal(tmp_path / "journal")
    await journal.start()
    claims = Claims(tmp_path / "claims")
    due_at = START + timedelta(days=365)
    arrived: asyncio.Queue[QueueDelivery] = asyncio.Queue()
    async with FakeMx() as mx:
        harness = DeliveryHarness(
            options=options(delivery_port=mx.port), names=names, queues=queues, clock=clock, journal=journal,
            claims=claims, sleep=asyncio.sleep,
        )  # fmt: skip
        harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
        async with harness:
            message = outbox_json(nextattempt={"time": format_time(due_at)})
            await broker.publish(outbox, queue_message(orjson.dumps(message)), timeout_s=MAX_WAIT_S)
            broker.consume(success, prefetch=10, on_message=arrived.put_nowait)
            async with asyncio.timeout(MAX_WAIT_S):
                (await arrived.get()).ack()
            sent_at = clock()
            while lost_confirms and len(harness.lines.of("delivery.duplicate")) < lost_confirms:
                await asyncio.sleep(0.05)
        assert len(mx.mail) == 1
    assert sent_at >= due_at
    assert arrived.empty()
    assert queues.delays_s[0] == pytest.approx(365 * DAY_S, abs=DAY_S)
    if isinstance(broker, RabbitMQBroker) and not lost_confirms:
        assert len(queues.delays_s) >= 2, "the longest trip is 97 days"
        assert all(later < earlier for earlier, later in zip(queues.delays_s, queues.delays_s[1:], strict=False))
        assert queues.delays_s[0] > MAX_DELAY_UNITS
    await journal.close()
    claims.close()
