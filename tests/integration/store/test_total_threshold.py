"""``storage-total-threshold``: storing content according to its size times its number of recipients."""

from __future__ import annotations

import json
import smtplib
import urllib.request
from collections import Counter
from contextlib import ExitStack
from itertools import islice
from pathlib import Path

import pytest

from mtaq.client.sync import connect
from mtaq.config.storage import parse_storage_address
from mtaq.storage.content.objects import MARKER_NAME
from mtaq.storage.content.store import MessageStore
from tests.benchmarks.processes import memory_bytes
from tests.support.cli import run_cli
from tests.support.instance import Relay, Sink, free_port, wait_until
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.compiled

SENDER = "ada@example.org"


def build_content(size_kb):
    return f"From: {SENDER}\r\nSubject: report\r\n\r\n".encode() + (b"." * 62 + b"\r\n") * 16 * size_kb


def build_recipients(count):
    return [f"user{number}@example.com" for number in range(count)]


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def start_relay(stack, directory, **options):
    options = {"storage_address": f"dir://{directory / 'content'}", "storage_total_threshold": "128KB", **options}
    relay = Relay(directory, f"embedded://{directory / 'queue'}", **options)
    stack.callback(relay.cleanup)
    relay.start()
    relay.wait_ready()
    return relay


def send(relay, size_kb, recipient_count):
    with smtplib.SMTP("127.0.0.1", relay.port, timeout=MAX_WAIT_S) as client:
        assert client.sendmail(SENDER, build_recipients(recipient_count), build_content(size_kb)) == {}


def read_keys(relay, size_kb, count):
    """Check the content of the next *count* inbox messages, and return their distinct store keys."""
    keys = set()
    with connect(relay.options["rabbitmq-address"], storage=relay.options["storage-address"]) as queues:
        for message in islice(queues.consume("inbox"), count):
            with message:
                assert message.content.endswith(build_content(size_kb).partition(b"\r\n")[2])
                assert ("mime" in message) != ("key" in message)
                keys.add(message.get("key"))
    return keys


def test_content_is_stored_once_when_size_times_recipients_exceeds_threshold(stack, tmp_path):
    relay = start_relay(stack, tmp_path, command="receive")
    for size_kb, count, is_stored in [(30, 4, False), (30, 5, True), (120, 1, False), (130, 1, True), (1, 200, True)]:
        send(relay, size_kb, count)
        [key] = read_keys(relay, size_kb, count)
        assert (key is not None) == is_stored, (size_kb, count)


@pytest.mark.parametrize("options", [{"storage_total_threshold": ""}, {"storage_policy": "out"}])
def test_content_stays_in_queue_message_if_total_threshold_is_off_or_store_is_outbound_only(stack, tmp_path, options):
    relay = start_relay(stack, tmp_path, command="receive", **options)
    send(relay, 100, 20)
    assert read_keys(relay, 100, 20) == {None}


def test_store_outage_rejects_only_mail_that_is_too_large_for_the_queue(stack, tmp_path):
    relay = start_relay(stack, tmp_path, command="receive")
    (tmp_path / "content" / MARKER_NAME).unlink()
    send(relay, 100, 5)
    assert read_keys(relay, 100, 5) == {None}
    assert relay.events("store.lost")
    with pytest.raises(smtplib.SMTPDataError) as rejection:
        send(relay, 2000, 1)
    assert rejection.value.smtp_code == 451


def test_api_stores_multi_recipient_content_once_and_queues_it_inline_if_store_is_unavailable(stack, tmp_path):
    port = free_port()
    relay = start_relay(stack, tmp_path, www_port=port, www_inject_queue="inbox")
    token = run_cli("token", "make", "test", "--scope", "inject", "--config", str(relay.configuration)).stdout.strip()

    def submit(count):
        body = {"envelope": SENDER, "recipients": build_recipients(count), "mime": build_content(30).decode()}
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        request = urllib.request.Request(f"http://127.0.0.1:{port}/api/v1/inject", json.dumps(body).encode(), headers)
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=MAX_WAIT_S).close()
        return read_keys(relay, 30, count)

    assert submit(2) == {None}
    [key] = submit(5)
    assert key.split(".")[1] == "5"  # delivery waits for this many copies to combine them
    (tmp_path / "content" / MARKER_NAME).unlink()
    assert submit(5) == {None}


def test_consumer_script_finds_message_store_created_by_mtaq_init_without_configuration(stack, tmp_path):
    directory = tmp_path / "relay"
    assert run_cli("init", "--script", str(directory)).returncode == 0
    lines = (directory / "mtaq.conf").read_text().splitlines()
    options = dict(line.split(": ") for line in lines if line.startswith("storage-"))
    relay = start_relay(stack, directory, command="receive", **{k.replace("-", "_"): v for k, v in options.items()})
    send(relay, 100, 11)
    with connect(relay.options["rabbitmq-address"]) as queues:
        message = next(queues.consume("inbox"))
        assert "key" in message
        assert message.content.endswith(build_content(100))
        queues.send(build_content(9000), ["bob@example.com"], outbox="dead")
        assert "mime" in next(queues.consume("dead"))  # the relay may no longer use that store


async def test_message_store_id_changes_when_its_marker_file_is_replaced(tmp_path):
    store = MessageStore(parse_storage_address(str(tmp_path)), timeout_s=MAX_WAIT_S, threads=1)
    ids = set()
    for identity in ("first", "other"):
        (tmp_path / "new").write_text(identity)
        (tmp_path / "new").rename(tmp_path / MARKER_NAME)
        ids |= {await store.store_id(), await store.store_id()}
    await store.close()
    assert len(ids) == 2


@pytest.mark.real_startup
@pytest.mark.parametrize("size_kb", [200, 900])
def test_relay_memory_is_bounded_for_large_message_to_a_thousand_recipients(stack, tmp_path, size_kb):
    sink = Sink(tmp_path, keep=False)
    stack.callback(sink.cleanup)
    sink.start()
    relay = start_relay(
        stack, tmp_path, rabbitmq_inbox="outbox", smtp_sink_address="127.0.0.1", smtp_sink_port=sink.port
    )

    def count_arrivals():
        return Counter(recipient for note in sink.notes() for recipient in note["forward-paths"])

    send(relay, 200, 1)
    wait_until(count_arrivals, "the first message")
    pids = {role: relay.worker_pids(role)[0] for role in ("receive", "deliver")}
    for pid in pids.values():
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # reset the peak
    before = {role: memory_bytes(pid, "VmRSS") for role, pid in pids.items()}
    send(relay, size_kb, 1000)
    wait_until(lambda: count_arrivals().total() == 1001, "all recipients")
    growth_mb = {role: (memory_bytes(pid, "VmHWM") - before[role]) / 1e6 for role, pid in pids.items()}
    print(f"\nmemory growth in MB: {growth_mb}")
    assert len(count_arrivals()) == 1000
    assert max(growth_mb.values()) < 100  # a copy for each recipient would take 200 MB or more
