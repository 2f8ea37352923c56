"""The store sweep, and exports of stored content, on real queues without a running relay."""

from __future__ import annotations

import asyncio
import json
import uuid
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

import aio_pika
import pytest

from mtaq.broker.setup import create_broker, required_queues
from mtaq.config.loading import load
from mtaq.deliver.store_sweep import sweep
from mtaq.model.errors import BrokerError
from mtaq.model.queue_message import OUTBOX_TYPE, QueueMessage, QueueSpec
from mtaq.model.times import format_time, utc_now
from mtaq.storage.content.directory import prepare_directory
from mtaq.storage.content.store import open_message_store
from tests.support.cli import run_cli
from tests.support.postgresql import PostgresServer
from tests.support.queues import Inbox
from tests.support.waiting import MAX_WAIT_S

RABBITMQ = pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)


class Host:
    """A store and its queues."""

    def __init__(self, directory: Path, address: str) -> None:
        self.prefix = f"sweep-{uuid.uuid4().hex[:8]}-"
        self.directory = directory / "store"
        self.options = [
            f"--rabbitmq-address={address}",
            f"--data-directory={directory}",
            f"--run-directory={directory}",
            f"--storage-address={self.directory}",
            f"--storage-queues={self.prefix}review",
            *(f"--rabbitmq-{role}={self.prefix}{role}" for role in ("inbox", "outbox", "dead")),
        ]
        prepare_directory(self.directory, directory / "note")
        self.settings = load(path=None, environ={}, overrides=self.options)
        self.broker = create_broker(self.settings, "test")
        self.store: Any = open_message_store(self.settings.storage)

    async def key(self) -> str:
        """Store new content and return its key."""
        return str(await self.store.put(b"Subject: hi\r\n\r\nbody\r\n", header_bytes=15))

    async def publish(self, queue: str, *, days: int = 0, **properties: Any) -> None:
        """Publish a message, delayed by *days*."""
        queue_message = QueueMessage(body=json.dumps(properties).encode(), type=OUTBOX_TYPE)
        await self.broker.publish(self.prefix + queue, queue_message, timeout_s=MAX_WAIT_S, delay_s=days * 86400)

    async def sweep(self, *days: int) -> int:
        """Sweep on each of *days* from now, and return the number of deleted objects."""
        times = [utc_now() + timedelta(days=day) for day in days]
        return sum([(await sweep(self.store, self.broker, self.settings, now=now)).deleted for now in times])

    async def command(self, command: str, queue: str, *flags: str, stdin: str = "") -> CompletedProcess[str]:
        """Run ``mtaq queue COMMAND``."""
        arguments = ("queue", command, self.prefix + queue, *flags, *self.options)
        return await asyncio.to_thread(run_cli, *arguments, given=stdin.encode())


@pytest.fixture
async def host(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Host]:
    embedded = getattr(request, "param", "embedded") == "embedded"
    host = Host(tmp_path, f"embedded://{tmp_path}/queue" if embedded else request.getfixturevalue("rabbitmq").address)
    await host.broker.start()
    await host.broker.declare([*required_queues(host.settings), QueueSpec(name=f"{host.prefix}review")])
    yield host
    await host.broker.close()
    await host.store.close()


@pytest.mark.parametrize("host", ["embedded", RABBITMQ], indirect=True)
async def test_store_sweep_deletes_only_old_unreferenced_content(host: Host):
    await asyncio.gather(*(host.publish("dead", mime="unrelated") for _ in range(260)))  # more than a page
    for queue in ("inbox", "outbox", "dead", "review"):
        await host.publish(queue, key=await host.key())
    await host.publish("outbox", days=90, key=await host.key())
    await host.publish("outbox", days=90, mime={"attachments": [{"key": await host.key()}]})
    needed = list(host.store.backend.list_objects())
    await host.key()
    assert await host.sweep(2, 6, 11) == 0
    assert await host.sweep(14) == 1
    assert list(host.store.backend.list_objects()) == needed


async def test_store_sweep_keeps_content_of_unacked_message_on_embedded_queue(host: Host):
    await host.publish("inbox", key=await host.key())
    inbox = Inbox(ack=False)
    host.broker.consume(f"{host.prefix}inbox", prefetch=1, on_message=inbox)
    await inbox.wait(1)
    assert await host.sweep(40, 80) == 0


@pytest.mark.parametrize("host", [RABBITMQ], indirect=True)
async def test_store_sweep_keeps_content_of_unacked_message_on_rabbitmq(host: Host):
    """A scan cannot see the messages that a RabbitMQ consumer holds."""
    key = await host.key()
    await host.publish("inbox", key=key)
    inbox = Inbox(ack=False)
    host.broker.consume(f"{host.prefix}inbox", prefetch=1, on_message=inbox)
    await inbox.wait(1)
    assert await host.sweep(40, 41) == 0
    await host.publish("dead", key=key)
    assert await host.sweep(50) == 0
    assert len(list(host.store.backend.list_objects())) == 1  # the marker is gone
    await host.publish("inbox", received=format_time(utc_now() + timedelta(days=60)))
    await host.publish("inbox", received=format_time(utc_now()))
    with pytest.raises(BrokerError, match="consumer"):
        await host.sweep(60)


