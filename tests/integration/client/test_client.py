"""The consumer library and the example scripts that use it, on both brokers."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiormq
import orjson
import pytest

from mtaq.broker import Broker, BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.client import Message, address_from_environment, connect
from mtaq.client import sync as plain
from mtaq.model.amqp_headers import SCRIPT_HEADER
from mtaq.model.copies import identify_body
from mtaq.model.errors import BadMessage, BrokerError, BrokerUnavailable, UnconfirmedPublish
from mtaq.model.queue_message import INBOX_TYPE, OUTBOX_TYPE, QueueDelivery, QueueMessage, QueueSpec
from tests.support.rabbitmq import RabbitNode
from tests.support.waiting import MAX_WAIT_S, until

PROJECT = Path(__file__).parents[3]


@pytest.fixture(params=["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def address(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "embedded":
        return f"embedded://{tmp_path / 'queues'}"
    node = request.getfixturevalue("rabbitmq")
    return str(node.address)


@pytest.fixture
def names() -> dict[str, str]:
    """Queue names that no other test uses."""
    suffix = uuid.uuid4().hex[:8]
    return {name: f"{name}-{suffix}" for name in ("inbox", "outbox", "dead")}


@asynccontextmanager
async def operator(address: str, names: dict[str, str]) -> AsyncIterator[Broker]:
    """Declare the queues as ``mtaq run`` would, and yield a broker connection for inspecting them."""
    broker = open_broker(BrokerOptions(addresses=parse_addresses(address)))
    await broker.start()
    await broker.declare([QueueSpec(name=name) for name in names.values()])
    try:
        yield broker
    finally:
        await broker.close()


def inbox_json(**changes: Any) -> dict[str, Any]:
    return {
        "envelope": "a@example.org",
        "recipient": "b@example.net",
        "message-id": "srv.1",
        "mime": "Subject: hello\r\n\r\nbody\r\n",
        "size": 24,
        **changes,
    }


def without_times(headers: Mapping[str, Any]) -> dict[str, Any]:
    """Return *headers* without the script's timing header."""
    return {name: value for name, value in headers.items() if name != SCRIPT_HEADER.name}


async def put(broker: Broker, queue: str, body: dict[str, Any] | bytes, **fields: Any) -> None:
    data = body if isinstance(body, bytes) else orjson.dumps(body)
    queue_message = QueueMessage(**{"body": data, "type": INBOX_TYPE, "correlation_id": "srv.1", **fields})
    await broker.publish(queue, queue_message, timeout_s=MAX_WAIT_S)


async def take(broker: Broker, queue: str, count: int = 1) -> list[QueueDelivery]:
    """Consume and acknowledge *count* messages, and assert that no more have arrived."""
    arrived: asyncio.Queue[QueueDelivery] = asyncio.Queue()
    consumer = broker.consume(queue, prefetch=count + 1, on_message=arrived.put_nowait)
    messages = []
    async with asyncio.timeout(MAX_WAIT_S):
        for _ in range(count):
            messages.append(message := await arrived.get())
            message.ack()
    await consumer.stop()
    assert arrived.empty()
    return messages


async def test_script_publishes_modified_message_with_correlation_id_and_trace_header(
    address: str, names: dict[str, str]
) -> None:
    async with operator(address, names) as broker:
        headers = {"traceparent": "00-abc-def-01", "reason": "not to be carried on"}
        await put(broker, names["inbox"], inbox_json(), headers=headers, publish_id="first", priority=0)
        async with connect(address) as queues:
            async for message in queues.consume(names["inbox"], prefetch=100):
                async with message:
                    assert (message.envelope, message.recipient) == ("a@example.org", "b@example.net")
                    assert message.queue == names["inbox"]
                    assert message.redelivered is False
                    message["headers"] = {"prepend": {"X-Checked": "yes"}}
                    await queues.publish(names["outbox"], message)
                queues.stop()
        (forwarded,) = await take(broker, names["outbox"])
        assert orjson.loads(forwarded.body) == inbox_json(headers={"prepend": {"X-Checked": "yes"}})
        assert (forwarded.type, forwarded.correlation_id) == (OUTBOX_TYPE, "srv.1")
        assert without_times(forwarded.headers) == {"traceparent": "00-abc-def-01"}
        await put(broker, names["inbox"], b"{}")
        assert [message.body for message in await take(broker, names["inbox"])] == [b"{}"]


