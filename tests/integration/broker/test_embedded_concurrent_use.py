"""The embedded queue stays intact when mtaq restarts while a script has it open."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

from mtaq.broker.embedded import EmbeddedBroker
from mtaq.model.queue_message import QueueMessage, QueueSpec
from tests.support.embedded_script import SIZE, WAYS

PROJECT = Path(__file__).parents[3]


async def restart(directory: Path, *, publish: int) -> int:
    """Open the queue as mtaq would, publish, close it, and return the queue depth."""
    broker = EmbeddedBroker(directory, max_size_bytes=1 << 20)
    await broker.start()
    await broker.declare([QueueSpec(name="outbox")])
    for _ in range(publish):
        await broker.publish("outbox", QueueMessage(body=b"x" * SIZE, type="test"), timeout_s=30)
    depth = (await broker.depths(["outbox"]))["outbox"]
    await broker.close()
    assert depth is not None
    return depth.ready


@pytest.mark.parametrize("way", WAYS)
async def test_restarting_mtaq_loses_no_messages_while_script_has_queue_open(tmp_path: Path, way: str) -> None:
    directory = tmp_path / "queue"
    await restart(directory, publish=0)
    command = [sys.executable, "-m", "tests.support.embedded_script", way, str(directory)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=PROJECT, text=True) as script:
        assert script.stdin is not None
        assert script.stdout is not None
        assert script.stdout.readline() == "ready\n"
        confirmed = await restart(directory, publish=0)
        for by_script, by_mtaq in ((100, 50), (100, 20), (20, 20)):
            script.stdin.write(f"{by_script}\n")
            script.stdin.flush()
            assert script.stdout.readline() == "confirmed\n"
            confirmed += by_script + by_mtaq
            assert await restart(directory, publish=by_mtaq) == confirmed
        script.stdin.close()
        assert script.wait(60) == 0
    assert await restart(directory, publish=0) == confirmed == 310
    with sqlite3.connect(directory / "queue.db") as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


FORK = """
import os, sys
from mtaq.client import sync
from mtaq.model.errors import ConfigError
with sync.connect(sys.argv[1]) as queues:
    child = os.fork()
    if child == 0:
        try:
            with sync.connect(sys.argv[1]):
                os._exit(0)
        except ConfigError as error:
            os._exit(3 if "fork" in str(error) else 4)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    queues.publish("outbox", {})
if os.fork() == 0:
    with sync.connect(sys.argv[1]) as queues:
        queues.publish("outbox", {})
    os._exit(0)
os.wait()
"""


async def test_forked_child_cannot_connect_while_parent_has_embedded_queue_open(tmp_path: Path) -> None:
    """SQLite connections cannot be carried across a fork."""
    directory = tmp_path / "queue"
    await restart(directory, publish=0)
    command = [sys.executable, "-c", FORK, f"embedded://{directory}"]
    result = subprocess.run(command, cwd=PROJECT, capture_output=True, text=True, timeout=60, check=True)
    assert result.stdout == "3\n"
    assert await restart(directory, publish=0) == 2
