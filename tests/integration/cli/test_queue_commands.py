"""The ``mtaq queue`` commands: move, purge, export and import."""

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


class QueueCli:
    """Runs ``mtaq queue`` on two queues without consumers. Only the outbox has delay queues."""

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
        """Run *work* with a direct connection to the broker."""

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
        """Return all messages in *queue*, sorted by body."""
        found: list[ScannedMessage] = []

        async def work(broker: Broker) -> None:
            if queue == self.outbox:
                await broker.scan(queue, found.append, delayed=True)
            await broker.scan(queue, found.append)

        self.on_broker(work)
        return sorted(found, key=lambda each: each.body)

    def command(self, *arguments: str) -> list[str]:
        """Return the command line for a ``queue`` subcommand."""
        return [sys.executable, "-m", "mtaq", "queue", *arguments, "--config", str(self.configuration)]

    def run(self, *arguments: str, status: int = 0, text: bytes = b"") -> bytes:
        """Run a ``queue`` subcommand and return its output."""
        result = run_cli("queue", *arguments, "--config", str(self.configuration), given=text)
        assert result.returncode == status, result.stdout + result.stderr
        return result.stdout.encode()


@pytest.fixture(params=["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def cli(request: pytest.FixtureRequest, tmp_path: Path) -> QueueCli:
    if request.param == "embedded":
        return QueueCli(tmp_path, f"embedded://{tmp_path / 'queue'}")
    return QueueCli(tmp_path, request.getfixturevalue("rabbitmq").address)


def properties(message: ScannedMessage) -> tuple[object, ...]:
    """Return the properties that an export must preserve."""
    return (
        message.body, message.publish_id, message.correlation_id, message.type, message.priority, dict(message.headers),
    )  # fmt: skip


MESSAGES = (
    QueueMessage(
        body='{ "recipient":"ä@example.org",\t"n": 1.0 }'.encode(), type=OUTBOX_TYPE, correlation_id="c1",
        publish_id="id-1", priority=3, headers={"traceparent": "00-1", "tries": 2, "odd": True},
    ),
    QueueMessage(body=b"\xff not JSON", type="somebody's", publish_id="id-2", priority=7),
    QueueMessage(body=b"{}", type="", publish_id="id-2"),
)  # fmt: skip


def test_queue_export_and_import_preserve_messages_and_import_is_idempotent(cli: QueueCli) -> None:
    cli.publish(*MESSAGES)
    cli.publish(QueueMessage(body=b"~later", type=OUTBOX_TYPE, publish_id="id-3"), delay_s=5000)
    before = cli.waiting(cli.outbox)
    exported = cli.run("export", cli.outbox)
    assert [properties(each) for each in cli.waiting(cli.outbox)] == [properties(each) for each in before]
    assert json.loads(cli.run("import", cli.outbox, "--json", text=exported)) == {"imported": 0, "there-already": 4}
    cli.run("purge", cli.outbox, "--yes")
    assert cli.waiting(cli.outbox) == []
    first, *rest = exported.splitlines(keepends=True)
    cli.run("import", cli.outbox, text=first)  # simulates an import that was interrupted
    assert json.loads(cli.run("import", cli.outbox, "--json", text=exported + b"\r\n\n")) == {
        "imported": 3, "there-already": 1,
    }  # fmt: skip
    after = cli.waiting(cli.outbox)
    assert [properties(each) for each in after] == [properties(each) for each in before]
    assert [each.publish_id for each in after if each.delay_s > 0] == ["id-3"]
    assert sum(each.delay_s for each in after) > 3000
    assert json.loads(cli.run("import", cli.other, "--json", text=b"".join(rest)))["imported"] == 3


#: AMQP properties that another program might set, with a header of every type that aiormq can encode.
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
def test_queue_export_import_and_move_preserve_amqp_properties_and_headers_of_other_clients(
    rabbitmq: RabbitNode, tmp_path: Path
) -> None:
    cli, embedded = QueueCli(tmp_path, rabbitmq.address), tmp_path / "embedded"
    embedded.mkdir()
    intermediate = QueueCli(embedded, f"embedded://{embedded / 'queue'}")

    async def on_channel(work: Callable[[aiormq.abc.AbstractChannel], Awaitable[T]]) -> T:
        connection = await aiormq.connect(rabbitmq.address)
        try:
            return await work(await connection.channel())
        finally:
            await connection.close()

    asyncio.run(on_channel(lambda channel: channel.basic_publish(b"hello", routing_key=cli.outbox, properties=FOREIGN)))
    intermediate.run("import", intermediate.outbox, text=cli.run("export", cli.outbox))
    intermediate.run("move", intermediate.outbox, intermediate.other)
    cli.run("purge", cli.outbox, "--yes")
    cli.run("import", cli.outbox, text=intermediate.run("export", intermediate.other))
    cli.run("move", cli.outbox, cli.other)
    got = asyncio.run(on_channel(lambda channel: channel.basic_get(cli.other, no_ack=True)))
    assert got.body == b"hello"
    found = got.header.properties
    assert found.headers.pop("redelivered") is True
    found.headers.pop("x-delivery-count", None)  # added by RabbitMQ
    found.priority = found.headers.pop(
        "priority", found.priority
    )  # mtaq keeps the original priority in a header on RabbitMQ 4
    assert dict(found) == dict(FOREIGN)


def test_queue_export_can_be_piped_into_another_queue_but_not_the_same_one(cli: QueueCli) -> None:
    cli.publish(*MESSAGES)
    for target, status in ((cli.other, 0), (cli.outbox, 65)):
        with subprocess.Popen(cli.command("export", cli.outbox), cwd=ROOT, stdout=subprocess.PIPE) as exporting:
            result = subprocess.run(cli.command("import", target), cwd=ROOT, stdin=exporting.stdout, timeout=MAX_WAIT_S)
        assert (exporting.returncode, result.returncode) == (0, status)
        assert [properties(each) for each in cli.waiting(target)] == sorted(
            (each.body, each.publish_id, each.correlation_id, each.type, each.priority, dict(each.headers))
            for each in MESSAGES
        )


INVALID_FIELDS = ('"headers": {"a": []}', '"priority": 999', '"amqp": "?"')


def test_queue_import_rejects_truncated_or_invalid_lines_and_keeps_earlier_ones(cli: QueueCli) -> None:
    cli.publish(*MESSAGES)
    exported = cli.run("export", cli.outbox)
    cli.run("import", cli.other, text=exported[:-20], status=65)
    assert len(cli.waiting(cli.other)) == 2
    for line in ("x", "[]", '{"body": 1}', *(f'{{"body": "", {more}}}' for more in INVALID_FIELDS)):
        cli.run("import", cli.other, text=line.encode(), status=65)
    cli.run("import", cli.outbox, text=json.dumps({"body": "{}", "type": RESULT_TYPE}).encode(), status=65)
    cli.run("import", "nowhere", text=exported, status=73)
    cli.run("export", "nowhere", status=73)


@pytest.mark.parametrize("line", [b"\x1f\x8b\xff" * 1000, b'{"body": 1, "x": "' + b"x" * 5000 + b'"}', b"[" * 100_000])
def test_queue_import_error_does_not_print_the_whole_invalid_line(line: bytes) -> None:
    """The line may be compressed data, or a message of several megabytes."""
    with pytest.raises(BadMessage) as error:
        parse_export_line(line)
    assert len(str(error.value)) < 300


def test_queue_export_to_closed_pipe_exits_cleanly_and_leaves_queue_intact(cli: QueueCli) -> None:
    cli.publish(*(QueueMessage(body=b"%03d" % number + bytes(100_000), type=OUTBOX_TYPE) for number in range(40)))
    with subprocess.Popen(cli.command("export", cli.outbox), cwd=ROOT, stdout=subprocess.PIPE) as exporting:
        assert exporting.stdout is not None
        exporting.stdout.readline()
        exporting.stdout.close()
        assert exporting.wait(MAX_WAIT_S) == 0
    assert len(cli.waiting(cli.outbox)) == 40


def test_queue_move_transfers_only_matching_messages_including_delayed_ones(cli: QueueCli) -> None:
    for number, delay_s in enumerate((0, 0, 5000)):
        body = json.dumps({"tag": "ab"[number % 2], "number": number}).encode()
        cli.publish(QueueMessage(body=body, type=OUTBOX_TYPE, publish_id=str(number), priority=2), delay_s=delay_s)
    move = ("move", cli.outbox, cli.other, "--match", "tag=a")
    assert json.loads(cli.run(*move, "--dry-run", "--json"))["moved"] == 2
    assert cli.waiting(cli.other) == []
    assert json.loads(cli.run(*move, "--limit", "1", "--json"))["moved"] == 1
    assert json.loads(cli.run(*move, "--json"))["moved"] == 1
    assert [(each.publish_id, each.priority) for each in cli.waiting(cli.other)] == [("0", 2), ("2", 2)]
    assert [each.publish_id for each in cli.waiting(cli.outbox)] == ["1"]
    cli.run("move", cli.outbox, "nowhere", status=73)
    cli.run("move", cli.outbox, cli.outbox, status=64)


def test_queue_purge_needs_confirmation_and_deletes_only_matching_messages(cli: QueueCli) -> None:
    cli.publish(*(QueueMessage(body=b'{"tag": "%d"}' % number, type=OUTBOX_TYPE) for number in range(3)))
    cli.run("purge", cli.outbox, status=64)
    assert _run_with_answer(cli, "\n", "purge", cli.outbox) == 1
    assert len(cli.waiting(cli.outbox)) == 3
    assert _run_with_answer(cli, "y\n", "purge", cli.outbox, "--match", "tag=1") == 0
    assert [each.body for each in cli.waiting(cli.outbox)] == [b'{"tag": "0"}', b'{"tag": "2"}']
    assert json.loads(cli.run("purge", cli.outbox, "--yes", "--json"))["deleted"] == 2
    assert cli.waiting(cli.outbox) == []


def test_queue_purge_without_conditions_reports_what_the_broker_deleted(cli: QueueCli) -> None:
    cli.publish(*(QueueMessage(body=b"{}", type=OUTBOX_TYPE) for _ in range(3)))
    cli.run("move", cli.outbox, cli.other)
    assert json.loads(cli.run("purge", cli.other, "--dry-run", "--json"))["deleted"] == 3
    assert json.loads(cli.run("purge", cli.other, "--yes", "--json")) == {"looked-at": 3, "deleted": 3}
    assert cli.waiting(cli.other) == []


def test_queue_import_resets_arrival_time_and_drops_cancelled_by_header(cli: QueueCli) -> None:
    """Otherwise an earlier cancellation would stop a corrected export."""
    cli.publish(QueueMessage(body=b"{}", type=OUTBOX_TYPE, headers={"arrived": 1, "cancelled-by": "request"}))
    exported = cli.run("export", cli.outbox)
    assert run_cli("queue", "import", cli.other, "--config", str(cli.configuration), given=exported).returncode == 0
    [imported] = cli.waiting(cli.other)
    assert "cancelled-by" not in imported.headers
    assert int(imported.headers["arrived"]) > 1


def test_queue_purge_older_than_deletes_only_old_messages_and_rejects_invalid_ages(cli: QueueCli) -> None:
    old, recent = "2001-01-01 00:00:00", format_time(utc_now())
    messages = [
        {"received": old},
        {"results": [{"time": old}], "nextattempt": {"time": "9000-01-01 00:00:00"}},
        {"received": old, "results": [{"time": old}, {"time": recent}]},
        {"received": 5, "results": "none"},
    ]
    bodies = [json.dumps(message).encode() for message in messages] + [b"not JSON"]
    cli.publish(*(QueueMessage(body=body, type=RESULT_TYPE) for body in bodies))
    command = ("purge", cli.outbox, "--older-than", "30d", "--json")
    assert json.loads(cli.run(*command, "--dry-run"))["deleted"] == 2
    assert len(cli.waiting(cli.outbox)) == 5
    assert json.loads(cli.run(*command, "--yes"))["deleted"] == 2
    assert [each.body for each in cli.waiting(cli.outbox)] == sorted(bodies[2:])
    for age in ("30", "", "-1d", "0", "soon", "9000-01-01"):
        cli.run("purge", cli.outbox, f"--older-than={age}", "--yes", status=64)
    cli.run("purge", cli.outbox, "--older-than", "0.000001s", "--yes")  # the last two have only the broker's timestamp
    assert cli.waiting(cli.outbox) == []


def test_queue_purge_match_option_selects_messages_by_nested_json_property(cli: QueueCli) -> None:
    bodies = [b'{"connection": "ann"}', b'{"connection": {"user": "ann"}}', b'{"connection": {"user": "joann"}}']
    cli.publish(*(QueueMessage(body=body, type=OUTBOX_TYPE) for body in bodies))
    cli.run("purge", cli.outbox, "--match", "connection.user=ann", "--yes")
    assert [each.body for each in cli.waiting(cli.outbox)] == bodies[::2]


def _run_with_answer(cli: QueueCli, answer: str, *arguments: str) -> int:
    """Run a subcommand on a pseudo-terminal, type *answer*, and return the exit status."""
    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, answer.encode())
        return subprocess.run(cli.command(*arguments), cwd=ROOT, stdin=terminal, timeout=MAX_WAIT_S).returncode
    finally:
        os.close(keyboard)
        os.close(terminal)
