"""``mtaq script`` as a process, on both brokers."""

import asyncio
import random
from collections import Counter

import orjson
import pytest

from mtaq.broker.retry_queues import RetryQueues
from mtaq.client.isolation import MAX_CRASHES
from mtaq.config.storage import parse_storage_address
from mtaq.model.amqp_headers import DEAD_QUEUE_HEADER, DEAD_REASON_HEADER, FAILING_SINCE_HEADER, TRIES_HEADER
from mtaq.model.codec import stored_properties
from mtaq.model.queue_message import INBOX_TYPE, RESULT_TYPE, QueueMessage
from mtaq.model.script_decision import find_decision
from mtaq.storage.content.directory import prepare_directory
from mtaq.storage.content.store import MessageStore
from tests.support.handler_script import running_handler
from tests.support.queues import Inbox
from tests.support.script_queues import mail, script_queues
from tests.support.waiting import MAX_WAIT_S, until

BROKERS = ["embedded", pytest.param("rabbitmq", marks=[pytest.mark.rabbitmq, pytest.mark.both_brokers])]


@pytest.fixture
async def queues(request, tmp_path):
    is_rabbitmq = getattr(request, "param", "") == "rabbitmq"
    address = request.getfixturevalue("rabbitmq").address if is_rabbitmq else f"embedded://{tmp_path}/queue"
    async with script_queues(address) as opened_queues:
        yield opened_queues


on_both_brokers = pytest.mark.parametrize("queues", BROKERS, indirect=True)


async def take_json(queues, queue, count):
    return [orjson.loads(delivery.body) for delivery in await queues.take(queue, count)]


@pytest.mark.parametrize(
    "source",
    [
        """
        import threading
        barrier = threading.Barrier(5)
        def handle(message):
            barrier.wait()
            message["seen-by"] = "script"
        """,
        """
        import asyncio
        barrier = asyncio.Barrier(5)
        async def handle(message):
            await barrier.wait()
            message["seen-by"] = "script"
        """,
    ],
    ids=["threads", "tasks"],
)
async def test_workers_handle_messages_at_once_and_returning_delivers(queues, tmp_path, source):
    await queues.put("inbox", map(mail, range(10)))
    with running_handler(tmp_path, queues, source, "--workers", "5") as script:
        assert {message["seen-by"] for message in await take_json(queues, "outbox", 10)} == {"script"}
        assert script.stop() == 0
    assert await queues.is_empty("inbox")


async def test_single_worker_uses_the_importing_thread_and_neighbours(queues, tmp_path):
    (tmp_path / "shop.py").write_text("import sqlite3\ndatabase = sqlite3.connect(':memory:')\n")
    source = """
        from shop import database
        def handle(message):
            message["answer"] = database.execute("SELECT 42").fetchone()[0]
            message.forward("review" if message["message-id"] == "srv.1" else None)
    """
    await queues.put("inbox", [mail(1), mail(2)])
    with running_handler(tmp_path, queues, source):
        queues.names["review"] = "review"
        assert [(each["message-id"], each["answer"]) for each in await take_json(queues, "outbox", 1)] == [
            ("srv.2", 42)
        ]
        assert [each["message-id"] for each in await take_json(queues, "review", 1)] == ["srv.1"]


@on_both_brokers
async def test_failure_retries_the_original_without_the_failed_try_s_output(queues, tmp_path):
    source = """
        import sys
        def handle(message):
            message["edits"] = message.get("edits", 0) + 1
            if message.tries == 0:
                message.bcc("archive@example.org")
                message.send("From: a@example.org\\nTo: b@example.org\\n\\nhi")
                return {"exit": sys.exit, "false": lambda: False, "raise": lambda: 1 / 0}[message["how"]]()
            message["from-queue"] = message.queue
    """
    await queues.put("inbox", [mail(number, how=how) for number, how in enumerate(["exit", "false", "raise"])])
    with running_handler(tmp_path, queues, source) as script:
        delivered = await take_json(queues, "outbox", 3)
        assert script.stop() == 0
    assert {(each["edits"], each["recipient"], each["from-queue"]) for each in delivered} == {
        (1, "bob@example.net", queues.names["inbox"])
    }
    assert await queues.is_empty("outbox")


async def put_expired(queues, queue):
    headers = TRIES_HEADER.write(50) | FAILING_SINCE_HEADER.write(1000)
    message = QueueMessage(body=orjson.dumps(mail(1)), type=INBOX_TYPE, headers=headers)
    await queues.broker.publish(queues.names[queue], message, timeout_s=MAX_WAIT_S)


