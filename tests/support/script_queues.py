"""Runs the scripts in ``mtaq.examples`` against private queues."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import IO, Any

import orjson

from mtaq.broker import Broker, BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.model.amqp_headers import TRIES_HEADER
from mtaq.model.queue_message import INBOX_TYPE, QueueDelivery, QueueMessage, QueueSpec
from tests.support.queues import Inbox
from tests.support.waiting import MAX_WAIT_S, until

PROJECT = Path(__file__).parents[2]
QUEUES = ("inbox", "outbox", "results", "failure", "reports", "dead")
EXAMPLE_CONSUMERS = {"node": PROJECT / "mtaq/examples/consumer.js", "php": PROJECT / "mtaq/examples/consumer.php"}


class ScriptQueues:
    """The queues that ``mtaq run`` would declare, under unique names."""

    def __init__(self, address: str, broker: Broker) -> None:
        self.address = address
        self.broker = broker
        suffix = uuid.uuid4().hex[:8]
        self.names = {name: f"{name}-{suffix}" for name in QUEUES}
        if address.startswith("embedded:"):  # private to the test, and the scripts expect the default name
            self.names["dead"] = "dead"

    async def put(self, queue: str, messages: Iterable[dict[str, Any]], *, tries: int = 0) -> None:
        """Publish *messages* to *queue*, as if a script had failed on them *tries* times."""
        headers = TRIES_HEADER.write(tries) if tries else {}
        for message in messages:
            queue_message = QueueMessage(body=orjson.dumps(message), type=INBOX_TYPE, headers=headers)
            await self.broker.publish(self.names[queue], queue_message, timeout_s=MAX_WAIT_S)

    async def take(self, queue: str, count: int) -> list[QueueDelivery]:
        """Consume *count* messages from *queue*, and assert that no more arrived."""
        inbox = Inbox(ack=True)
        consumer = self.broker.consume(self.names[queue], prefetch=count + 1, on_message=inbox)
        messages = await inbox.wait(count)
        await consumer.stop()
        assert len(messages) == count
        return messages

    async def is_empty(self, queue: str) -> bool:
        await self.put(queue, [{"last": True}])
        return [message.body for message in await self.take(queue, 1)] == [b'{"last":true}']

    @contextlib.asynccontextmanager
    async def script(
        self, name: str, *arguments: str, status: int = 0, stdout: int | None = None
    ) -> AsyncIterator[asyncio.subprocess.Process]:
        """Run a script until the block exits, then send SIGTERM and assert that it exits with *status*."""
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", f"mtaq.examples.{name}", *arguments, "--address", self.address,
            cwd=PROJECT, stdout=stdout, stderr=asyncio.subprocess.PIPE,
        )  # fmt: skip
        try:
            yield process
            if status == 0:  # a restarted script may have had nothing left to do, and still be starting
                await until(lambda: process.returncode is not None or _catches_sigterm(process.pid))
            with contextlib.suppress(ProcessLookupError):
                process.terminate()
            async with asyncio.timeout(MAX_WAIT_S):
                _, errors = await process.communicate()
            assert process.returncode == status, errors.decode()
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()


def _catches_sigterm(pid: int) -> bool:
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return False
    return bool(int(status.partition("SigCgt:")[2].split()[0], 16) >> (signal.SIGTERM - 1) & 1)


@contextlib.asynccontextmanager
async def script_queues(address: str) -> AsyncIterator[ScriptQueues]:
    """Declare empty queues at *address*, and keep the broker connection open until the block exits."""
    broker = open_broker(BrokerOptions(addresses=parse_addresses(address)))
    await broker.start()
    try:
        queues = ScriptQueues(address, broker)
        await broker.declare([QueueSpec(name=name) for name in queues.names.values()])
        yield queues
    finally:
        await broker.close()


def start_example_consumer(
    program: str, address: str, *, path: Path | None = None, stderr: IO[bytes] | None = None, **environment: str
) -> subprocess.Popen[bytes]:
    """Start the example consumer for ``node`` or ``php``, or an edited copy at *path*."""
    node_path = os.pathsep.join([str(PROJECT / ".venv/peers/node_modules"), os.environ.get("NODE_PATH", "")])
    environment |= {"MTAQ_RABBITMQ_ADDRESS": address, "NODE_PATH": node_path}
    command = [program, str(path or EXAMPLE_CONSUMERS[program])]
    return subprocess.Popen(command, env=os.environ | environment, stdout=subprocess.DEVNULL, stderr=stderr)


def mail(number: int, **changes: Any) -> dict[str, Any]:
    return {
        "envelope": "ann@example.org",
        "recipient": "bob@example.net",
        "message-id": f"srv.{number}",
        "received": "2026-03-01 12:00:00",
        "mime": f"From: ann@example.org\r\nTo: bob@example.net\r\nSubject: {number}\r\n\r\nbody\r\n",
        **changes,
    }
