"""A 100 MB message is relayed unchanged and in little memory, although RabbitMQ is limited to 16 MiB.

python -m pytest -s tests/integration/store/test_hundred_megabytes.py    # prints the memory of every process
"""

from __future__ import annotations

import hashlib
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from mtaq.storage import catalogue
from tests.benchmarks.processes import memory_bytes
from tests.support.instance import ROOT, Relay, Sink, wait_until
from tests.support.rabbitmq import RabbitNode, running_node
from tests.support.s3_server import CannotInstall, S3Server
from tests.support.waiting import MAX_WAIT_S

MB = 1_000_000
BLOCK = (b".." + b"x" * 300 + "Grüße".encode() + b"\r\n") * 3000
BLOCKS = 100 * MB // len(BLOCK) + 1
HEADER = b"From: ada@example.org\r\nTo: bob@example.com\r\nSubject: film\r\n\r\n"

#: Allowed memory growth per process, compared with its size after a small message.
MAX_BYTES = 20 * MB

pytestmark = pytest.mark.rabbitmq


def send(port: int, blocks: int) -> str:
    """Stream a message of *blocks* blocks, and return the digest of its body."""
    digest = hashlib.sha256()
    with socket.create_connection(("127.0.0.1", port), timeout=MAX_WAIT_S) as client, client.makefile("rb") as replies:
        for command in (
            b"",
            b"HELO here\r\n",
            b"MAIL FROM:<ada@example.org>\r\n",
            b"RCPT TO:<bob@example.com>\r\n",
            b"DATA\r\n",
        ):
            client.sendall(command)
            assert replies.readline()[:1] in b"23"
        client.sendall(HEADER)
        for _ in range(blocks):
            digest.update(BLOCK)
            client.sendall(b"." + BLOCK.replace(b"\r\n.", b"\r\n.."))
        client.sendall(b".\r\n")
        reply = replies.readline()
        assert reply.startswith(b"250"), reply
    return digest.hexdigest()


def body_hash(path: Path) -> str:
    """Return the digest of what follows the header section."""
    with path.open("rb") as file:
        while file.readline() not in (b"\r\n", b""):
            pass
        return hashlib.file_digest(file, "sha256").hexdigest()


@pytest.fixture(params=["directory", "bucket"])
def storage(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """The address of each kind of store."""
    if request.param == "directory":
        yield f"dir://{tmp_path / 'store'}"
        return
    try:
        server = S3Server(tmp_path)
    except CannotInstall as reason:
        pytest.skip(str(reason))
    server.start()
    yield server.address
    server.kill()


@pytest.fixture(scope="module")
def node() -> Iterator[RabbitNode]:
    with running_node(settings="max_message_size = 16777216") as node:
        yield node


def test_100_mb_message_is_relayed_unchanged_without_being_held_in_memory(
    tmp_path: Path, storage: str, node: RabbitNode
) -> None:
    with ExitStack() as stack:
        sink = Sink(tmp_path)
        relay = Relay(
            tmp_path, node.address, smtp_threads=1, smtp_maxsize="200MB", storage_address=storage,
            smtp_sink_address="127.0.0.1", smtp_sink_port=sink.port, rabbitmq_results="results",
        )  # fmt: skip
        for program in (sink, relay):
            stack.callback(program.cleanup)
            program.start()
        relay.wait_ready()
        command = [sys.executable, "-m", "mtaq.examples.inbox_to_outbox", "--address", node.address]
        script = subprocess.Popen(command, cwd=ROOT, env=os.environ | {"MTAQ_STORAGE_ADDRESS": storage})
        stack.callback(script.wait)
        stack.callback(script.kill)

        send(relay.port, 1)
        wait_until(lambda: len(sink.notes()) == 1, "the small message")
        assessment = Path(relay.options["run-directory"]) / catalogue.ALERTS_IN_RUN_DIRECTORY.name
        wait_until(assessment.exists, "the supervisor to load and run the health assessment")
        assert relay.process is not None
        pids = {"supervisor": relay.process.pid, "script": script.pid}
        pids |= {role: relay.worker_pids(role)[0] for role in ("receive", "deliver")}
        before = {}
        for name, pid in pids.items():
            Path(f"/proc/{pid}/clear_refs").write_text("5")  # reset the peak RSS
            before[name] = memory_bytes(pid, "VmRSS")

        digest = send(relay.port, BLOCKS)
        wait_until(lambda: len(sink.notes()) == 2, "the large message")
        large = max((sink.maildir / "new").iterdir(), key=lambda path: path.stat().st_size)
        assert large.stat().st_size > 100 * MB
        assert body_hash(large) == digest
        print(f"\n{storage.partition(':')[0]}: a message of {large.stat().st_size / MB:.0f} MB")
        growth = {name: memory_bytes(pid, "VmHWM") - before[name] for name, pid in pids.items()}
        for name, grown_bytes in growth.items():
            print(f"  {name:10} {before[name] / MB:5.0f} MB, at most {grown_bytes / MB:4.1f} MB more")
        assert max(growth.values()) < MAX_BYTES
