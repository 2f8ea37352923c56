"""A minimal SMTP server that replies 250 after the publisher confirm: an upper bound for mtaq's intake rate.

It has no parsing, limits, JSON or logging, and works only with smtp-source.
Usage: ``python -m tests.benchmarks.bare ADDRESS PORT``.
"""

from __future__ import annotations

import asyncio
import sys
from typing import cast

from mtaq.broker.address import parse_addresses
from mtaq.broker.options import BrokerOptions
from mtaq.broker.rabbitmq.broker import RabbitMQBroker
from mtaq.model.queue_message import QueueMessage, QueueSpec
from mtaq.runtime.loop import run_in_loop
from tests.benchmarks.external_intake import ExternalIntake


class BareIntake(ExternalIntake):
    """Runs this module in a single process."""

    name = "bare"

    def start(self) -> None:
        """Start the server and wait until it listens."""
        self._run([sys.executable, "-m", __name__, self._node.address, str(self.port)], {})


class _Session(asyncio.Protocol):
    def __init__(self, broker: RabbitMQBroker) -> None:
        self._broker = broker
        self._content: bytes | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._write = cast(asyncio.Transport, transport).write
        self._write(b"220 bare\r\n")

    def data_received(self, data: bytes) -> None:
        if self._content is not None:
            self._content += data
            if self._content.endswith(b"\r\n.\r\n"):
                self._task, self._content = asyncio.create_task(self._publish(self._content)), None
        elif data == b"DATA\r\n":
            self._content = b""
            self._write(b"354 go on\r\n")
        else:
            self._write(b"221 bye\r\n" if data == b"QUIT\r\n" else b"250 ok\r\n")

    async def _publish(self, content: bytes) -> None:
        await self._broker.publish(BareIntake.name, QueueMessage(body=content, type=""), timeout_s=60)
        self._write(b"250 ok\r\n")


async def _serve(address: str, port: int) -> None:
    broker = RabbitMQBroker(BrokerOptions(addresses=parse_addresses(address)))
    await broker.start()
    await broker.declare([QueueSpec(name=BareIntake.name)])
    server = await asyncio.get_running_loop().create_server(lambda: _Session(broker), "127.0.0.1", port)
    await server.serve_forever()


if __name__ == "__main__":
    run_in_loop(_serve(sys.argv[1], int(sys.argv[2])))
