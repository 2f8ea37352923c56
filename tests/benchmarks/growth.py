"""Does a message cost more when much waits, when it goes to many sites, or while thousands of clients say nothing?

Each part compares processor time, or memory, of the same work with a little and with much, in one run.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import aiormq
from pamqp.commands import Basic

from tests.benchmarks.peers import SmtpSink
from tests.benchmarks.processes import Group, cpu_s, memory_bytes
from tests.benchmarks.relay import messages_purged
from tests.support.instance import Relay
from tests.support.rabbitmq import RabbitNode, running_node

HEADING = f"{'':30} {'with':>10} {'delivery':>12} {'RabbitMQ':>12}"
#: Small and large numbers that are compared.
WAITING, SITES = (1_000, 1_000_000), (10, 10_000)
SESSIONS = 5_000
#: Messages that are measured, behind some that warm up.
BATCH, FIRST = 5_000, 500


@dataclass(frozen=True, slots=True)
class Cost:
    """Processor time of one message.

    Attributes:
        delivery_us: Of the delivery process.
        broker_us: Of the RabbitMQ node.
    """

    delivery_us: float
    broker_us: float


def report(*, quick: bool) -> Iterator[str]:
    """Yield the table, a line as soon as it is known."""
    part = 100 if quick else 1
    batch = BATCH // part
    with running_node() as node:
        costs = [_delivered(node, batch, waiting=count // part, sites=10) for count in WAITING]
        yield from _compared("messages waiting", [count // part for count in WAITING], costs)
        # Every message has a connection of its own: with few sites they would share them.
        options = {"delivery_messages_per_connection": 1}
        costs = [_delivered(node, batch, waiting=0, sites=count // min(part, 10), **options) for count in SITES]
        yield from _compared("sites", [count // min(part, 10) for count in SITES], costs)
        yield _idle(node, SESSIONS // part)


def _compared(what: str, counts: list[int], costs: list[Cost]) -> Iterator[str]:
    for count, cost in zip(counts, costs, strict=True):
        yield f"{what:30} {count:>10,} {cost.delivery_us:>9,.0f} µs {cost.broker_us:>9,.0f} µs"
    ratio = costs[1].delivery_us / max(costs[0].delivery_us, 1.0)
    yield f"{'':30} {'ratio':>10} {ratio:>12.2f}"


def _delivered(node: RabbitNode, batch: int, *, waiting: int, sites: int, **options: object) -> Cost:
    """Deliver the first *batch* messages of a queue in which *waiting* more stand behind them."""
    with tempfile.TemporaryDirectory(prefix="mtaq-growth-", ignore_cleanup_errors=True) as name:
        directory = Path(name)
        directory.chmod(0o711)
        first = FIRST * batch // BATCH
        with contextlib.ExitStack() as stack:
            sink = SmtpSink(directory, sessions=100)
            stack.callback(sink.stop)
            sink.start()
            relay = Relay(
                directory, node.address, command="deliver", smtp_threads=1, rabbitmq_outbox="growth",
                smtp_sink_address="127.0.0.1", smtp_sink_port=sink.port, **options,
                delivery_max_recipients=1,  # the sink counts transactions
            )  # fmt: skip
            stack.callback(relay.cleanup)
            relay.start()  # declares the queue
            relay.wait_ready()
            relay.cleanup()
            asyncio.run(_fill(node.address, first + batch + waiting, sites))
            sink.begin()
            relay.start()
            sink.wait_done(first)
            workers = Group(tuple(relay.worker_pids("deliver")))
            broker = Group((int((node.directory / "pid").read_text()),), tree=True)
            before, began = sink.collect(), (cpu_s(workers), cpu_s(broker))
            sink.wait_done(first + batch)
            ended, count = (cpu_s(workers), cpu_s(broker)), sink.collect() - before
        messages_purged(node, "growth")
    if not count:  # all had gone before anybody looked
        return _delivered(node, 2 * batch, waiting=waiting, sites=sites, **options)
    used = [1e6 * (after - earlier) / count for earlier, after in zip(began, ended, strict=True)]
    return Cost(*used)


async def _fill(address: str, count: int, sites: int) -> None:
    """Put *count* messages into the outbox, for *sites* in turn, and wait until they are there."""
    connection = await aiormq.connect(address)
    channel = await connection.channel(publisher_confirms=False)
    text = "Subject: one\r\n\r\n" + "One line of text.\r\n" * 20
    for number in range(count):
        message = {"envelope": "a@sender.test", "recipient": f"b{number}@site{number % sites}.test", "mime": text}
        properties = Basic.Properties(delivery_mode=2, message_id=str(number))
        await channel.basic_publish(json.dumps(message).encode(), routing_key="growth", properties=properties)
    while ((await channel.queue_declare("growth", passive=True)).message_count or 0) < count:
        await asyncio.sleep(0.2)
    await connection.close()


def _idle(node: RabbitNode, sessions: int) -> str:
    """Say how much memory *sessions* take that have been greeted and say nothing."""
    with tempfile.TemporaryDirectory(prefix="mtaq-growth-", ignore_cleanup_errors=True) as name:
        relay = Relay(
            Path(name), node.address, command="receive", smtp_threads=1, smtp_connections=2 * sessions,
            smtp_connections_per_ip=2 * sessions,
        )  # fmt: skip
        relay.start()
        with contextlib.ExitStack() as stack:
            stack.callback(relay.cleanup)
            relay.wait_ready()
            [worker] = relay.worker_pids("receive")
            before = memory_bytes(worker, "VmRSS")
            for _ in range(sessions):
                client = stack.enter_context(socket.create_connection(("127.0.0.1", relay.port), timeout=60))
                assert client.recv(100).startswith(b"220")
            taken = memory_bytes(worker, "VmRSS") - before
    return f"{'idle sessions':30} {sessions:>10,} {taken / 1e6:>9,.1f} MB"