async def test_other_queue_only_acknowledges_and_dead_letters_at_expiry(queues, tmp_path):
    source = """
        def handle(message):
            assert message["message-id"] != "srv.1", "see postgresql://shop:hunter2@db/shop"
            print("handled")
    """
    await put_expired(queues, "results")
    await queues.put("results", [mail(2)])
    with running_handler(tmp_path, queues, source, "--queue", queues.names["results"]) as script:
        [dead_letter] = await queues.take("dead", 1)
        await script.wait_for_output("handled")
        assert script.stop() == 0
    assert DEAD_REASON_HEADER.read(dead_letter.headers) == "AssertionError: see postgresql://shop:***@db/shop"
    assert DEAD_QUEUE_HEADER.read(dead_letter.headers) == queues.names["results"]
    assert not FAILING_SINCE_HEADER.is_in(dead_letter.headers)
    assert await queues.is_empty("outbox")
    assert await queues.is_empty("results")


async def test_expired_message_is_rejected_unedited_without_the_exception(queues, tmp_path):
    source = """
        def handle(message):
            message["edited"] = True
            raise OSError("internal detail")
    """
    await put_expired(queues, "inbox")
    with running_handler(tmp_path, queues, source):
        [rejected] = await queues.take("outbox", 1)
    assert find_decision(rejected.body)[::2] == ("reject", "5.4.7")
    assert b"edited" not in rejected.body
    assert b"internal detail" not in rejected.body


@pytest.mark.parametrize("definition", ["def", "async def"])
async def test_store_outage_neither_counts_nor_blocks_other_mail(queues, tmp_path, definition):
    directory = tmp_path / "store"
    prepare_directory(directory, tmp_path / "store-record")
    store = MessageStore(parse_storage_address(str(directory)), timeout_s=MAX_WAIT_S, threads=1)
    header = b"Subject: stored\r\n\r\n"
    key = await store.put(header + b"stored text\r\n", header_bytes=len(header))
    await store.close()
    stored_mail = {name: value for name, value in mail(1).items() if name != "mime"}
    await queues.put("inbox", [stored_mail | stored_properties(header, str(key)), mail(2)])
    directory.rename(tmp_path / "unmounted")
    source = f"{definition} handle(message):\n    message['seen-as'] = [message.text.strip(), message.tries]\n"
    retry_queues = RetryQueues(queues.names["inbox"], is_embedded=True)
    with running_handler(tmp_path, queues, source, f"--storage-address={directory}", "--max-delivertime=1") as script:
        assert (await take_json(queues, "outbox", 1))[0]["seen-as"] == ["body", 0]
        await script.wait_for_output("StoreUnavailable")
        (tmp_path / "unmounted").rename(directory)

        def flush(message):
            return QueueMessage(body=message.body, type=message.type, headers=message.headers)

        while not (await queues.broker.scan(retry_queues.due_queue, flush, delayed=True)).moved:
            await asyncio.sleep(0.05)
        assert (await take_json(queues, "outbox", 1))[0]["seen-as"] == ["stored text", 0]


@on_both_brokers
async def test_new_mail_overtakes_a_backlog_of_slow_failures(queues, tmp_path):
    source = """
        import time
        def handle(message):
            if message.get("bad"):
                if message.tries:
                    print("retrying slowly")
                    time.sleep(1)
                raise TimeoutError
    """
    await queues.put("inbox", (mail(number, bad=True) for number in range(300)))
    with running_handler(tmp_path, queues, source) as script:
        await script.wait_for_output("retrying slowly")
        await queues.put("inbox", map(mail, range(300, 320)))
        await queues.take("outbox", 20)
        assert script.output.count("retrying slowly") < 20
        assert script.output.count("Traceback") < 5


@on_both_brokers
async def test_sigterm_finishes_running_handlers_and_returns_the_rest(queues, tmp_path):
    source = f"""
        import os, time
        def handle(message):
            print("started")
            while not os.path.exists({str(tmp_path / "go")!r}):
                time.sleep(0.01)
    """
    await queues.put("inbox", map(mail, range(10)))
    with running_handler(tmp_path, queues, source, "--workers", "3") as script:
        await script.wait_for_output("started", 3)
        depth = await queues.broker.inspect(queues.names["inbox"])
        while depth.unacked != 10:  # the script's reporter connects in the background
            await asyncio.sleep(0.1)
            depth = await queues.broker.inspect(queues.names["inbox"])
        script.process.terminate()
        await script.wait_for_output("stopping")
        (tmp_path / "go").touch()
        assert await asyncio.to_thread(script.wait) == 0
    messages = await take_json(queues, "outbox", 3) + await take_json(queues, "inbox", 7)
    assert len({message["message-id"] for message in messages}) == 10


@on_both_brokers
async def test_message_that_kills_the_script_is_dead_lettered_alone(queues, tmp_path):
    source = """
        import os, time
        def handle(message):
            time.sleep(0.02)
            if message.get("poison"):
                os._exit(137)
    """
    await queues.put("inbox", [mail(number, poison=number == 4) for number in range(12)])
    outbox, dead = Inbox(ack=True), Inbox(ack=True)
    queues.broker.consume(queues.names["outbox"], prefetch=100, on_message=outbox)
    queues.broker.consume(queues.names["dead"], prefetch=100, on_message=dead)

    def is_done():
        return dead.bodies and len(set(outbox.bodies)) == 11

    with running_handler(tmp_path, queues, source, "--workers", "4") as script:
        for _ in range(MAX_CRASHES + 5):
            await until(lambda: is_done() or script.process.poll() is not None)
            if not is_done():
                script.start()
        assert is_done()
    assert [orjson.loads(body)["message-id"] for body in dead.bodies] == ["srv.4"]


