"""How costs scale with the queue length, the number of sites and the number of idle SMTP sessions.

The first two compare the CPU time per message at a small and a large size in one run. The last measures memory.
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

HEADING = f"{'':30} {'count':>10} {'delivery':>12} {'RabbitMQ':>12}"
#: The small and large sizes to compare.
BACKLOGS, SITES = (1_000, 1_000_000), (10, 10_000)
SESSIONS = 5_000
#: The number of measured messages, and of the warm-up messages before them.
BATCH, WARM_UP = 5_000, 500


@dataclass(frozen=True, slots=True)
class Cost:
    """CPU time per message, of the delivery worker and of the RabbitMQ node."""

    delivery_us: float
    broker_us: float


def report(*, quick: bool) -> Iterator[str]:
    """Yield each line of the table as soon as it has been measured."""
    divisor = 100 if quick else 1
    batch = BATCH // divisor
    with running_node() as node:
        costs = [_measure_delivery(node, batch, backlog=count // divisor, sites=10) for count in BACKLOGS]
        yield from _format_comparison("queued messages", [count // divisor for count in BACKLOGS], costs)
        # Disable connection reuse, which would favour the run with few sites.
        options = {"delivery_messages_per_connection": 1}
        costs = [
            _measure_delivery(node, batch, backlog=0, sites=count // min(divisor, 10), **options) for count in SITES
        ]
        yield from _format_comparison("sites", [count // min(divisor, 10) for count in SITES], costs)
        yield _measure_idle_sessions(node, SESSIONS // divisor)


def _format_comparison(label: str, counts: list[int], costs: list[Cost]) -> Iterator[str]:
    for count, cost in zip(counts, costs, strict=True):
        yield f"{label:30} {count:>10,} {cost.delivery_us:>9,.0f} µs {cost.broker_us:>9,.0f} µs"
    ratio = costs[1].delivery_us / max(costs[0].delivery_us, 1.0)
    yield f"{'':30} {'ratio':>10} {ratio:>12.2f}"


def _measure_delivery(node: RabbitNode, batch: int, *, backlog: int, sites: int, **options: object) -> Cost:
    """Measure the delivery of *batch* messages from a queue that holds *backlog* more."""
    with tempfile.TemporaryDirectory(prefix="mtaq-growth-", ignore_cleanup_errors=True) as name:
        directory = Path(name)
        directory.chmod(0o711)
        warm_up = WARM_UP * batch // BATCH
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
            asyncio.run(_fill_outbox(node.address, warm_up + batch + backlog, sites))
            sink.begin()
            relay.start()
            sink.wait_done(warm_up)
            workers = Group(tuple(relay.worker_pids("deliver")))
            broker = Group((int((node.directory / "pid").read_text()),), tree=True)
            before, cpu_before = sink.collect(), (cpu_s(workers), cpu_s(broker))
            sink.wait_done(warm_up + batch)
            cpu_after, count = (cpu_s(workers), cpu_s(broker)), sink.collect() - before
        messages_purged(node, "growth")
    if not count:  # the whole batch was delivered before the measurement started
        return _measure_delivery(node, 2 * batch, backlog=backlog, sites=sites, **options)
    used = [1e6 * (after - earlier) / count for earlier, after in zip(cpu_before, cpu_after, strict=True)]
    return Cost(*used)


async def _fill_outbox(address: str, count: int, sites: int) -> None:
    """Publish *count* messages to the outbox, spread evenly over *sites*, and wait until all are queued."""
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


def _measure_idle_sessions(node: RabbitNode, sessions: int) -> str:
    """Return the table row for the memory used by *sessions* connections that are idle after the greeting."""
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
            growth_bytes = memory_bytes(worker, "VmRSS") - before
    return f"{'idle sessions':30} {sessions:>10,} {growth_bytes / 1e6:>9,.1f} MB"
