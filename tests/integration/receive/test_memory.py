"""Memory use of the SMTP workers, as reported by the kernel, for large messages and idle connections."""

from __future__ import annotations

import os
import resource
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.benchmarks.processes import memory_bytes
from tests.support.instance import Relay, wait_until
from tests.support.queues import unique_name
from tests.support.rabbitmq import RabbitNode
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.rabbitmq

MB = 2**20
SIZE_BYTES = 50 * MB
CONNECTIONS = 1000

LINE = b"x" * 78 + b"\r\n"
TEXT = LINE * (SIZE_BYTES // len(LINE))
CASES = (
    ("ASCII", TEXT, 1),
    ("one emoji", "\N{SLIGHTLY SMILING FACE}".encode() + b"\r\n" + TEXT, 1),
    ("not UTF-8", (b"\xe4" * 78 + b"\r\n") * (SIZE_BYTES // len(LINE)), 1),
    ("dots to remove", (b".." + b"x" * 76 + b"\r\n") * (SIZE_BYTES // len(LINE)), 1),
    ("three recipients", TEXT, 3),
)


@pytest.fixture
def relay(rabbitmq: RabbitNode, tmp_path: Path) -> Iterator[Relay]:
    """An SMTP server with its own inbox queue, not yet started."""
    inbox = unique_name("inbox")
    relay = Relay(
        tmp_path,
        rabbitmq.address,
        command="receive",
        rabbitmq_inbox=inbox,
        rabbitmq_maxsize="128MB",
        smtp_connections=2000,
        smtp_connections_per_ip=2000,
        smtp_threads=2,
    )
    yield relay
    relay.cleanup()
    rabbitmq.ctl("delete_queue", inbox)


class Client:
    """A minimal SMTP client."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=MAX_WAIT_S)
        self._replies = self._socket.makefile("rb")
        assert self._reply().startswith(b"220")
        assert self.say(b"EHLO client.test").startswith(b"250")

    def say(self, command: bytes) -> bytes:
        """Send a command and return the last line of its reply."""
        self._socket.sendall(command + b"\r\n")
        return self._reply()

    def send(self, content: bytes, *, recipients: int = 1) -> None:
        """Send a message and expect 250."""
        assert self.say(b"MAIL FROM:<a@example.org> BODY=8BITMIME").startswith(b"250")
        for number in range(recipients):
            assert self.say(b"RCPT TO:<b%d@example.com>" % number).startswith(b"250")
        assert self.say(b"DATA").startswith(b"354")
        self._socket.sendall(content)
        assert self.say(b".").startswith(b"250")

    def close(self) -> None:
        """Disconnect without QUIT."""
        self._replies.close()
        self._socket.close()

    def _reply(self) -> bytes:
        while (line := self._replies.readline())[3:4] == b"-":
            pass
        return line


def test_receiving_50_mb_message_peaks_below_five_times_its_size(relay: Relay) -> None:
    """This holds for every kind of content, and the memory is released afterwards."""
    relay.options["smtp-threads"] = 1
    # By default glibc adapts this threshold and keeps up to 64 MB of freed memory, depending on how the data arrives.
    relay.environment["MALLOC_MMAP_THRESHOLD_"] = str(128 * 1024)
    relay.start()
    relay.wait_ready()
    (pid,) = relay.worker_pids("receive")
    client = Client(relay.port)
    client.send(LINE)
    before = memory_bytes(pid, "VmRSS")
    for name, content, recipients in CASES:
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak (VmHWM)
        client.send(content, recipients=recipients)
        assert memory_bytes(pid, "VmHWM") - before < 5 * SIZE_BYTES, name
        wait_until(lambda: memory_bytes(pid, "VmRSS") - before < SIZE_BYTES / 2, f"the memory of {name}")
    client.close()


def test_thousand_idle_smtp_connections_use_less_than_50_mb(relay: Relay) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    relay.start()
    relay.wait_ready()
    pids = relay.worker_pids("receive")
    with ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2 * CONNECTIONS), hard))
        before = sum(memory_bytes(pid, "VmRSS") for pid in pids)
        for _ in range(CONNECTIONS):
            stack.callback(Client(relay.port).close)
        assert sum(len(os.listdir(f"/proc/{pid}/fd")) for pid in pids) > CONNECTIONS
        assert sum(memory_bytes(pid, "VmRSS") for pid in pids) - before < 50 * MB
