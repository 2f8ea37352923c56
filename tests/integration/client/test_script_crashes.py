"""A message that kills its script is dead-lettered; other mail and orderly restarts are not blamed."""

import asyncio
import contextlib
import signal
import sys
from collections import Counter

import orjson
import pytest

from mtaq.broker import BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.client import connect, isolation
from mtaq.client.isolation import MAX_CRASHES
from mtaq.model.amqp_headers import CRASHES_HEADER
from mtaq.model.queue_message import INBOX_TYPE, QueueMessage, QueueSpec
from tests.support.queues import Inbox
from tests.support.script_queues import PROJECT, mail, script_queues
from tests.support.waiting import MAX_WAIT_S, until

HEADER = """
import asyncio, os, sys, time
from mtaq.client import connect, sync
address, inbox, outbox, dead = sys.argv[1:]

def process(message):
    if message.get("poison"):
        os._exit(137)
    if message.get("hang"):
        print("hanging", flush=True)
        time.sleep(message["hang"])
    message.forward(outbox)

def check(message):
    if message.get("exit") == "exception":
        raise ConnectionRefusedError("the database is down")
    if message.get("exit") == "sys.exit":
        sys.exit(1)
"""
ASYNC_MAIN = """
async def main():
    async with connect(address) as queues:
        {setup}
        messages = queues.consume(inbox, dead=dead)
        await asyncio.gather(*(work(messages) for _ in range({tasks})))

asyncio.run(main())
"""
SCRIPTS = {
    "manual": """
with sync.connect(address) as queues:
    messages = queues.consume(inbox, dead=dead)  # still open when the connection closes
    for message in messages:
        check(message)
        queues.publish(outbox, message)
        message.ack()
""",
    "manual-async": """
async def work(messages):
    async for message in messages:
        check(message)
"""
    + ASYNC_MAIN.replace("{tasks}", "1"),
    "sync": """
with sync.connect(address) as queues:
    {setup}
    for message in queues.consume(inbox, dead=dead):
        with message:
            process(message)
""",
    "batch": """
with sync.connect(address) as queues:
    {setup}
    for batch in queues.consume(inbox, dead=dead, batch=50, batch_wait_s=0.1):
        with batch:
            for message in batch:
                process(message)
""",
    "blocking": """
async def work(messages):
    async for message in messages:
        async with message:
            process(message)
"""
    + ASYNC_MAIN.replace("{tasks}", "1"),
    "tasks": """
async def work(messages):
    async for message in messages:
        async with message:
            if message.get("hang"):
                print("hanging", flush=True)
            await asyncio.sleep(message.pop("hang", 0 if message.get("poison") else 0.05))
            process(message)
"""
    + ASYNC_MAIN.replace("{tasks}", "20"),
}


def on_rabbitmq(*values):
    return pytest.param(*values, marks=pytest.mark.rabbitmq)


@contextlib.asynccontextmanager
async def open_queues(request, tmp_path, kind):
    address = f"embedded://{tmp_path}/queue" if kind == "embedded" else request.getfixturevalue("rabbitmq").address
    async with script_queues(address) as queues:
        if kind == "classic":
            queues.names["inbox"] += "-classic"
            broker = open_broker(BrokerOptions(addresses=parse_addresses(address), type="classic"))
            await broker.start()
            await broker.declare([QueueSpec(name=queues.names["inbox"])])
            await broker.close()
        yield queues


@contextlib.asynccontextmanager
async def running(queues, style, setup="pass"):
    names = [queues.names[name] for name in ("inbox", "outbox", "dead")]
    source = HEADER + SCRIPTS[style].replace("{setup}", setup)
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", source, queues.address, *names, cwd=PROJECT, stdout=asyncio.subprocess.PIPE
    )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def put(queues, properties, headers=None):
    message = QueueMessage(body=orjson.dumps(properties), type=INBOX_TYPE, headers=headers or {})
    await queues.broker.publish(queues.names["inbox"], message, timeout_s=MAX_WAIT_S)


def ids(messages):
    return [orjson.loads(message.body)["message-id"] for message in messages]