async def test_reload_follows_replaced_files_and_survives_broken_edits(queues, tmp_path):
    source = "import rules\ndef handle(message):\n    message['version'] = ('{}', rules.VERSION)\n"

    def replace(name, text):
        (tmp_path / "swap").write_text(text)
        (tmp_path / "swap").replace(tmp_path / name)

    async def get_version():
        await queues.put("inbox", [mail(1)])
        return (await take_json(queues, "outbox", 1))[0]["version"]

    replace("rules.py", "VERSION = 1")
    with running_handler(tmp_path, queues, source.format("a"), "--reload") as script:
        assert await get_version() == ["a", 1]
        replace("consumer.py", source.format("b"))
        await script.wait_for_output("reloaded")
        assert await get_version() == ["b", 1]
        for count, (name, text) in enumerate([("rules.py", "raise SystemExit"), ("consumer.py", "def handle(")], 1):
            replace(name, text)
            await script.wait_for_output("keeps running", count)
            assert await get_version() == ["b", 1]
        replace("rules.py", "VERSION = 2")
        replace("consumer.py", source.format("c"))
        await script.wait_for_output("reloaded", 2)
        assert await get_version() == ["c", 2]


@pytest.mark.faults
@on_both_brokers
async def test_script_killed_at_any_point_loses_nothing(queues, tmp_path):
    source = """
        import time
        def handle(message):
            print("handling")
            time.sleep(0.005)
            number = int(message["message-id"].partition(".")[2])
            if number % 5 == 0 and message.tries == 0:
                raise OSError
            message.bcc("archive@example.org")
            if number % 5 == 1:
                message.reject("no")
    """
    count, rng = 400, random.Random(1)
    outbox = Inbox(ack=True)
    queues.broker.consume(queues.names["outbox"], prefetch=1000, on_message=outbox)
    await queues.put("inbox", map(mail, range(count)))
    with running_handler(tmp_path, queues, source, "--workers", "8") as script:
        for _ in range(6):
            await script.wait_for_output("handling", script.output.count("handling") + rng.randint(1, 40))
            script.process.kill()
            script.wait()
            script.start()
        await until(lambda: len(set(outbox.bodies)) >= 2 * count)
    copies = Counter(
        (message["recipient"], find_decision(body) is not None)
        for body in set(outbox.bodies)
        for message in [orjson.loads(body)]
    )
    assert copies == {
        ("archive@example.org", False): 400,
        ("bob@example.net", False): 320,
        ("bob@example.net", True): 80,
    }
    # A repeated copy has the same ID, so delivery sends it once.
    assert len({delivery.publish_id for delivery in outbox.messages}) == 2 * count
    assert await queues.is_empty("dead")


async def test_deliver_option_delivers_mail_but_not_results(queues, tmp_path):
    result = QueueMessage(body=orjson.dumps(mail(1)), type=RESULT_TYPE)
    await queues.broker.publish(queues.names["results"], result, timeout_s=MAX_WAIT_S)
    await queues.put("results", [mail(2)])
    arguments = "def handle(message): pass", "--queue", queues.names["results"], "--deliver"
    with running_handler(tmp_path, queues, *arguments, f"--rabbitmq-failure={queues.names['results']}") as script:
        assert await asyncio.to_thread(script.wait) == 64
    with running_handler(tmp_path, queues, *arguments) as script:
        assert (await take_json(queues, "outbox", 1))[0]["message-id"] == "srv.2"
        assert script.stop() == 0
    assert await queues.is_empty("outbox")


@on_both_brokers
async def test_rejected_forward_sends_no_copy_to_the_recipient_and_expires(queues, tmp_path):
    source = f"""
        def handle(message):
            message.forward()
            message.forward({queues.names["results"]!r}, delay=3600)
    """
    await put_expired(queues, "inbox")
    with running_handler(tmp_path, queues, source):
        [first] = await queues.take("outbox", 1)
    assert find_decision(first.body).status == "5.4.7"


async def test_partly_read_mail_reaches_the_configured_dead_letter_queue(queues, tmp_path):
    content = "Content-Type: multipart/mixed; boundary=b\r\n\r\n" + "--b\r\n\r\nx\r\n" * 1001
    await queues.put("inbox", [mail(1, mime=content), mail(2)])
    with running_handler(tmp_path, queues, "def handle(message): message.attachments"):
        assert await take_json(queues, "dead", 1) == [mail(1, mime=content)]
        assert await take_json(queues, "outbox", 1) == [mail(2)]
