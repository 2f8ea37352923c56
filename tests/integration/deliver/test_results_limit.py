"""``results-limit`` on real queues, without a running relay."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any

import aio_pika
import orjson
import pytest

from mtaq.admin.diagnostics.health.backlog import check_unread_queues
from mtaq.admin.diagnostics.health.observation import observe
from mtaq.broker.port import REMOVE, Broker
from mtaq.broker.rabbitmq import trim
from mtaq.broker.setup import create_broker
from mtaq.config import Settings
from mtaq.config.loading import load
from mtaq.deliver.results_limit import ResultsLimiter, is_result
from mtaq.model.queue_message import DSN_TYPE, OUTBOX_TYPE, RESULT_TYPE, QueueMessage, QueueSpec, ScannedMessage
from mtaq.rules.database import open_database
from tests.support.queues import MAX_WAIT_S, Inbox, unique_name
from tests.support.rabbitmq import RabbitNode

RABBITMQ = pytest.param("rabbitmq", marks=[pytest.mark.rabbitmq, pytest.mark.both_brokers])


class Events:
    """Collects the names of the logged events."""

    def __init__(self) -> None:
        self.names: list[str] = []

    def write(self, event: Any, **_: Any) -> None:
        self.names.append(event.name)


class Relay:
    """The queues and the database that the hosts of a relay share."""

    def __init__(self, directory: Path, address: str, stack: contextlib.AsyncExitStack) -> None:
        self.results, self.dead = unique_name("results"), unique_name("dead")
        self.events = Events()
        self._stack = stack
        self._options = {
            "rabbitmq-address": address, "rabbitmq-results": self.results, "rabbitmq-dead": self.dead,
            "data-directory": str(directory), "run-directory": str(directory), "user": "",
        }  # fmt: skip

    def load_settings(self, limit: int) -> Settings:
        options = self._options | {"results-limit": str(limit)}
        return load(path=None, environ={}, overrides=[f"--{key}={value}" for key, value in options.items()])

    async def connect(self) -> Broker:
        broker = create_broker(self.load_settings(1), "test")
        await broker.start()
        self._stack.push_async_callback(broker.close)
        return broker

    async def start(self) -> None:
        with open_database(self.load_settings(1).database_address):
            self.broker = await self.connect()
        await self.broker.declare([QueueSpec(name=self.results), QueueSpec(name=self.dead)])

    async def start_limiter(self, limit: int) -> ResultsLimiter:
        """Do what a delivery service does at startup."""
        settings = self.load_settings(limit)
        limiter = ResultsLimiter(lambda: settings, await self.connect(), self.events)  # type: ignore[arg-type]  # a fake
        await limiter.check()
        return limiter

    async def publish(self, names: Iterable[object], type: str = RESULT_TYPE) -> None:
        messages = [QueueMessage(body=str(name).encode(), type=type) for name in names]
        for start in range(0, len(messages), 50):  # more at once would use several channels, and lose their order
            batch = messages[start : start + 50]
            await asyncio.gather(*(self.broker.publish(self.results, item, timeout_s=MAX_WAIT_S) for item in batch))

    async def read(self, queue: str = "") -> list[str]:
        messages: list[ScannedMessage] = []
        await self.broker.scan(queue or self.results, messages.append)
        return [message.body.decode() for message in messages]

    async def list_problems(self, limit: int) -> list[str]:
        return [problem.check for problem in check_unread_queues(await observe(self.load_settings(limit)))]


@pytest.fixture(params=["embedded", RABBITMQ])
async def relay(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Relay]:
    is_embedded = request.param == "embedded"
    address = f"embedded://{tmp_path}/queue" if is_embedded else request.getfixturevalue("rabbitmq").address
    async with contextlib.AsyncExitStack() as stack:
        relay = Relay(tmp_path, address, stack)
        await relay.start()
        yield relay


def numbers(start: int, stop: int) -> list[str]:
    return [str(number) for number in range(start, stop)]


async def test_newest_results_stay_and_other_mail_keeps_its_place(relay: Relay) -> None:
    limiter = await relay.start_limiter(20)
    await relay.publish(["first mail"], OUTBOX_TYPE)
    await relay.publish(range(600))
    await relay.publish(["untyped mail"], "")
    await relay.publish(range(600, 1500))
    assert await relay.list_problems(20) == []
    await limiter.check()
    assert await relay.read() == ["first mail", "untyped mail", *numbers(1480, 1500)]
    assert relay.events.names == ["queue.trimmed"]


async def test_concurrent_trims_delete_no_more_than_the_excess(relay: Relay) -> None:
    brokers = [await relay.connect() for _ in range(3)]
    await relay.publish(range(400))
    await asyncio.gather(*(broker.trim(relay.results, 100, is_result) for broker in brokers))
    assert set(await relay.read()) >= set(numbers(300, 400))
    await brokers[0].trim(relay.results, 100, is_result)
    assert len(await relay.read()) == 100


async def test_backlog_stays_while_it_has_a_consumer_and_during_its_restart(relay: Relay) -> None:
    limiter = await relay.start_limiter(5)
    await relay.publish(range(30))
    script, inbox = await relay.connect(), Inbox()
    script.consume(relay.results, prefetch=1, on_message=inbox)
    await inbox.wait(1)
    await limiter.check()
    await limiter.check()
    await script.close()
    await limiter.check()
    assert len(await relay.read()) == 30


async def test_queue_over_new_limit_is_reported_and_left_alone_until_it_has_been_within_it(relay: Relay) -> None:
    await relay.publish(range(30))
    limiter = await relay.start_limiter(10)
    await limiter.check()
    assert (len(await relay.read()), await relay.list_problems(10)) == (30, ["results-limit"])

    await relay.broker.scan(relay.results, lambda _: REMOVE)
    await limiter.check()
    await relay.publish(range(30))
    new_host = await relay.start_limiter(10)
    assert await relay.list_problems(10) == []
    await new_host.check()
    assert await relay.read() == numbers(20, 30)


async def test_lowered_limit_is_reported_while_the_earlier_one_stays_in_force(relay: Relay) -> None:
    await relay.start_limiter(20)
    await relay.publish(range(30))
    await (await relay.start_limiter(5)).check()
    assert (await relay.read(), await relay.list_problems(5)) == (numbers(10, 30), ["results-limit"])
    await relay.publish(range(30, 50))
    await (await relay.start_limiter(25)).check()
    assert (await relay.read(), await relay.list_problems(25)) == (numbers(25, 50), [])


async def test_only_own_undeliverable_bounces_are_deleted_from_dead_letter_queue(relay: Relay) -> None:
    limiter = await relay.start_limiter(1)
    bounce = {"envelope": "", "dsn": {"notify": "NEVER"}}
    undeliverable = "undeliverable bounce: no such user"
    for name, type, reason, properties in [
        ("old", DSN_TYPE, undeliverable, bounce),
        ("relayed", DSN_TYPE, undeliverable, bounce | {"received": "2026-01-01 00:00:00"}),
        ("never attempted", DSN_TYPE, "failed, but queue dsn rejected the DSN", bounce),
        ("mail", OUTBOX_TYPE, undeliverable, bounce),
        ("result", RESULT_TYPE, "delivered, but queue results rejected the result", {}),
        ("new", DSN_TYPE, undeliverable, bounce),
    ]:
        message = QueueMessage(body=orjson.dumps(properties | {"name": name}), type=type, headers={"reason": reason})
        await relay.broker.publish(relay.dead, message, timeout_s=MAX_WAIT_S)
    await limiter.check()
    names = [orjson.loads(body)["name"] for body in await relay.read(relay.dead)]
    assert names == ["relayed", "never attempted", "mail", "result", "new"]


@pytest.mark.parametrize("relay", [RABBITMQ], indirect=True)
async def test_mail_beyond_what_a_trim_holds_moves_to_the_back_in_order(
    relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trim, "MAX_HELD_BATCHES", 1)
    await relay.publish(range(80), OUTBOX_TYPE)
    await relay.publish(range(100, 200))
    await relay.broker.trim(relay.results, 10, is_result)
    assert await relay.read() == [*numbers(0, 50), *numbers(190, 200), *numbers(50, 80)]


@pytest.mark.parametrize("relay", [RABBITMQ], indirect=True)
async def test_repeated_trims_lose_no_mail_to_the_delivery_limit(relay: Relay, rabbitmq: RabbitNode) -> None:
    relay.results = unique_name()
    async with await aio_pika.connect(rabbitmq.address) as connection:
        arguments: dict[str, Any] = {"x-queue-type": "quorum", "x-delivery-limit": 5}
        await (await connection.channel()).declare_queue(relay.results, durable=True, arguments=arguments)
    await relay.publish(["mail"], OUTBOX_TYPE)
    for _ in range(15):
        await relay.publish(range(3))
        await relay.broker.trim(relay.results, 2, is_result)
    assert "mail" in await relay.read()