async def test_failing_message_is_retried_then_dead_lettered_unmodified_with_reason(
    address: str, names: dict[str, str]
) -> None:
    async with operator(address, names) as broker:
        await put(broker, names["inbox"], inbox_json(bad=True), headers={"traceparent": "00-1"})
        await put(broker, names["inbox"], inbox_json(bad=False))
        seen = []
        async with connect(address) as queues:
            consumption = queues.consume(names["inbox"], tries=3, dead=names["dead"], pauses_s=[])
            async for message in consumption:
                seen.append((message["bad"], message.tries, message.redelivered))
                async with message:
                    if message["bad"]:
                        message["scribbled"] = True
                        if len(seen) == 4:
                            queues.stop()
                        raise ValueError("no good")
        assert seen == [(True, 0, False), (False, 0, False), (True, 1, True), (True, 2, True)]
        (dead,) = await take(broker, names["dead"])
        assert orjson.loads(dead.body) == inbox_json(bad=True)
        assert dead.headers == {"traceparent": "00-1", "reason": "ValueError: no good", "queue": names["inbox"]}


@pytest.mark.parametrize("body", [b"\xff", b"[1]", b"{"])
async def test_body_that_is_not_a_json_object_is_dead_lettered_without_reaching_script(
    address: str, names: dict[str, str], body: bytes
) -> None:
    async with operator(address, names) as broker:
        await put(broker, names["inbox"], body)
        await put(broker, names["inbox"], inbox_json())
        async with connect(address) as queues:
            async for message in queues.consume(names["inbox"], dead=names["dead"]):
                async with message:
                    queues.stop()
        (dead,) = await take(broker, names["dead"])
        assert dead.body == body
        assert "JSON" in str(dead.headers["reason"])


async def test_publish_to_missing_queue_raises_and_keeps_message_in_inbox(address: str, names: dict[str, str]) -> None:
    async with operator(address, names) as broker:
        await put(broker, names["inbox"], inbox_json())
        async with connect(address) as queues:
            message = await anext(queues.consume(names["inbox"]))
            with pytest.raises(UnconfirmedPublish):
                async with message:
                    await queues.publish("missing", message)
        (kept,) = await take(broker, names["inbox"])
        assert (kept.headers["tries"], kept.body) == (1, orjson.dumps(inbox_json()))


async def test_consuming_missing_queue_raises_error_that_mentions_mtaq_run(address: str, names: dict[str, str]) -> None:
    async with operator(address, names), connect(address) as queues:
        with pytest.raises(BrokerError, match=r"missing.*mtaq run"):
            await anext(queues.consume("missing", wait_s=0))


