"""Queues that ``mtaq.client`` declares or publishes to become known to the sweep and to the operator's commands."""

from __future__ import annotations

import asyncio
import contextlib
import json
from datetime import timedelta

import aio_pika
import pytest

from mtaq.admin.diagnostics.store_sweep import check_swept_queues
from mtaq.broker import setup
from mtaq.broker.address import parse_addresses
from mtaq.broker.rabbitmq import registry
from mtaq.broker.rabbitmq.registry import LOCK_QUEUE, REGISTRY_QUEUE
from mtaq.client import connect
from mtaq.config.loading import load
from mtaq.console.queues.monitor import QueueMonitor
from mtaq.deliver.store_sweep import sweep
from mtaq.model.errors import BrokerError
from mtaq.model.queue_message import QueueSpec
from mtaq.model.times import utc_now
from mtaq.storage.content.directory import prepare_directory
from mtaq.storage.content.store import open_message_store
from tests.support.cli import run_cli
from tests.support.script_queues import mail
from tests.support.waiting import until

RABBITMQ = pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)
on_rabbitmq = pytest.mark.parametrize("host", [RABBITMQ], indirect=True)
on_both_brokers = pytest.mark.parametrize("host", ["embedded", RABBITMQ], indirect=True)


class Host:
    """A relay's queues and store, without its processes."""

    def __init__(self, directory, node):
        self.node = node
        self.address = node.address if node else f"embedded://{directory}/queue"
        self.options = [
            f"--rabbitmq-address={self.address}",
            f"--data-directory={directory}",
            f"--run-directory={directory}",
            f"--storage-address={directory}/store",
            *(f"--rabbitmq-{role}=mail.{role}" for role in ("inbox", "outbox", "results", "dead")),
        ]
        prepare_directory(directory / "store", directory / "note")
        self.settings = load(path=None, environ={}, overrides=self.options)
        self.broker = setup.create_broker(self.settings, "test")
        self.store = open_message_store(self.settings.storage)

    async def hold(self, queue):
        """Publish a message with stored content from a script."""
        key = str(await self.store.put(b"Subject: hi\r\n\r\nbody\r\n", header_bytes=15))
        async with connect(self.address) as queues:
            await queues.publish(queue, mail(1, key=key))

    async def count_swept(self):
        times = [utc_now() + timedelta(days=days) for days in (40, 80)]
        return sum([(await sweep(self.store, self.broker, self.settings, now=now)).deleted for now in times])

    @contextlib.asynccontextmanager
    async def channel(self):
        async with await aio_pika.connect(self.address) as connection:
            yield await connection.channel()

    def set_permissions(self, configure, write, read):
        texts = ("guest", parse_addresses(self.address).vhost, configure, write, read, "test")
        arguments = ", ".join(f'<<"{text}">>' for text in texts)
        self.node.evaluate(f"rabbit_auth_backend_internal:set_permissions({arguments}).")

    async def reconnect(self):
        await self.broker.close()
        self.broker = setup.create_broker(self.settings, "test")
        await self.broker.start()


@pytest.fixture
async def host(request, tmp_path, monkeypatch):
    monkeypatch.setattr(setup, "POST_DECLARE_DELAY_S", 0)
    host = Host(tmp_path, request.getfixturevalue("rabbitmq") if request.param == "rabbitmq" else None)
    if host.node:
        host.set_permissions(".*", ".*", ".*")
        async with host.channel() as channel:
            for name in (REGISTRY_QUEUE, "mail.review", "mail.other"):
                await channel.queue_delete(name)
    await host.broker.start()
    await host.broker.declare([*setup.required_queues(host.settings), QueueSpec(name="mail.review")])
    yield host
    await host.broker.close()
    await host.store.close()


@on_both_brokers
async def test_queues_of_scripts_are_known_to_sweep_commands_and_console(host):
    async with connect(host.address) as queues:
        await queues.declare("mail.other", dead="mail.dead")
    await host.hold("mail.review")
    assert await host.count_swept() == 0

    rows = json.loads((await asyncio.to_thread(run_cli, "queue", "list", "--json", *host.options)).stdout)
    assert {"mail.other": 0, "mail.review": 1}.items() <= {row["queue"]: row["ready"] for row in rows}.items()
    trace = await asyncio.to_thread(run_cli, "trace", "bob@example.net", "--queues", "--json", *host.options)
    assert [row["queue"] for row in json.loads(trace.stdout)["waits"]] == ["mail.review"]

    monitor = QueueMonitor(host.settings)
    task = asyncio.create_task(monitor.run())
    await until(lambda: monitor.depths)
    task.cancel()
    await asyncio.wait([task])
    assert monitor.custom_names == ["mail.other", "mail.review"]
    assert monitor.depths["mail.review"].ready == 1


