"""Whole queues on the command line: moving, purging, and taking them to a file and back."""

from __future__ import annotations

import asyncio
import json
import os
import pty
import subprocess
import sys
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import TypeVar

import aiormq
import pytest
from pamqp.commands import Basic

from mtaq.admin.queue_export import parse_export_line
from mtaq.broker import Broker, BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.model.errors import BadMessage
from mtaq.model.queue_message import OUTBOX_TYPE, RESULT_TYPE, QueueMessage, QueueSpec, ScannedMessage
from mtaq.model.times import format_time, utc_now
from tests.support.cli import run_cli
from tests.support.instance import ROOT
from tests.support.queues import unique_name
from tests.support.rabbitmq import RabbitNode
from tests.support.waiting import MAX_WAIT_S

T = TypeVar("T")


class Verbs:
    """The verbs of an operator on two queues, of which only the first has delays. Nothing consumes them."""

    def __init__(self, directory: Path, address: str) -> None:
        self.outbox, self.other = unique_name("verbs"), unique_name("other")
        self.address = address
        self.configuration = directory / "mtaq.conf"
        self.configuration.write_text(
            f"rabbitmq-address: {address}\nrabbitmq-outbox: {self.outbox}\n"
            f"data-directory: {directory}/data\nrun-directory: {directory}/run\n"
        )
        self.on_broker(
            lambda broker: broker.declare([QueueSpec(name=self.outbox, ladder=True), QueueSpec(name=self.other)])
        )

    def on_broker(self, work: Callable[[Broker], Awaitable[T]]) -> T:
        """Do something on the broker itself."""

        async def do() -> T:
            broker = open_broker(BrokerOptions(addresses=parse_addresses(self.address)))
            await broker.start()
            try:
                return await work(broker)
            finally:
                await broker.close()

        return asyncio.run(do())

    def publish(self, *queue_messages: QueueMessage, delay_s: float = 0.0) -> None:
        """Put messages into the outbox."""

        async def work(broker: Broker) -> None:
            for queue_message in queue_messages:
                await broker.publish(self.outbox, queue_message, timeout_s=MAX_WAIT_S, delay_s=delay_s)

        self.on_broker(work)

    def waiting(self, queue: str) -> list[ScannedMessage]:
        """Everything in *queue*, by body."""
        found: list[ScannedMessage] = []

        async def work(broker: Broker) -> None:
            if queue == self.outbox:
                await broker.scan(queue, found.append, delayed=True)
            await broker.scan(queue, found.append)

        self.on_broker(work)
        return sorted(found, key=lambda each: each.body)

    def command(self, *arguments: str) -> list[str]:
        """Return what runs a verb."""
        return [sys.executable, "-m", "mtaq", "queue", *arguments, "--config", str(self.configuration)]

    def run(self, *arguments: str, status: int = 0, text: bytes = b"") -> bytes:
        """Run a verb and return what it prints."""
        done = run_cli("queue", *arguments, "--config", str(self.configuration), given=text)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout.encode()