@pytest.mark.parametrize(
    ("kind", "style"),
    [
        ("embedded", "sync"),
        ("embedded", "batch"),
        on_rabbitmq("quorum", "blocking"),
        on_rabbitmq("classic", "tasks"),
    ],
)
async def test_message_that_crashes_script_is_dead_lettered_within_ten_restarts(request, tmp_path, kind, style):
    async with open_queues(request, tmp_path, kind) as queues:
        await queues.put("inbox", [mail(number, poison=number == 12) for number in range(21)])
        forwarded, dead = Inbox(ack=True), Inbox(ack=True)
        queues.broker.consume(queues.names["outbox"], prefetch=100, on_message=forwarded)
        queues.broker.consume(queues.names["dead"], prefetch=100, on_message=dead)
        for _ in range(11):
            async with running(queues, style) as process:
                await until(lambda: process.returncode is not None or dead.messages)
            if dead.messages:
                break
        assert ids(dead.messages) == ["srv.12"]
        assert dead.messages[0].headers["queue"] == queues.names["inbox"]
        assert CRASHES_HEADER.name not in dead.messages[0].headers
        await until(lambda: len(set(ids(forwarded.messages))) == 20)
        # Delivery sends one message per AMQP message_id.
        copies = {message.publish_id: message for message in forwarded.messages}
        assert Counter(ids(copies.values())) == {f"srv.{number}": 1 for number in range(21) if number != 12}


@pytest.mark.parametrize(
    ("kind", "style", "setup"),
    [
        ("embedded", "sync", "pass"),
        ("embedded", "batch", "pass"),
        ("embedded", "tasks", "pass"),
        ("embedded", "blocking", "pass"),
        on_rabbitmq("quorum", "blocking", "queues.stop_on_signals()"),
    ],
)
async def test_sigterm_during_processing_resets_count_of_script_crashes_blamed_on_message(
    request, tmp_path, kind, style, setup
):
    async with open_queues(request, tmp_path, kind) as queues:
        await put(queues, mail(1, hang=1000), {CRASHES_HEADER.name: MAX_CRASHES - 1})
        async with running(queues, style, setup) as process, asyncio.timeout(MAX_WAIT_S):
            await process.stdout.readline()
            process.send_signal(signal.SIGTERM)
            await process.wait()
        [message] = await queues.take("inbox", 1)
        assert CRASHES_HEADER.name not in message.headers


@pytest.mark.parametrize("kind", ["embedded", on_rabbitmq("quorum"), on_rabbitmq("classic")])
async def test_graceful_script_restarts_do_not_dead_letter_messages(request, tmp_path, kind):
    async with open_queues(request, tmp_path, kind) as queues:
        await queues.put("inbox", [mail(1), mail(2)])
        inbox, dead = queues.names["inbox"], queues.names["dead"]
        for _ in range(3 * MAX_CRASHES):
            async with connect(queues.address) as client, asyncio.timeout(MAX_WAIT_S):
                (await anext(client.consume(inbox, dead=dead))).requeue()
        assert await queues.is_empty("dead")
        assert sorted(ids(await queues.take("inbox", 2))) == ["srv.1", "srv.2"]


@pytest.mark.parametrize(
    "kind",
    [
        "embedded",
        pytest.param("quorum", marks=[pytest.mark.rabbitmq, pytest.mark.both_brokers]),
        on_rabbitmq("classic"),
    ],
)
async def test_outage_is_not_counted_as_crashes(request, tmp_path, kind):
    async with open_queues(request, tmp_path, kind) as queues:
        await queues.put("inbox", map(mail, range(3)))
        for _ in range(4 * MAX_CRASHES):
            with contextlib.suppress(ConnectionRefusedError):
                async with connect(queues.address) as client, asyncio.timeout(MAX_WAIT_S):
                    await anext(client.consume(queues.names["inbox"], dead=queues.names["dead"]))
                    raise ConnectionRefusedError
        assert await queues.is_empty("dead")
        assert sorted(ids(await queues.take("inbox", 3))) == ["srv.0", "srv.1", "srv.2"]


@pytest.mark.parametrize(
    ("kind", "style", "how"),
    [
        ("embedded", "manual", "exception"),
        ("embedded", "manual-async", "sys.exit"),
        on_rabbitmq("quorum", "manual", "sys.exit"),
        on_rabbitmq("classic", "manual-async", "exception"),
    ],
)
async def test_orderly_exit_on_last_try_does_not_dead_letter_message(request, tmp_path, kind, style, how):
    async with open_queues(request, tmp_path, kind) as queues:
        await put(queues, mail(1, exit=how), {CRASHES_HEADER.name: MAX_CRASHES - 1})
        async with running(queues, style) as process, asyncio.timeout(MAX_WAIT_S):
            assert await process.wait() == 1
        [message] = await queues.take("inbox", 1)
        assert not message.headers.get(CRASHES_HEADER.name)


