"""An embedded queue that has filled its disk rejects new mail, and can still be drained."""

from __future__ import annotations

import asyncio
import os
import resource
import subprocess
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from mtaq.broker.embedded import EmbeddedBroker
from mtaq.model.errors import QueueFull
from mtaq.model.queue_message import QueueSpec
from mtaq.storage.journal.claims import Claims
from tests.support.queues import Inbox, queue_message

DISK_BYTES = 24 << 20
BODY = b"x" * 300_000
QUEUES = [QueueSpec(name="inbox"), QueueSpec(name="outbox", ladder=True)]


@pytest.fixture(params=["tmpfs", "counted"])
def disk(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A small disk: a real tmpfs, or a directory with simulated free space for users who cannot mount."""
    if request.param == "counted":
        monkeypatch.setattr(os, "statvfs", lambda _: fake_statvfs(tmp_path))
        yield tmp_path
        return
    options = ["-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", str(tmp_path)]
    if subprocess.run(["mount", *options], capture_output=True, check=False).returncode != 0:
        pytest.skip("mounting a small disk is not permitted here")
    yield tmp_path
    subprocess.run(["umount", "--lazy", str(tmp_path)], check=True)


def fake_statvfs(directory: Path) -> SimpleNamespace:
    used = sum(file.stat().st_blocks * 512 for file in directory.rglob("*") if file.is_file())
    return SimpleNamespace(f_frsize=1, f_blocks=DISK_BYTES, f_bavail=max(0, DISK_BYTES - used))


async def open_embedded(directory: Path) -> EmbeddedBroker:
    broker = EmbeddedBroker(directory, max_size_bytes=8 << 20)
    await broker.start()
    await broker.declare(QUEUES)
    return broker


async def fill(broker: EmbeddedBroker) -> int:
    """Publish until the queue is full, and return the number of accepted messages."""
    for count in range(DISK_BYTES // len(BODY)):
        try:
            await broker.publish("inbox", queue_message(BODY), timeout_s=30)
        except QueueFull:
            return count
    pytest.fail("the queue accepted more than the disk holds")


async def test_full_embedded_queue_accepts_mail_again_after_being_drained(disk: Path) -> None:
    publisher = await open_embedded(disk / "queue")
    accepted = await fill(publisher)
    assert accepted > 20
    consumer = await open_embedded(disk / "queue")
    inbox = Inbox(ack=True)
    consumer.consume("inbox", prefetch=5, on_message=inbox)
    await inbox.wait(accepted, timeout_s=120)
    await consumer.close()
    async with asyncio.timeout(120):
        while (refilled := await fill(publisher)) < accepted * 3 // 4:
            await drain(publisher)
    assert refilled <= accepted + 1
    await publisher.close()


async def drain(broker: EmbeddedBroker) -> None:
    depth = (await broker.depths(["inbox"]))["inbox"]
    assert depth is not None
    inbox = Inbox(ack=True)
    consumer = broker.consume("inbox", prefetch=100, on_message=inbox)
    await inbox.wait(depth.ready, timeout_s=120)
    await consumer.stop()
    await asyncio.sleep(0.1)


async def test_consumer_can_move_messages_between_queues_on_full_disk(disk: Path) -> None:
    """Space is reserved for retries and forwarded messages, although new mail is rejected."""
    publisher = await open_embedded(disk / "queue")
    accepted = await fill(publisher)
    worker = await open_embedded(disk / "queue")
    arrived = Inbox()
    worker.consume("inbox", prefetch=5, on_message=arrived)
    for number in range(accepted):
        message = (await arrived.wait(number + 1, timeout_s=120))[number]
        await worker.publish("outbox", queue_message(message.body), timeout_s=30, delay_s=3600)
        message.ack()
    await worker.close()
    depths = await publisher.depths(["inbox", "outbox"])
    assert [depth and (depth.ready, sum(depth.delayed.values())) for depth in depths.values()] == [
        (0, 0),
        (0, accepted),
    ]
    await publisher.close()


def test_claims_file_that_cannot_be_allocated_raises_error_with_path(tmp_path: Path) -> None:
    """Workers lock messages in this file. Failing at startup avoids a fatal signal later."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (65536, before[1]))
    try:
        with pytest.raises(OSError, match=str(tmp_path)):
            Claims(tmp_path / "claims")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