@pytest.fixture(params=["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def verbs(request: pytest.FixtureRequest, tmp_path: Path) -> Verbs:
    if request.param == "embedded":
        return Verbs(tmp_path, f"embedded://{tmp_path / 'queue'}")
    return Verbs(tmp_path, request.getfixturevalue("rabbitmq").address)


def properties(message: ScannedMessage) -> tuple[object, ...]:
    """All that must survive."""
    return (
        message.body, message.publish_id, message.correlation_id, message.type, message.priority, dict(message.headers),
    )  # fmt: skip


PARCELS = (
    QueueMessage(
        body='{ "recipient":"ä@example.org",\t"n": 1.0 }'.encode(), type=OUTBOX_TYPE, correlation_id="c1",
        publish_id="id-1", priority=3, headers={"traceparent": "00-1", "tries": 2, "odd": True},
    ),
    QueueMessage(body=b"\xff not JSON", type="somebody's", publish_id="id-2", priority=7),
    QueueMessage(body=b"{}", type="", publish_id="id-2"),
)  # fmt: skip


def test_export_and_import_keep_everything(verbs: Verbs) -> None:
    """A file takes every octet and property to another queue and back, and a second import adds nothing."""
    verbs.publish(*PARCELS)
    verbs.publish(QueueMessage(body=b"~later", type=OUTBOX_TYPE, publish_id="id-3"), delay_s=5000)
    before = verbs.waiting(verbs.outbox)
    exported = verbs.run("export", verbs.outbox)
    assert [properties(each) for each in verbs.waiting(verbs.outbox)] == [properties(each) for each in before]
    assert json.loads(verbs.run("import", verbs.outbox, "--json", text=exported)) == {"imported": 0, "there-already": 4}
    verbs.run("purge", verbs.outbox, "--yes")
    assert verbs.waiting(verbs.outbox) == []
    first, *rest = exported.splitlines(keepends=True)
    verbs.run("import", verbs.outbox, text=first)  # as far as it came before a crash
    assert json.loads(verbs.run("import", verbs.outbox, "--json", text=exported + b"\r\n\n")) == {
        "imported": 3, "there-already": 1,
    }  # fmt: skip
    after = verbs.waiting(verbs.outbox)
    assert [properties(each) for each in after] == [properties(each) for each in before]
    assert [each.publish_id for each in after if each.delay_s > 0] == ["id-3"]
    assert sum(each.delay_s for each in after) > 3000
    assert json.loads(verbs.run("import", verbs.other, "--json", text=b"".join(rest)))["imported"] == 3


#: What a program in another language may say of a message: a header of each type that Python's library can write.
FOREIGN = Basic.Properties(
    content_type="text/plain", content_encoding="utf-8", delivery_mode=2, priority=3, correlation_id="c", reply_to="r",
    expiration="86400000", message_id="m", timestamp=datetime(2026, 3, 1, tzinfo=UTC), message_type="order",
    app_id="shop",
    headers={
        "text": "ä", "number": 70_000, "no": False, "half": 0.5, "price": Decimal("1.23"), "nothing": None,
        "when": datetime(2026, 3, 1, tzinfo=UTC), "octets": bytearray(b"\xff"), "table": {"a": [1, {"b": None}]},
        "x-own": "kept",
    },
)  # fmt: skip


@pytest.mark.rabbitmq
def test_messages_of_other_programs(rabbitmq: RabbitNode, tmp_path: Path) -> None:
    """They keep properties and headers that mtaq does not know, through a file, an embedded queue and a move."""
    verbs, embedded = Verbs(tmp_path, rabbitmq.address), tmp_path / "embedded"
    embedded.mkdir()
    between = Verbs(embedded, f"embedded://{embedded / 'queue'}")

    async def on_channel(work: Callable[[aiormq.abc.AbstractChannel], Awaitable[T]]) -> T:
        connection = await aiormq.connect(rabbitmq.address)
        try:
            return await work(await connection.channel())
        finally:
            await connection.close()

    asyncio.run(
        on_channel(lambda channel: channel.basic_publish(b"hello", routing_key=verbs.outbox, properties=FOREIGN))
    )
    between.run("import", between.outbox, text=verbs.run("export", verbs.outbox))
    between.run("move", between.outbox, between.other)
    verbs.run("purge", verbs.outbox, "--yes")
    verbs.run("import", verbs.outbox, text=between.run("export", between.other))
    verbs.run("move", verbs.outbox, verbs.other)
    got = asyncio.run(on_channel(lambda channel: channel.basic_get(verbs.other, no_ack=True)))
    assert got.body == b"hello"
    found = got.header.properties
    assert found.headers.pop("redelivered") is True
    found.headers.pop("x-delivery-count", None)  # RabbitMQ's own
    found.priority = found.headers.pop("priority", found.priority)  # RabbitMQ 4 orders by another one
    assert dict(found) == dict(FOREIGN)


def test_import_through_a_pipe(verbs: Verbs) -> None:
    """One queue can be read into another directly; into itself it would be doubled, and is not."""
    verbs.publish(*PARCELS)
    for target, status in ((verbs.other, 0), (verbs.outbox, 65)):
        with subprocess.Popen(verbs.command("export", verbs.outbox), cwd=ROOT, stdout=subprocess.PIPE) as exporting:
            done = subprocess.run(verbs.command("import", target), cwd=ROOT, stdin=exporting.stdout, timeout=MAX_WAIT_S)
        assert (exporting.returncode, done.returncode) == (0, status)
        assert [properties(each) for each in verbs.waiting(target)] == sorted(
            (each.body, each.publish_id, each.correlation_id, each.type, each.priority, dict(each.headers))
            for each in PARCELS
        )


MISTAKES = ('"headers": {"a": []}', '"priority": 999', '"amqp": "?"')


def test_import_refuses(verbs: Verbs) -> None:
    """What is cut off, something else, or no order for the outbox is named; what stood before it is there."""
    verbs.publish(*PARCELS)
    exported = verbs.run("export", verbs.outbox)
    verbs.run("import", verbs.other, text=exported[:-20], status=65)
    assert len(verbs.waiting(verbs.other)) == 2
    for line in ("x", "[]", '{"body": 1}', *(f'{{"body": "", {more}}}' for more in MISTAKES)):
        verbs.run("import", verbs.other, text=line.encode(), status=65)
    verbs.run("import", verbs.outbox, text=json.dumps({"body": "{}", "type": RESULT_TYPE}).encode(), status=65)
    verbs.run("import", "nowhere", text=exported, status=73)
    verbs.run("export", "nowhere", status=73)


@pytest.mark.parametrize("line", [b"\x1f\x8b\xff" * 1000, b'{"body": 1, "x": "' + b"x" * 5000 + b'"}', b"[" * 100_000])
def test_a_line_that_is_refused_is_not_printed(line: bytes) -> None:
    """It may be a compressed file, or a message of some megabytes."""
    with pytest.raises(BadMessage) as refusal:
        parse_export_line(line)
    assert len(str(refusal.value)) < 300


def test_reader_that_stops(verbs: Verbs) -> None:
    """An export into a pipe that is closed ends, and takes nothing from the queue."""
    verbs.publish(*(QueueMessage(body=b"%03d" % number + bytes(100_000), type=OUTBOX_TYPE) for number in range(40)))
    with subprocess.Popen(verbs.command("export", verbs.outbox), cwd=ROOT, stdout=subprocess.PIPE) as exporting:
        assert exporting.stdout is not None
        exporting.stdout.readline()
        exporting.stdout.close()
        assert exporting.wait(MAX_WAIT_S) == 0
    assert len(verbs.waiting(verbs.outbox)) == 40


def test_move(verbs: Verbs) -> None:
    """What matches is in the other queue as it was, delayed messages too; the rest stays."""
    for number, delay_s in enumerate((0, 0, 5000)):
        body = json.dumps({"tag": "ab"[number % 2], "number": number}).encode()
        verbs.publish(QueueMessage(body=body, type=OUTBOX_TYPE, publish_id=str(number), priority=2), delay_s=delay_s)
    wanted = ("move", verbs.outbox, verbs.other, "--match", "tag=a")
    assert json.loads(verbs.run(*wanted, "--dry-run", "--json"))["moved"] == 2
    assert verbs.waiting(verbs.other) == []
    assert json.loads(verbs.run(*wanted, "--limit", "1", "--json"))["moved"] == 1
    assert json.loads(verbs.run(*wanted, "--json"))["moved"] == 1
    assert [(each.publish_id, each.priority) for each in verbs.waiting(verbs.other)] == [("0", 2), ("2", 2)]
    assert [each.publish_id for each in verbs.waiting(verbs.outbox)] == ["1"]
    verbs.run("move", verbs.outbox, "nowhere", status=73)
    verbs.run("move", verbs.outbox, verbs.outbox, status=64)


def test_purge(verbs: Verbs) -> None:
    """Nothing is deleted without a yes, and then only what was named."""
    verbs.publish(*(QueueMessage(body=b'{"tag": "%d"}' % number, type=OUTBOX_TYPE) for number in range(3)))
    verbs.run("purge", verbs.outbox, status=64)
    assert _answered(verbs, "\n", "purge", verbs.outbox) == 1
    assert len(verbs.waiting(verbs.outbox)) == 3
    assert _answered(verbs, "y\n", "purge", verbs.outbox, "--match", "tag=1") == 0
    assert [each.body for each in verbs.waiting(verbs.outbox)] == [b'{"tag": "0"}', b'{"tag": "2"}']
    assert json.loads(verbs.run("purge", verbs.outbox, "--yes", "--json"))["deleted"] == 2
    assert verbs.waiting(verbs.outbox) == []


def test_imported_mail_arrives_anew(verbs: Verbs) -> None:
    """Otherwise an earlier cancellation would stop a corrected export."""
    verbs.publish(QueueMessage(body=b"{}", type=OUTBOX_TYPE, headers={"arrived": 1, "cancelled-by": "request"}))
    exported = verbs.run("export", verbs.outbox)
    assert run_cli("queue", "import", verbs.other, "--config", str(verbs.configuration), given=exported).returncode == 0
    [imported] = verbs.waiting(verbs.other)
    assert "cancelled-by" not in imported.headers
    assert int(imported.headers["arrived"]) > 1


def test_purge_by_age(verbs: Verbs) -> None:
    old, recent = "2001-01-01 00:00:00", format_time(utc_now())
    messages = [
        {"received": old},
        {"results": [{"time": old}], "nextattempt": {"time": "9000-01-01 00:00:00"}},
        {"received": old, "results": [{"time": old}, {"time": recent}]},
        {"received": 5, "results": "none"},
    ]
    bodies = [json.dumps(message).encode() for message in messages] + [b"not JSON"]
    verbs.publish(*(QueueMessage(body=body, type=RESULT_TYPE) for body in bodies))
    command = ("purge", verbs.outbox, "--older-than", "30d", "--json")
    assert json.loads(verbs.run(*command, "--dry-run"))["deleted"] == 2
    assert len(verbs.waiting(verbs.outbox)) == 5
    assert json.loads(verbs.run(*command, "--yes"))["deleted"] == 2
    assert [each.body for each in verbs.waiting(verbs.outbox)] == sorted(bodies[2:])
    for age in ("30", "", "-1d", "0", "soon", "9000-01-01"):
        verbs.run("purge", verbs.outbox, f"--older-than={age}", "--yes", status=64)
    verbs.run("purge", verbs.outbox, "--older-than", "0.000001s", "--yes")  # the broker dates the last two
    assert verbs.waiting(verbs.outbox) == []


def test_match_follows_a_dotted_path(verbs: Verbs) -> None:
    bodies = [b'{"connection": "ann"}', b'{"connection": {"user": "ann"}}', b'{"connection": {"user": "joann"}}']
    verbs.publish(*(QueueMessage(body=body, type=OUTBOX_TYPE) for body in bodies))
    verbs.run("purge", verbs.outbox, "--match", "connection.user=ann", "--yes")
    assert [each.body for each in verbs.waiting(verbs.outbox)] == bodies[::2]


def _answered(verbs: Verbs, answer: str, *arguments: str) -> int:
    """Run a verb on a terminal, where somebody types *answer*."""
    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, answer.encode())
        return subprocess.run(verbs.command(*arguments), cwd=ROOT, stdin=terminal, timeout=MAX_WAIT_S).returncode
    finally:
        os.close(keyboard)
        os.close(terminal)