@pytest.mark.parametrize("host", [RABBITMQ], indirect=True)
async def test_repeated_store_sweeps_do_not_exhaust_quorum_queue_delivery_limit(host: Host):
    async with await aio_pika.connect(host.settings.queues.rabbitmq_address[0]) as connection:
        channel = await connection.channel()
        await channel.queue_delete(f"{host.prefix}review")
        arguments: Any = {"x-queue-type": "quorum", "x-delivery-limit": 20}
        await channel.declare_queue(f"{host.prefix}review", durable=True, arguments=arguments)
    await host.publish("review", key=await host.key())
    assert await host.sweep(*range(10, 260, 10)) == 0


async def test_export_and_import_report_missing_stored_content_and_process_other_messages(host: Host):
    lost = await host.key()
    host.store.backend.delete([lost[:32]])
    await host.publish("inbox", key=lost)
    (host.directory / "a.pdf").write_bytes(b"%PDF")
    await host.publish("inbox", mime={"attachments": [{"key": "a.pdf"}]})
    exported = await host.command("export", "inbox")
    assert (exported.returncode, len(exported.stdout.splitlines())) == (65, 2)

    (host.directory / "a.pdf").write_bytes(b"another file")
    imported = await host.command("import", "outbox", "--json", stdin=exported.stdout)
    assert (imported.returncode, json.loads(imported.stdout)["imported"]) == (65, 0)

    (host.directory / "a.pdf").unlink()
    imported = await host.command("import", "outbox", "--json", stdin=exported.stdout)
    assert (imported.returncode, json.loads(imported.stdout)["imported"]) == (65, 1)
    assert "line 1" in imported.stderr
    assert (host.directory / "a.pdf").read_bytes() == b"%PDF"


@pytest.mark.parametrize(
    "line", ['{"recipient": "a@example.org", "mime": "", "body": "8bitmime"}', '{"body": "", "priority": Infinity}']
)
async def test_import_rejects_json_that_is_not_an_export_and_names_the_line(host: Host, line: str):
    imported = await host.command("import", "outbox", "--json", stdin=line)
    assert (imported.returncode, json.loads(imported.stdout)["imported"]) == (65, 0)
    assert "line 1" in imported.stderr


async def declare_host_queues(host: Host, *queues: str, ttl_s: int) -> None:
    outbox = f"{host.prefix}outbox"
    await host.broker.declare(
        [QueueSpec(name=host.prefix + name, dead_letter_to=outbox, ttl_s=ttl_s) for name in queues]
    )


@pytest.mark.parametrize("host", [RABBITMQ], indirect=True)
async def test_store_sweep_and_queue_commands_include_per_host_queues(host: Host, postgresql: PostgresServer) -> None:
    await host.broker.close()
    host.options.append(f"--database-address={postgresql.create_database()}")  # only a cluster has these queues
    host.settings = load(path=None, environ={}, overrides=host.options)
    host.broker = create_broker(host.settings, "test")
    await host.broker.start()
    await declare_host_queues(host, "outbox.host.1", "outbox.host.2", "outbox.host.2.urgent", ttl_s=900)
    queues = ["outbox", "outbox.host.2", "outbox.host.2.urgent"]
    for queue in queues:
        await host.publish(queue, key=await host.key(), recipient=f"{queue}@example.com")
    assert await host.sweep(40, 80) == 0

    rows = json.loads((await asyncio.to_thread(run_cli, "queue", "list", "--json", *host.options)).stdout)
    assert sum(row["ready"] for row in rows) == 3
    exported = (await host.command("export", "outbox")).stdout
    assert all(f"{queue}@example.com" in exported for queue in queues)

    assert (await host.command("purge", "outbox", "--yes")).returncode == 0
    assert await host.sweep(120, 160) == 3


@pytest.mark.parametrize("host", [RABBITMQ], indirect=True)
async def test_mail_in_unconsumed_per_host_queue_returns_to_outbox(host: Host) -> None:
    """A per-host queue holds the mail that must be sent from one of that host's source IPs."""
    await declare_host_queues(host, "outbox.host.1", ttl_s=1)
    await host.publish("outbox.host.1", recipient="ann@example.com")
    inbox = Inbox(ack=True)
    host.broker.consume(f"{host.prefix}outbox", prefetch=1, on_message=inbox)
    [returned] = await inbox.wait(1)
    assert json.loads(returned.body) == {"recipient": "ann@example.com"}
