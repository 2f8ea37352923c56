"""A queue is exported in order and in constant memory, however long it is. With LONG=1: 1,000,000 messages."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import aiormq
import orjson
import pytest
from pamqp.commands import Basic

from mtaq.broker import Broker, BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.model.queue_message import QueueSpec
from tests.benchmarks.processes import peak_while_running
from tests.support.instance import ROOT
from tests.support.queues import queue_message, unique_name
from tests.support.waiting import MAX_WAIT_S

LONG = bool(os.environ.get("LONG"))
FEW, MANY, SIZE_BYTES = (20_000, 1_000_000, 10) if LONG else (8_000, 24_000, 5_000)
BATCH_SIZE = 5_000
#: Allowed extra memory for exporting MANY instead of FEW messages, whose bodies alone differ by 80 MB.
GROWTH_BYTES = 20_000_000


@pytest.fixture(params=["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def address(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "embedded":
        return f"embedded://{tmp_path / 'queue'}"
    return str(request.getfixturevalue("rabbitmq").address)


async def fill(broker: Broker, address: str, queue: str, numbers: range) -> None:
    """Publish *numbers*, in their order."""
    bodies = (f'{{"n":{number},"x":"{"x" * SIZE_BYTES}"}}'.encode() for number in numbers)
    if address.startswith("embedded:"):
        while batch := [queue_message(body) for body in islice(bodies, BATCH_SIZE)]:
            await asyncio.gather(*(broker.publish(queue, each, timeout_s=MAX_WAIT_S) for each in batch))
        return
    connection = await aiormq.connect(address)  # one channel keeps the order; the client has several
    channel = await connection.channel(publisher_confirms=False)
    for body in bodies:
        await channel.basic_publish(body, routing_key=queue, properties=Basic.Properties(delivery_mode=2))
    while (depth := (await broker.depths([queue]))[queue]) is None or depth.ready <= numbers[-1]:
        await asyncio.sleep(0.2)
    await connection.close()


def numbers_in(file: Path) -> Iterator[int]:
    with file.open("rb") as lines:
        for line in lines:
            yield orjson.loads(orjson.loads(line)["body"])["n"]


def export(configuration: Path, queue: str, file: Path) -> int:
    """Export *queue* to *file*, and return the peak memory in bytes."""
    command = [sys.executable, "-m", "mtaq", "queue", "export", queue, "--config", str(configuration)]
    with file.open("wb") as output:
        process = subprocess.Popen(command, cwd=ROOT, stdout=output)
        peak_bytes = peak_while_running(process)
    assert process.returncode == 0
    return peak_bytes


async def test_queue_export_keeps_order_and_uses_constant_memory(
    address: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The export runs twice, to show that the first run does not reorder the queue."""
    configuration, file, queue = tmp_path / "mtaq.conf", tmp_path / "export", unique_name()
    configuration.write_text(
        f"rabbitmq-address: {address}\ndata-directory: {tmp_path}/data\nrun-directory: {tmp_path}/run\n"
    )
    broker = open_broker(BrokerOptions(addresses=parse_addresses(address)))
    await broker.start()
    try:
        await broker.declare([QueueSpec(name=queue)])
        await fill(broker, address, queue, range(FEW))
        few = await asyncio.to_thread(export, configuration, queue, file)
        await fill(broker, address, queue, range(FEW, MANY))
        for _ in range(2):
            began = time.monotonic()
            many = await asyncio.to_thread(export, configuration, queue, file)
            took_s = time.monotonic() - began
            with capsys.disabled():
                print(f"\n{MANY:,} messages in {took_s:.0f} s and {many / 1e6:.0f} MB; {FEW:,} in {few / 1e6:.0f} MB")
            assert many - few < GROWTH_BYTES
            assert all(number == position for position, number in enumerate(numbers_in(file)))
            assert sum(1 for _ in numbers_in(file)) == MANY
    finally:
        await broker.close()
