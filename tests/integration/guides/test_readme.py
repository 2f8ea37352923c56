"""The README's example consumer works as written."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import sys
from pathlib import Path

import orjson

from mtaq.broker.embedded import EmbeddedBroker
from mtaq.model.queue_message import INBOX_TYPE, QueueDelivery, QueueMessage, QueueSpec
from tests.support.waiting import MAX_WAIT_S

ROOT = Path(__file__).resolve().parents[3]


def readme_script() -> str:
    """Return the README's only Python block."""
    (block,) = re.findall(r"^```python\n(.*?)^```$", (ROOT / "README.md").read_text(), re.MULTILINE | re.DOTALL)
    return str(block)


async def test_readme_consumer_forwards_inbox_to_outbox_and_exits_on_sigterm(tmp_path: Path) -> None:
    broker = EmbeddedBroker(tmp_path / "queue", max_size_bytes=1 << 20)
    await broker.start()
    process = None
    try:
        await broker.declare([QueueSpec(name="inbox"), QueueSpec(name="outbox", ladder=True), QueueSpec(name="dead")])
        for recipient in ("grace@example.com", "ada@example.org"):
            message = {"message-id": recipient, "envelope": "", "recipient": recipient, "mime": "Subject: x\r\n\r\nx"}
            queue_message = QueueMessage(body=orjson.dumps(message), type=INBOX_TYPE, correlation_id=recipient)
            await broker.publish("inbox", queue_message, timeout_s=MAX_WAIT_S)
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", readme_script(), cwd=tmp_path,
            env=os.environ | {"MTAQ_RABBITMQ_ADDRESS": f"embedded://{tmp_path}/queue", "PYTHONPATH": str(ROOT)},
        )  # fmt: skip
        forwarded = await consume_by_recipient(broker, "outbox", 2)
        assert forwarded["grace@example.com"]["headers"] == {"prepend": {"X-Checked": "yes"}}
        assert "headers" not in forwarded["ada@example.org"]
        process.send_signal(signal.SIGTERM)
        assert await asyncio.wait_for(process.wait(), MAX_WAIT_S) == 0
    finally:
        if process is not None and process.returncode is None:
            process.kill()
            await process.wait()
        await broker.close()


async def consume_by_recipient(broker: EmbeddedBroker, queue: str, count: int) -> dict[str, dict[str, object]]:
    arrived: asyncio.Queue[QueueDelivery] = asyncio.Queue()
    consumer = broker.consume(queue, prefetch=count, on_message=arrived.put_nowait)
    found = {}
    async with asyncio.timeout(MAX_WAIT_S):
        for _ in range(count):
            consumed = await arrived.get()
            consumed.ack()
            message = orjson.loads(consumed.body)
            found[message["recipient"]] = message
    await consumer.stop()
    return found