@on_rabbitmq
async def test_deleted_queue_leaves_registry_and_frees_its_content(host):
    await host.hold("mail.review")
    async with host.channel() as channel:
        await channel.queue_delete("mail.review")
    assert await host.count_swept() == 1
    assert await host.broker.list_queues() == []


@on_rabbitmq
async def test_registry_is_compacted_and_survives_a_low_delivery_limit(host, monkeypatch):
    monkeypatch.setattr(registry, "BATCH_SIZE", 7)
    async with host.channel() as channel:
        arguments = {"x-queue-type": "quorum", "x-delivery-limit": 20}
        await channel.declare_queue(REGISTRY_QUEUE, durable=True, arguments=arguments)
        for body in (b"junk", b"{}", b'[1, "", "gone"]', *[b'["mail.dead"]'] * 20, b'["mail.review"]'):
            await channel.default_exchange.publish(aio_pika.Message(body), REGISTRY_QUEUE)
    for _ in range(25):
        assert await host.broker.list_queues() == ["mail.dead", "mail.review"]
    assert (await host.broker.depths([REGISTRY_QUEUE]))[REGISTRY_QUEUE].ready == 1


@on_rabbitmq
async def test_concurrent_readers_of_registry_miss_no_queue(host, monkeypatch):
    monkeypatch.setattr(registry, "LOCK_TIMEOUT_S", 60)
    await host.broker.register_queues(["mail.review"])

    async def read_repeatedly():
        broker = setup.create_broker(host.settings, "reader")
        await broker.start()
        try:
            for _ in range(5):
                await broker.register_queues(["mail.dead"])
                assert await broker.list_queues() == ["mail.dead", "mail.review"]
        finally:
            await broker.close()

    await asyncio.gather(*(read_repeatedly() for _ in range(4)))


@on_rabbitmq
@pytest.mark.parametrize("reader", ["mtaq", "other program"])
async def test_sweep_is_skipped_while_another_reader_holds_registrations(host, monkeypatch, reader):
    monkeypatch.setattr(registry, "LOCK_TIMEOUT_S", 0)
    await host.hold("mail.review")
    async with host.channel() as channel:
        queue = await channel.get_queue(REGISTRY_QUEUE)
        if reader == "mtaq":
            await channel.declare_queue(LOCK_QUEUE, exclusive=True, arguments={"x-queue-type": "classic"})
            await queue.get()
        else:
            messages = asyncio.Queue()
            await queue.consume(messages.put)
            await messages.get()
        with pytest.raises(BrokerError, match=REGISTRY_QUEUE):
            await host.count_swept()


@on_rabbitmq
async def test_sweep_is_skipped_while_registered_queue_cannot_be_read(host):
    await host.hold("mail.review")
    allowed = "^mail[.](?!review)|^mtaq[.]queues"
    host.set_permissions(allowed, ".*", allowed)
    await host.reconnect()
    with pytest.raises(BrokerError, match="review"):
        await host.count_swept()
    assert await host.broker.list_queues() == ["mail.review"]


@on_rabbitmq
async def test_registered_queue_that_is_down_is_not_treated_as_deleted(host):
    async with host.channel() as channel:
        await channel.declare_queue("mail.other", durable=True, arguments={"x-queue-type": "classic"})
    await host.hold("mail.other")
    name = f'rabbit_misc:r(<<"{parse_addresses(host.address).vhost}">>, queue, <<"mail.other">>)'
    stop = "gen_server:stop(amqqueue:get_pid(Q), shutdown, 60000)"
    host.node.evaluate(f"{{ok, Q}} = rabbit_amqqueue:lookup({name}), {stop}.")
    with pytest.raises(BrokerError, match="other"):
        await host.count_swept()
    assert await host.broker.list_queues() == ["mail.other"]


@on_rabbitmq
@pytest.mark.parametrize("has_registry", [True, False])
async def test_restricted_script_works_and_registers_if_relay_declared_registry(host, has_registry):
    if has_registry:
        await host.broker.register_queues(())
    host.set_permissions("^mail[.]", "^mail[.]|^amq[.]default$", "^mail[.]")
    await host.hold("mail.review")
    if not has_registry:  # a relay with the same permissions goes on sweeping
        await host.reconnect()
        assert await check_swept_queues(host.settings, host.broker) == []
        assert await host.count_swept() == 1
    host.set_permissions("^mail[.]|^mtaq[.]queues", "^mail[.]|^amq[.]default$", "^mail[.]|^mtaq[.]queues")
    await host.reconnect()
    assert await host.broker.list_queues() == (["mail.review"] if has_registry else [])