async def test_consumer_waits_for_queue_to_be_declared_and_logs_once(
    address: str, names: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    late = names["inbox"] + "-late"
    async with operator(address, names) as broker, connect(address) as queues:
        first = asyncio.ensure_future(queues.consume(late).next())
        await until(lambda: late in caplog.text)
        await asyncio.sleep(1.5)  # long enough for another check, which must not log again
        await broker.declare([QueueSpec(name=late)])
        await put(broker, late, inbox_json())
        async with asyncio.timeout(MAX_WAIT_S):
            message = await first
        assert message is not None
        message.ack()
        assert caplog.text.count(late) == 1


async def test_stop_ends_consumer_that_is_waiting_for_its_queue(address: str, names: dict[str, str]) -> None:
    async with operator(address, names), connect(address) as queues:
        waiting = asyncio.ensure_future(queues.consume("missing", wait_s=3600).next())
        await asyncio.sleep(0.1)
        queues.stop()
        async with asyncio.timeout(MAX_WAIT_S):
            assert await waiting is None


async def test_script_republishes_with_same_ids_after_crash_before_ack(address: str, names: dict[str, str]) -> None:
    async with operator(address, names) as broker:
        await put(broker, names["inbox"], inbox_json(), publish_id="origin")
        for _ in range(2):
            async with connect(address) as queues:
                message = await anext(queues.consume(names["inbox"]))
                await queues.publish(names["outbox"], message)
                await queues.publish(names["outbox"], message)
        first, second, third, fourth = await take(broker, names["outbox"], 4)
        assert (first.publish_id, second.publish_id) == (third.publish_id, fourth.publish_id)
        assert first.publish_id != second.publish_id
        assert [without_times(message.headers) for message in (first, third)] == [{}, {"redelivered": True}]


async def test_script_can_publish_plain_dict_as_new_message(address: str, names: dict[str, str]) -> None:
    async with operator(address, names) as broker, connect(address) as queues:
        await queues.publish(names["outbox"], {"recipient": "b@example.net", "message-id": "mine.1", "mime": ""})
        (message,) = await take(broker, names["outbox"])
        assert (message.type, message.correlation_id) == (OUTBOX_TYPE, "mine.1")
        assert identify_body(message.publish_id, message.body).arrived_at is not None


async def test_delayed_publish_to_queue_other_than_outbox_fails(address: str, names: dict[str, str]) -> None:
    async with operator(address, names), connect(address) as queues:
        with pytest.raises(UnconfirmedPublish):
            await queues.publish(names["inbox"], {"recipient": "b@example.net"}, delay=5)


async def test_delayed_message_is_flagged_as_possible_duplicate(address: str, names: dict[str, str]) -> None:
    """A broker crash can move a delayed message twice, so delivery must check its journal."""
    async with operator(address, names) as broker:
        await broker.declare([QueueSpec(name=names["outbox"], ladder=True)])
        async with connect(address) as queues:
            await queues.publish(names["outbox"], {"recipient": "b@example.net"}, delay=1)
            await queues.publish(names["outbox"], {"recipient": "c@example.net"})
        now, later = await take(broker, names["outbox"], 2)
        assert (now.headers, later.headers) == ({}, {"redelivered": True})
        assert later.publish_id


@pytest.mark.rabbitmq
async def test_messages_prefetched_on_lost_connection_reach_script_only_after_redelivery(
    rabbitmq: RabbitNode, names: dict[str, str]
) -> None:
    async with operator(rabbitmq.address, names) as broker, connect(rabbitmq.address) as queues:
        for number in range(5):
            await put(broker, names["inbox"], inbox_json(number=number))
        seen = []
        async for message in queues.consume(names["inbox"]):
            seen.append((message["number"], message.redelivered))
            async with message:
                if len(seen) == 1:
                    await asyncio.to_thread(close_consumer_connection, rabbitmq)
                    while not message.consumed.is_stale:
                        await asyncio.sleep(0.01)
            if len(seen) == 6:
                queues.stop()
        assert sorted(seen) == [(0, False), (0, True), (1, True), (2, True), (3, True), (4, True)]


def close_consumer_connection(node: RabbitNode) -> None:
    """Close the scripts' consuming connection with ``rabbitmqctl``."""
    for line in node.ctl("list_connections", "pid", "client_properties").splitlines():
        if "mtaq.client consuming" in line:
            node.ctl("close_connection", line.split("\t")[0], "maintenance")


async def test_cancelled_handler_requeues_message_without_counting_a_failed_attempt(
    address: str, names: dict[str, str]
) -> None:
    async with operator(address, names) as broker:
        await put(broker, names["inbox"], inbox_json())
        async with connect(address) as queues:
            message = await anext(queues.consume(names["inbox"]))
            with pytest.raises(asyncio.CancelledError):
                async with message:
                    raise asyncio.CancelledError
        (requeued,) = await take(broker, names["inbox"])
        assert requeued.redelivered
        assert requeued.headers == {}


async def test_closing_consumer_requeues_prefetched_messages(address: str, names: dict[str, str]) -> None:
    async with operator(address, names) as broker, connect(address) as queues:
        for number in range(5):
            await put(broker, names["inbox"], inbox_json(number=number))
        async with contextlib.aclosing(queues.consume(names["inbox"])) as messages:
            async for message in messages:
                message.ack()
                break
        remaining = await take(broker, names["inbox"], 4)
        assert sorted(orjson.loads(message.body)["number"] for message in remaining) == [1, 2, 3, 4]


async def test_broker_outage_neither_stops_consumer_script_nor_counts_as_a_failed_attempt(
    tmp_path: Path, names: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mtaq.client.consumption._RETRY_DELAY_S", 0)
    address = f"embedded://{tmp_path / 'queues'}"
    async with operator(address, names) as broker:
        await put(broker, names["inbox"], inbox_json())
        seen: list[int] = []
        async with connect(address) as queues:
            async for message in queues.consume(names["inbox"], tries=1):
                async with message:
                    seen.append(message.tries)
                    if len(seen) == 1:
                        raise BrokerUnavailable("for the test")
                    queues.stop()
        assert seen == [0, 0]


def sync_steps(address: str, names: dict[str, str]) -> Iterator[str]:
    """Run a synchronous script that fails once on each message and then forwards it."""
    forwarded = 0
    with plain.connect(address) as queues:
        for message in queues.consume(names["inbox"], tries=2, dead=names["dead"], pauses_s=[0.1]):
            with message:
                yield f"{message['number']} try {message.tries}"
                if message.tries == 0:
                    raise ValueError
                queues.publish(names["outbox"], message)
                forwarded += 1
                if forwarded == 2:
                    queues.stop()


async def test_sync_client_consumes_retries_publishes_and_stops(address: str, names: dict[str, str]) -> None:
    async with operator(address, names) as broker:
        for number in range(2):
            await put(broker, names["inbox"], inbox_json(number=number))
        steps = await asyncio.to_thread(list, sync_steps(address, names))
        assert sorted(steps) == ["0 try 0", "0 try 1", "1 try 0", "1 try 1"]  # retries can overtake each other
        assert sorted(orjson.loads(m.body)["number"] for m in await take(broker, names["outbox"], 2)) == [0, 1]


async def read_lines(process: asyncio.subprocess.Process, count: int) -> list[bytes]:
    assert process.stdout is not None
    return [await process.stdout.readline() for _ in range(count)]


async def test_inbox_to_outbox_script_forwards_unchanged_and_exits_cleanly_on_sigterm(
    address: str, names: dict[str, str]
) -> None:
    async with operator(address, names) as broker:
        for number in range(3):
            await put(broker, names["inbox"], inbox_json(**{"message-id": f"srv.{number}"}))
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            *("scripts/inbox_to_outbox.py", "--inbox", names["inbox"], "--outbox", names["outbox"]),
            cwd=PROJECT,
            env=os.environ | {"MTAQ_RABBITMQ_ADDRESS": address},
            stdout=subprocess.PIPE,
        )
        async with asyncio.timeout(MAX_WAIT_S):
            assert await read_lines(process, 3) == [f"srv.{n}: to <b@example.net>\n".encode() for n in range(3)]
            process.terminate()
            assert await process.wait() == 0
        forwarded = await take(broker, names["outbox"], 3)
        assert [orjson.loads(m.body) for m in forwarded] == [inbox_json(**{"message-id": f"srv.{n}"}) for n in range(3)]


async def test_inbox_to_maildir_script_writes_exact_bytes_and_exits_cleanly_on_sigint(
    address: str, names: dict[str, str], tmp_path: Path
) -> None:
    contents = [b"Subject: one\r\n\r\n\xff\x00\r\n", b"Subject: two\r\n\r\n.\r\n"]
    async with operator(address, names) as broker:
        for number, content in enumerate(contents):
            properties = inbox_json(**{"message-id": f"srv.{number}"})
            message = Message.__new__(Message)
            del properties["mime"]
            message._json = properties
            message.content = content
            await put(broker, names["inbox"], properties)
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            *("scripts/inbox_to_maildir.py", "--maildir", str(tmp_path / "maildir")),
            *("--inbox", names["inbox"], "--address", address),
            cwd=PROJECT,
        )
        new = tmp_path / "maildir" / "new"
        async with asyncio.timeout(MAX_WAIT_S):
            while not new.exists() or len(list(new.iterdir())) < 2:
                await asyncio.sleep(0.02)
            process.send_signal(signal.SIGINT)
            assert await process.wait() == 0
        assert sorted(file.read_bytes() for file in new.iterdir()) == sorted(contents)
        assert not list((tmp_path / "maildir" / "tmp").iterdir())
        await put(broker, names["inbox"], b"{}")
        assert len(await take(broker, names["inbox"])) == 1


