"""A program that opens the embedded queue in one of several ways, and publishes on request.

Run as ``python -m tests.support.embedded_script WAY DIRECTORY``, where ``WAY`` is a key of ``WAYS``. For each number
on stdin, it publishes that many messages to ``outbox`` and then prints ``confirmed``.
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from mtaq.client import connect, sync

SIZE = 20_000


def publish_on_request(*connections: sync.Queues) -> None:
    """Publish over the connections in round-robin order, until stdin is closed."""
    print("ready", flush=True)
    for line in sys.stdin:
        for number in range(int(line)):
            connections[number % len(connections)].publish("outbox", {"pad": "x" * SIZE})
        print("confirmed", flush=True)


def one_connection(address: str) -> None:
    with sync.connect(address) as queues:
        publish_on_request(queues)


def two_connections(address: str) -> None:
    """Keep two connections open, like a threaded web server, after opening and closing a third."""
    with sync.connect(address) as one, sync.connect(address) as two:
        with sync.connect(address):
            pass
        publish_on_request(one, two)


def async_and_sync(address: str) -> None:
    """Use the asynchronous and the synchronous client together."""

    async def main() -> None:
        async with connect(address):
            with sync.connect(address) as queues:
                await asyncio.to_thread(publish_on_request, queues)

    asyncio.run(main())


def backup(address: str) -> None:
    """Read the queue's files while connected, as a backup would."""
    with sync.connect(address) as queues:
        for file in Path(address.removeprefix("embedded://")).iterdir():
            file.read_bytes()
        publish_on_request(queues)


WAYS = {way.__name__: way for way in (one_connection, two_connections, async_and_sync, backup)}

if __name__ == "__main__":
    WAYS[sys.argv[1]](f"embedded://{sys.argv[2]}")
