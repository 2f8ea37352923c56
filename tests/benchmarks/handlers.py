"""Compare ``mtaq script`` with the client's own loops, as each moves a backlog from the inbox to the outbox."""

from __future__ import annotations

import asyncio
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from mtaq.broker import Broker, BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.model.address import Address
from mtaq.model.queue_message import QueueSpec
from mtaq.receive.offline import receive_offline
from tests.benchmarks.processes import Group, cpu_s
from tests.support.instance import ROOT
from tests.support.waiting import MAX_WAIT_S

MESSAGES = 10_000
HEADING = "script                          messages/s  CPU: µs per message"

_MAIL = b"From: ann@sender.test\r\nTo: bob@site.test\r\nSubject: Hello\r\n\r\n" + (b"x" * 70 + b"\r\n") * 14
#: Forwarded before the measurement starts, so that it excludes the script's start.
_WARM_UP_MESSAGES = 200
_MAX_WAITING_MESSAGES = 2000

_SYNC_LOOP = """
from mtaq.client.sync import address_from_environment, connect
with connect(address_from_environment()) as queues:
    queues.stop_on_signals()
    for message in queues.consume("inbox"):
        with message:
            message.forward("outbox")
"""
_ASYNC_LOOP = """
import asyncio
from mtaq.client import address_from_environment, connect
async def main():
    async with connect(address_from_environment()) as queues:
        queues.stop_on_signals()
        async for message in queues.consume("inbox"):
            async with message:
                message.forward("outbox")
asyncio.run(main())
"""


class Script(NamedTuple):
    """A script to measure; *workers* is 0 for one with its own loop."""

    name: str
    source: str
    workers: int = 0


SCRIPTS = (
    Script("loop", _SYNC_LOOP),
    Script("async loop", _ASYNC_LOOP),
    Script("empty handler", "def handle(message): pass", 1),
    Script("empty async handler", "async def handle(message): pass", 1),
    Script("300 ms, 60 threads", "import time\ndef handle(message): time.sleep(0.3)", 60),
    Script("300 ms, 60 tasks", "import asyncio\nasync def handle(message): await asyncio.sleep(0.3)", 60),
)


def report(address: str, messages: int, rounds: int) -> Iterator[str]:
    """Run the scripts in turn, *rounds* times, and yield a row with the medians of each."""
    runs: dict[Script, list[tuple[float, float]]] = {script: [] for script in SCRIPTS}
    for _ in range(rounds):
        for script, results in runs.items():
            count = min(messages, _MAX_WAITING_MESSAGES) if script.workers > 1 else messages
            results.append(asyncio.run(_measure(address, script, count)))
    for script, results in runs.items():
        rate, cpu_us = map(statistics.median, zip(*results, strict=True))
        yield f"{script.name:31} {rate:10.0f} {cpu_us:20.0f}"


async def _measure(address: str, script: Script, count: int) -> tuple[float, float]:
    """Return the messages per second, and the script's CPU time per message in microseconds."""
    broker = open_broker(BrokerOptions(addresses=parse_addresses(address)))
    await broker.start()
    try:
        await broker.declare([QueueSpec(name=name) for name in ("inbox", "outbox", "dead")])
        with tempfile.TemporaryDirectory(prefix="mtaq-handlers-") as directory:
            path = Path(directory, "script.py")
            path.write_text(script.source)
            await _fill_inbox(broker, _WARM_UP_MESSAGES + count)
            arguments = ["-m", "mtaq", "script", path, f"--workers={script.workers}"] if script.workers else [path]
            return await _time_process(broker, [sys.executable, *map(str, arguments)], address, count)
    finally:
        await broker.close()


async def _fill_inbox(broker: Broker, count: int) -> None:
    for start in range(0, count, 100):
        recipients = [Address(f"bob{number}", "site.test") for number in range(start, min(start + 100, count))]
        batch = []
        for recipient in recipients:
            mail = b"Message-ID: <%b@sender.test>\r\n%b" % (recipient.local_part.encode(), _MAIL)
            batch += await receive_offline(mail, Address("ann", "sender.test"), [recipient])
        await asyncio.gather(*(broker.publish("inbox", message, timeout_s=MAX_WAIT_S) for message in batch))


async def _time_process(broker: Broker, command: list[str], address: str, count: int) -> tuple[float, float]:
    environment = {"PYTHONPATH": str(ROOT), **os.environ, "MTAQ_RABBITMQ_ADDRESS": address}
    process = await asyncio.create_subprocess_exec(*command, env=environment, stderr=subprocess.DEVNULL)
    marks: list[tuple[float, float]] = []
    arrived_count, finished = 0, asyncio.Event()

    def on_message(delivery) -> None:
        nonlocal arrived_count
        delivery.ack()
        arrived_count += 1
        if arrived_count in (_WARM_UP_MESSAGES, _WARM_UP_MESSAGES + count):
            marks.append((time.monotonic(), cpu_s(Group((process.pid,)))))
        if len(marks) == 2:
            finished.set()

    consumer = broker.consume("outbox", prefetch=1000, on_message=on_message)
    try:
        await asyncio.wait_for(finished.wait(), MAX_WAIT_S + count / 100)
    finally:
        process.terminate()
        await process.wait()
        await consumer.stop()
    (started_at, start_cpu_s), (ended_at, end_cpu_s) = marks
    return count / (ended_at - started_at), (end_cpu_s - start_cpu_s) / count * 1e6