async def test_message_content_and_email_accessors_read_and_update_json(address: str, names: dict[str, str]) -> None:
    async with operator(address, names) as broker, connect(address) as queues:
        await put(broker, names["inbox"], inbox_json())
        message = await anext(queues.consume(names["inbox"]))
        mail = message.email()
        assert mail["Subject"] == "hello"
        del mail["Subject"]
        mail["Subject"] = "Grüße"
        message.content = mail.as_bytes()
        assert message.email()["Subject"] == "Grüße"
        assert message["size"] == len(message.content)
        message.content = b"\xff"
        assert (message["mime-base64"], "mime" in message) == ("/w==", False)
        del message["mime-base64"]
        with pytest.raises(BadMessage):
            _ = message.content


def test_client_reads_broker_address_from_environment_then_secret_file_then_default(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.delenv("MTAQ_RABBITMQ_ADDRESS", raising=False)
    assert address_from_environment() == "amqp://guest:guest@localhost/"
    (tmp_path / "secret").write_text("embedded:///file\n")
    monkeypatch.setenv("MTAQ_RABBITMQ_ADDRESS_FILE", str(tmp_path / "secret"))
    assert address_from_environment() == "embedded:///file"
    monkeypatch.setenv("MTAQ_RABBITMQ_ADDRESS", "embedded:///variable")
    assert address_from_environment() == "embedded:///variable"


@pytest.mark.rabbitmq
async def test_consuming_exclusive_queue_of_another_connection_raises_resource_locked(rabbitmq: RabbitNode) -> None:
    """The queue must not be reported as missing."""
    async with aiormq.connect(rabbitmq.address) as owner:
        declared = await (await owner.channel()).queue_declare(exclusive=True)
        assert declared.queue is not None
        async with connect(rabbitmq.address) as queues:
            with pytest.raises(BrokerError, match=r"RESOURCE_LOCKED"):
                await anext(queues.consume(declared.queue))


SIGNALLED_IN_ANOTHER_THREAD = """
import signal, sys, threading
from mtaq.client.sync import connect
with connect(sys.argv[1]) as queues:
    queues.stop_on_signals()
    threading.Timer(0.5, lambda: signal.pthread_kill(threading.get_ident(), signal.SIGTERM)).start()
    for message in queues.consume(sys.argv[2]):
        pass
"""


async def test_idle_script_stops_when_signal_reaches_another_thread(tmp_path: Path, names: dict[str, str]):
    address = f"embedded://{tmp_path / 'queues'}"
    async with operator(address, names):
        command = [sys.executable, "-c", SIGNALLED_IN_ANOTHER_THREAD, address, names["inbox"]]
        await asyncio.to_thread(subprocess.run, command, timeout=MAX_WAIT_S, check=True)