@pytest.mark.parametrize("kind", ["embedded", on_rabbitmq("quorum")])
async def test_message_that_always_ends_script_with_exception_does_not_block_other_mail(request, tmp_path, kind):
    async with open_queues(request, tmp_path, kind) as queues:
        await queues.put("inbox", [mail(0, exit="exception"), mail(1), mail(2)])
        for _ in range(3):
            async with running(queues, "manual") as process, asyncio.timeout(MAX_WAIT_S):
                await process.wait()
        assert sorted(ids(await queues.take("outbox", 2))) == ["srv.1", "srv.2"]
        assert ids(await queues.take("inbox", 1)) == ["srv.0"]


@pytest.mark.parametrize(("kind", "style"), [("embedded", "sync"), on_rabbitmq("quorum", "tasks")])
async def test_unhandled_sigterm_leaves_no_suspect_to_be_blamed(request, tmp_path, kind, style):
    async with open_queues(request, tmp_path, kind) as queues:
        for number in range(3):
            await put(queues, mail(number, hang=1000), {CRASHES_HEADER.name: 0})
        async with running(queues, style) as process, asyncio.timeout(MAX_WAIT_S):
            await process.stdout.readline()
            process.send_signal(signal.SIGTERM)
            assert await process.wait() == -signal.SIGTERM
        messages = await queues.take("inbox", 3)
        assert not any(message.interruptions and CRASHES_HEADER.name in message.headers for message in messages)


@pytest.mark.rabbitmq
async def test_script_that_exits_after_each_message_dead_letters_nothing(request, tmp_path):
    """A classic queue redelivers a requeued message just as it does after a crash."""
    async with open_queues(request, tmp_path, "classic") as queues:
        inbox, dead = queues.names["inbox"], queues.names["dead"]
        await put(queues, mail(0))
        for number in range(1, 2 * MAX_CRASHES):
            await put(queues, mail(number))
            async with connect(queues.address) as client, asyncio.timeout(MAX_WAIT_S):
                messages = client.consume(inbox, dead=dead)
                message = await anext(messages)
                assert await queues.is_empty("dead")
                await until(lambda unacked=messages.unacked: len(unacked.snapshot()) == 2)
                message.ack()


async def test_script_that_acks_in_groups_is_not_stalled_by_crash_isolation(request, tmp_path, monkeypatch):
    """Crash isolation hands out messages one at a time, to find the one that crashes the script."""
    monkeypatch.setattr(isolation, "MAX_WAIT_S", 0.05)
    async with open_queues(request, tmp_path, "embedded") as queues:
        for number in range(3):
            await put(queues, mail(number), {CRASHES_HEADER.name: 0})
        async with connect(queues.address) as client, asyncio.timeout(MAX_WAIT_S):
            messages = client.consume(queues.names["inbox"])
            for message in [await anext(messages) for _ in range(3)]:
                message.ack()
        assert await queues.is_empty("inbox")


@pytest.mark.parametrize("kind", ["embedded", on_rabbitmq("quorum")])
@pytest.mark.parametrize("style", ["sync", "blocking"])
async def test_queue_inspection_shows_messages_held_by_hung_script(request, tmp_path, kind, style):
    async with open_queues(request, tmp_path, kind) as queues:
        inbox = queues.names["inbox"]

        async def publish(number, hang_s):
            body = orjson.dumps(mail(number, hang=hang_s))
            message = QueueMessage(body=body, type=INBOX_TYPE, correlation_id=f"srv.{number}")
            await queues.broker.publish(inbox, message, timeout_s=MAX_WAIT_S)

        async with running(queues, style) as process, asyncio.timeout(MAX_WAIT_S):
            await publish(1, 1000)
            await process.stdout.readline()
            await publish(2, 0)
            sees_socket = kind == "embedded" or style == "sync"
            while (depth := await queues.broker.inspect(inbox)).unacked != (2 if sees_socket else 1):
                await asyncio.sleep(0.1)
        assert depth.oldest.id == "srv.1"
        assert depth.unacked_ids == ({"srv.1", "srv.2"} if sees_socket else None)
