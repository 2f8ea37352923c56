"""A process that publishes to, or consumes from, an embedded queue until it is killed.

Run as ``python -m tests.support.embedded_worker publish|consume DIRECTORY``. It reports its progress on stdout,
unbuffered: ``confirmed ID`` after a publish returns, ``took ID REDELIVERED`` on receiving a message and before
processing it, and ``acked ID`` once the acknowledgement is certain to be on disk.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
from pathlib import Path

from mtaq.broker.embedded import EmbeddedBroker
from mtaq.model.queue_message import QueueDelivery, QueueMessage, QueueSpec
from tests.support.waiting import MAX_WAIT_S


def report(*words: object) -> None:
    """Write one line to stdout in a single system call."""
    os.write(1, (" ".join(map(str, words)) + "\n").encode())


async def publish(broker: EmbeddedBroker) -> None:
    """Publish forever, with twenty messages in flight."""
    numbers = itertools.count()

    async def loop() -> None:
        while True:
            name = f"{os.getpid()}-{next(numbers)}"
            queue_message = QueueMessage(body=name.encode().ljust(3000), type="test", correlation_id=name)
            await broker.publish("work", queue_message, timeout_s=MAX_WAIT_S)
            report("confirmed", name)

    await asyncio.gather(*(loop() for _ in range(20)))


async def consume(broker: EmbeddedBroker) -> None:
    """Consume and acknowledge. An acknowledgement is durable once a later publish has returned."""
    arrived: asyncio.Queue[QueueDelivery] = asyncio.Queue()
    broker.consume("work", prefetch=50, on_message=arrived.put_nowait)

    async def loop() -> None:
        while True:
            message = await arrived.get()
            report("took", message.correlation_id, int(message.redelivered))
            message.ack()
            await broker.publish("done", QueueMessage(body=b"{}", type="test"), timeout_s=MAX_WAIT_S)
            report("acked", message.correlation_id)

    await asyncio.gather(*(loop() for _ in range(10)))


async def hold(broker: EmbeddedBroker) -> None:
    """Consume everything without acknowledging it."""
    broker.consume("work", prefetch=1000, on_message=lambda message: report("took", message.correlation_id))
    await asyncio.Event().wait()


async def main(role: str, directory: Path) -> None:
    broker = EmbeddedBroker(directory, max_size_bytes=1 << 20)
    await broker.start()
    await broker.declare([QueueSpec(name="work"), QueueSpec(name="done")])
    await {"publish": publish, "consume": consume, "hold": hold}[role](broker)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], Path(sys.argv[2])))
