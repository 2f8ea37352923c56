"""``mtaq script`` when ``handle`` does not return."""

import asyncio

import pytest

from mtaq.limits.deadlines import SCALE_VARIABLE
from tests.integration.client.test_script_runner import on_both_brokers, queues, take_json
from tests.support.handler_script import running_handler
from tests.support.rabbitmq import running_node
from tests.support.script_queues import mail, script_queues

__all__ = ["queues"]

pytestmark = pytest.mark.real_startup  # a restart repeats the interpreter's command line


@on_both_brokers
async def test_hung_single_worker_restarts_with_its_locks_released_and_files_flushed(queues, tmp_path):
    source = f"""\
        import os, sqlite3, time
        os.chdir({str(tmp_path)!r})
        db, seen = sqlite3.connect("db"), open("seen", "a")
        def handle(message):
            db.execute("BEGIN EXCLUSIVE")
            if message.get("hang") and not message.tries:
                seen.write("before the hang")
                time.sleep(1e6)
            db.commit()
    """
    await queues.put("inbox", [mail(number, hang=number == 2) for number in range(10)])
    with running_handler(tmp_path, queues, source, "--timeout", "2") as script:
        assert len({each["message-id"] for each in await take_json(queues, "outbox", 10)}) == 10
        assert script.stop() == 0
    assert "line 8 of consumer.py" in script.output
    assert "before the hang" in (tmp_path / "seen").read_text()
    assert await queues.is_empty("outbox")


@pytest.mark.parametrize(
    "source",
    [
        """\
        import threading
        retried = threading.Event()
        def handle(message):
            if not message.tries:
                retried.wait()
                message["late"] = True
                print("returning late")
            retried.set()
        """,
        """\
        import asyncio, contextlib
        async def handle(message):
            if not message.tries:
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.sleep(1e6)
                message["late"] = True
                print("returning late")
        """,
    ],
    ids=["threads", "tasks"],
)
async def test_late_output_is_dropped(queues, tmp_path, source):
    await queues.put("inbox", [mail(1)])
    with running_handler(tmp_path, queues, source, "--timeout", "2", "--workers", "3") as script:
        await script.wait_for_output("returning late")
        [delivered] = await take_json(queues, "outbox", 1)
        assert script.stop() == 0
    assert "late" not in delivered
    assert "line 5 of consumer.py" in script.output
    assert await queues.is_empty("outbox")


async def test_hung_thread_is_replaced_without_a_restart(queues, tmp_path):
    source = """
        import threading, time
        print("imported")
        barrier = threading.Barrier(3)
        def handle(message):
            if not message.get("hang"):
                barrier.wait()
            elif not message.tries:
                time.sleep(1e6)
    """
    await queues.put("inbox", [mail(0, hang=True)])
    with running_handler(tmp_path, queues, source, "--timeout", "5", "--workers", "3") as script:
        await queues.take("outbox", 1)
        await queues.put("inbox", map(mail, range(1, 4)))
        await queues.take("outbox", 3)
        assert script.output.count("imported") == 1


@pytest.mark.parametrize(
    ("definition", "hang", "count"),
    [
        ("def", "time.sleep(1e6)", 8),
        ("async def", "await asyncio.to_thread(time.sleep, 1e6)", 8),
        ("async def", "time.sleep(1e6)", 1),
    ],
    ids=["threads", "executor", "blocked-loop"],
)
async def test_hung_calls_do_not_pile_up(queues, tmp_path, definition, hang, count):
    source = f"""
        import asyncio, time
        hung = []
        {definition} handle(message):
            message["hung"] = len(hung)
            if not message.tries:
                hung.append(message)
                {hang}
    """
    await queues.put("inbox", map(mail, range(count)))
    with running_handler(tmp_path, queues, source, "--timeout", "1", "--workers", "2"):
        assert max(each["hung"] for each in await take_json(queues, "outbox", count)) <= 3


async def test_restart_finishes_background_work_and_outlasts_a_failing_import(queues, tmp_path):
    source = f"""
        import concurrent.futures, pathlib, time
        saved, pool = pathlib.Path({str(tmp_path / "saved")!r}), concurrent.futures.ThreadPoolExecutor()
        if saved.exists():
            saved.unlink()
            raise ConnectionError("the database is down")
        def handle(message):
            if not message.tries:
                pool.submit(lambda: time.sleep(4) or saved.touch())
                time.sleep(1e6)
    """
    await queues.put("inbox", [mail(1)])
    with running_handler(tmp_path, queues, source, "--timeout", "1") as script:
        await queues.take("outbox", 1)
        assert "the database is down" in script.output


async def test_mail_to_many_recipients_costs_two_timeouts(queues, tmp_path):
    source = """
        import time
        def handle(message):
            if not message.tries:
                print("HANGING")
                time.sleep(1e6)
    """
    await queues.put("inbox", [mail(number) | {"mtaq:transaction-id": "one"} for number in range(50)])
    with running_handler(tmp_path, queues, source, "--timeout", "2") as script:
        assert len({each["message-id"] for each in await take_json(queues, "outbox", 50)}) == 50
        assert script.output.count("HANGING") == 2


async def test_time_in_the_queue_does_not_count(queues, tmp_path):
    source = """
        import time
        def handle(message):
            message["tries"] = message.tries
            time.sleep(message["delay"])
    """
    await queues.put("inbox", [mail(number, delay=0.2 if number else 0) for number in range(40)])
    with running_handler(tmp_path, queues, source, "--timeout", "6"):
        assert {each["tries"] for each in await take_json(queues, "outbox", 40)} == {0}


async def test_call_that_keeps_the_gil_ends_the_process(queues, tmp_path):
    source = f"""\
        import os, re
        os.environ["{SCALE_VARIABLE}"] = "0.5"
        def handle(message):
            re.match("(a+)+b", "a" * 100)
    """
    await queues.put("inbox", [mail(1)])
    with running_handler(tmp_path, queues, source, "--timeout", "3") as script:
        assert await asyncio.to_thread(script.wait) == 1
    assert "line 4 in handle" in script.output
    assert len(await queues.take("inbox", 1)) == 1


@pytest.fixture(scope="module")
def private_node():
    with running_node() as node:
        yield node


@pytest.mark.rabbitmq
@pytest.mark.parametrize(("workers", "returns"), [("1", False), ("3", False), ("3", True)])
async def test_message_that_the_broker_takes_back_occupies_one_worker(private_node, tmp_path, workers, returns):
    source = f"""
        import os, time
        def handle(message):
            message["tries"] = message.tries
            if not message.tries and not os.path.exists({str(tmp_path / "go")!r}):
                print("WAITING")
                while not os.path.exists({str(tmp_path / "go")!r}):
                    time.sleep(0.1)
    """
    async with script_queues(private_node.address) as opened:
        await opened.put("inbox", [mail(1)])
        with running_handler(tmp_path, opened, source, "--workers", workers) as script:
            await script.wait_for_output("WAITING")
            await asyncio.to_thread(private_node.close_connections)
            if returns:  # a lost connection does not make a slow call fail
                (tmp_path / "go").touch()
            assert (await take_json(opened, "outbox", 1))[0]["tries"] == (0 if returns else 1)
            assert script.output.count("WAITING") == 1
