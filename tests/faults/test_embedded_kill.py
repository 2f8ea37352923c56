"""The embedded queue loses no confirmed message and redelivers no acknowledged one when its processes are killed."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

from mtaq.broker.embedded import EmbeddedBroker
from mtaq.model.queue_message import QueueDelivery
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.faults

ROUNDS = 20 if os.environ.get("LONG") else 3
PROJECT = Path(__file__).parents[2]


class Worker:
    """A ``tests.support.embedded_worker`` process and its log."""

    def __init__(self, role: str, directory: Path, log: Path) -> None:
        self.log = log
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "tests.support.embedded_worker", role, str(directory)],
                stdout=output,
                cwd=PROJECT,
            )

    def logged(self, command: str) -> list[str]:
        lines = self.log.read_text().splitlines()
        return [line.split()[1] for line in lines if line.startswith(command + " ")]

    def wait_until_logged(self, command: str, count: int) -> None:
        deadline = time.monotonic() + MAX_WAIT_S
        while len(self.logged(command)) < count:
            assert self.process.poll() is None, "the worker exited unexpectedly"
            assert time.monotonic() < deadline, f"{self.log} stopped growing"
            time.sleep(0.01)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


async def drain(directory: Path) -> list[str]:
    """Consume and acknowledge the remaining messages, and return their IDs."""
    broker = EmbeddedBroker(directory, max_size_bytes=1 << 20)
    await broker.start()
    received: list[str] = []
    more = asyncio.Event()

    def on_message(message: QueueDelivery) -> None:
        received.append(message.correlation_id)
        message.ack()
        more.set()

    broker.consume("work", prefetch=1000, on_message=on_message)
    while True:
        more.clear()
        try:
            async with asyncio.timeout(1.0):
                await more.wait()
        except TimeoutError:
            break
    await broker.close()
    return received


def test_kills_lose_no_confirmed_message_and_redeliver_no_acked_message(tmp_path: Path) -> None:
    """Two publishers and two consumers are repeatedly killed together while they work."""
    directory = tmp_path / "queue"
    workers: list[Worker] = []
    for number in range(ROUNDS):
        round_workers = [
            Worker(role, directory, tmp_path / f"{number}-{role}-{index}")
            for role in ("publish", "consume")
            for index in (1, 2)
        ]
        for worker in round_workers[:2]:
            worker.wait_until_logged("confirmed", 200 + 37 * number)
        for worker in round_workers[2:]:
            worker.wait_until_logged("acked", 20 + 7 * number)
        for worker in round_workers:
            worker.kill()
        workers += round_workers

    remaining = asyncio.run(drain(directory))

    confirmed = [name for worker in workers for name in worker.logged("confirmed")]
    acked = [name for worker in workers for name in worker.logged("acked")]
    received = Counter(name for worker in workers for name in worker.logged("took"))
    assert set(confirmed) <= set(received) | set(remaining)
    assert not set(acked) & set(remaining)
    assert len(acked) == len(set(acked))
    assert len(remaining) == len(set(remaining))
    redelivered = [name for name in remaining if received[name]]
    print(
        f"{len(confirmed)} confirmed, {len(acked)} acked, {len(remaining)} left, {len(redelivered)} of them redelivered"
    )


def test_unacked_messages_of_killed_consumer_are_redelivered_to_another(tmp_path: Path) -> None:
    directory = tmp_path / "queue"
    publisher = Worker("publish", directory, tmp_path / "publisher")
    publisher.wait_until_logged("confirmed", 100)
    publisher.kill()
    holder = Worker("hold", directory, tmp_path / "holder")
    holder.wait_until_logged("took", 100)
    survivor = Worker("consume", directory, tmp_path / "heir")
    holder.kill()
    held = set(holder.logged("took"))
    survivor.wait_until_logged("acked", len(held))
    survivor.kill()
    redelivered = {line.split()[1] for line in survivor.log.read_text().splitlines() if line.endswith(" 1")}
    assert held <= redelivered
