"""The supplied Docker configuration relays more mail than its disk can hold, and keeps the mail that waits.

RabbitMQ, the store and the data directory share one small disk. Messages and thresholds are a tenth of their usual
size. Most of the small messages are left out, since they cost CPU time but never reach the store.
"""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import smtplib
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from mtaq.client.sync import connect
from tests.support.disks import small_disk
from tests.support.instance import ROOT, Relay, Sink, wait_until
from tests.support.rabbitmq import RabbitNode, is_installed
from tests.support.waiting import MAX_WAIT_S

pytestmark = [pytest.mark.rabbitmq, pytest.mark.skipif(not is_installed(), reason="needs rabbitmq-server")]

DISK_BYTES = 160 << 20
THRESHOLD_BYTES = 100 << 10
#: How often the mail would fill the disk, and the share of small messages that is sent.
DISK_MULTIPLE, SMALL_SHARE = (5, 0.1) if os.environ.get("LONG") else (1.5, 0.02)
#: Office mail: the percentage of messages of each size.
OFFICE_MIX = {800: 60, 4000: 26, 15_000: 9, 80_000: 3.6, 300_000: 1.2, 1_000_000: 0.2}
#: For these recipients, the script has a copy delivered at once, and leaves the original in this queue.
WAITING_QUEUES = {"deferred": "outbox", "dead": "dead", "review": "review", "unacked": "slow"}
RABBITMQ_SETTINGS = "raft.wal_max_size_bytes = 4000000\nraft.segment_max_entries = 256\n"


def build_message(subject: str, size_bytes: int) -> bytes:
    line = f"{subject:.<76}\r\n".encode()
    return f"From: ada@example.org\r\nSubject: {subject}\r\n\r\n".encode() + line * (size_bytes // len(line))


def get_body(content: bytes) -> bytes:
    return content.partition(b"\r\n\r\n")[2]


def read_supplied_options() -> dict[str, object]:
    lines = (ROOT / "docker/mtaq.conf").read_text().splitlines()
    pairs = (line.split(": ", 1) for line in lines if line and not line.startswith(("#", "www-", "smtp-port")))
    return dict(pairs)


@contextlib.contextmanager
def running_script(address: str) -> Iterator[None]:
    with connect(address, storage="") as queues:
        queues.declare("review", "slow")

        def relay_mail() -> None:
            for message in queues.consume("inbox"):
                with message:
                    if (queue := WAITING_QUEUES.get(message["recipient"].partition("@")[0])) is not None:
                        queues.publish("outbox", {**message, "recipient": "copy@example.com"})
                    queues.publish(queue or "outbox", message)

        thread = threading.Thread(target=relay_mail)
        thread.start()
        try:
            yield
        finally:
            queues.stop()
            thread.join()


def send(client: smtplib.SMTP, recipient: str, content: bytes) -> None:
    """Send a message, retrying while the store is full. Only large mail may be deferred."""
    deadline = time.monotonic() + 2 * MAX_WAIT_S
    while True:
        try:
            client.sendmail("ada@example.org", [recipient], content)
        except smtplib.SMTPDataError as error:
            if error.smtp_code != 452 or len(content) <= THRESHOLD_BYTES or time.monotonic() > deadline:
                raise
            client.sendmail("ada@example.org", ["ann@example.com"], build_message("small", 800))
            time.sleep(0.5)
        else:
            return


def measure_memory(relay: Relay, node: RabbitNode) -> tuple[int, int]:
    """Return the memory use of mtaq's workers and of RabbitMQ, in bytes."""
    pids = [*relay.worker_pids("receive"), *relay.worker_pids("deliver")]
    assert pids
    pages = sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids)
    return pages * os.sysconf("SC_PAGE_SIZE"), int(node.evaluate("erlang:memory(total)."))


def test_supplied_configuration_relays_more_than_its_disk_holds_and_keeps_waiting_mail(tmp_path: Path):
    with contextlib.ExitStack() as stack:
        disk = stack.enter_context(small_disk(tmp_path / "disk", DISK_BYTES))
        node = RabbitNode(disk / "rabbitmq", settings=RABBITMQ_SETTINGS)
        stack.callback(node.stop, timeout_s=0)
        node.start()
        sink = Sink(tmp_path, "--rule", "rcpt to=deferred@*: 450 4.2.2 Mailbox full", keep=False)
        stack.callback(sink.cleanup)
        sink.start()
        relay = Relay(tmp_path, node.address)
        relay.options |= read_supplied_options() | {
            "data-directory": disk / "data", "storage-address": f"dir://{disk}/store",
            "storage-threshold": THRESHOLD_BYTES, "storage-total-threshold": THRESHOLD_BYTES, "smtp-maxsize": "2MB",
            "results-limit": 500, "history-size": "10MB", "retry-interval": 8,
            "smtp-sink-address": "127.0.0.1", "smtp-sink-port": sink.port,
        }  # fmt: skip
        stack.callback(relay.cleanup)
        relay.start()
        relay.wait_ready()
        stack.enter_context(running_script(node.address))
        client = stack.enter_context(smtplib.SMTP("127.0.0.1", relay.port, timeout=MAX_WAIT_S))

        # This is the oldest content, so it is the first in line for deletion.
        waiting_mail = {name: build_message(name, 300_000) for name in WAITING_QUEUES}
        for name, content in waiting_mail.items():
            send(client, f"{name}@example.com", content)
        queues = stack.enter_context(connect(node.address, storage=""))
        slow_messages = queues.consume("slow")
        unacked_message = next(slow_messages)

        rng, sent_bytes, sent_count, min_free_bytes = random.Random(1), 0, 0, DISK_BYTES
        midway_memory = None
        while sent_bytes < DISK_MULTIPLE * DISK_BYTES:
            [size_bytes] = rng.choices(list(OFFICE_MIX), list(OFFICE_MIX.values()))
            if size_bytes > THRESHOLD_BYTES or rng.random() < SMALL_SHARE:
                send(client, "bob@example.com", build_message(f"mail {sent_count}", size_bytes))
                sent_bytes, sent_count = sent_bytes + size_bytes, sent_count + 1
                min_free_bytes = min(min_free_bytes, shutil.disk_usage(disk).free)
            if midway_memory is None and sent_bytes > DISK_MULTIPLE * DISK_BYTES / 2:
                midway_memory = measure_memory(relay, node)

        def count_delivered() -> int:
            return sum(note["forward-paths"].count("bob@example.com") for note in sink.notes())

        wait_until(lambda: count_delivered() == sent_count, "all office mail")
        assert min_free_bytes > DISK_BYTES // 8
        assert midway_memory is not None
        for midway_bytes, final_bytes in zip(midway_memory, measure_memory(relay, node), strict=True):
            assert final_bytes < 1.5 * midway_bytes

        sink.stop()
        sink.arguments = ("sink", "--listen", f"127.0.0.1:{sink.port}", "--maildir", str(sink.maildir))
        sink.start()
        with unacked_message:
            queues.publish("outbox", unacked_message)
        for queue in ("dead", "review"):
            messages = queues.consume(queue)
            with (message := next(messages)):
                queues.publish("outbox", message)
        expected_bodies = set(map(get_body, waiting_mail.values()))
        wait_until(lambda: expected_bodies <= set(map(get_body, sink.contents())), "the waiting mail")
        assert relay.events("delivery.failed") == []
