"""Early deletion under ``storage-max-size``, and the bounds of a sweep, on real queues without a running relay."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
import time
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path

import pytest

from mtaq.admin.diagnostics.health.assessment import check_store
from mtaq.admin.diagnostics.health.observation import Observation
from mtaq.admin.diagnostics.health.store_state import read_store_state
from mtaq.broker.address import RabbitMQAddress, parse_addresses
from mtaq.broker.rabbitmq.management import ManagementApi
from mtaq.broker.setup import create_broker, required_queues
from mtaq.client import connect
from mtaq.config.errors import ConfigErrors
from mtaq.config.loading import load
from mtaq.deliver import store_references
from mtaq.deliver.store_eviction import StoreEvictor, SweepResult
from mtaq.deliver.store_sweep import sweep, sweep_and_evict
from mtaq.model.errors import BrokerError, StoreFull
from mtaq.model.queue_message import RESULT_TYPE, QueueMessage, QueueSpec
from mtaq.model.stored_key import StoredKey
from mtaq.model.times import utc_now
from mtaq.storage.content.lifetime import KeepReason, make_done_note, make_open_note, make_result_note
from mtaq.storage.content.store import open_message_store
from tests.integration.store.test_sweep import RABBITMQ, Host
from tests.support.cli import run_cli
from tests.support.instance import wait_until
from tests.support.queues import Inbox
from tests.support.rabbitmq import managed_node
from tests.support.waiting import MAX_WAIT_S

OBJECT_BYTES = 1000
BOTH_BROKERS = pytest.mark.parametrize("host", ["embedded", RABBITMQ], indirect=True)
ONLY_RABBITMQ = pytest.mark.parametrize("host", [RABBITMQ], indirect=True)


@contextlib.asynccontextmanager
async def open_host(directory: Path, address: str, *options: str) -> AsyncIterator[Host]:
    """Yield a host whose store has room for ten objects."""
    host = Host(directory, address)
    host.options += options
    host.options += ["--storage-max-size=10000", "--storage-threshold=500", f"--rabbitmq-results={host.prefix}results"]
    host.settings = load(path=None, environ={}, overrides=host.options)
    host.store = open_message_store(host.settings.storage)
    host.broker = create_broker(host.settings, "test")
    await host.broker.start()
    await host.broker.declare([*required_queues(host.settings), QueueSpec(name=f"{host.prefix}review")])
    try:
        yield host
    finally:
        await host.broker.close()
        await host.store.close()


@pytest.fixture
async def host(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Host]:
    embedded = getattr(request, "param", "embedded") == "embedded"
    address = f"embedded://{tmp_path}/queue" if embedded else request.getfixturevalue("rabbitmq").address
    async with open_host(tmp_path, address) as host:
        yield host


async def store_finished(host: Host, count: int, *, copies: int = 1) -> list[StoredKey]:
    """Store *count* objects, oldest first, each with one finished recipient."""
    keys: list[StoredKey] = [await host.store.put(bytes(OBJECT_BYTES), copies=copies) for _ in range(count)]
    for age_s, key in enumerate(reversed(keys), 60):
        os.utime(host.directory / key.name[:2] / key.name, (time.time() - age_s,) * 2)
        host.store.backend.touch(make_done_note(key, "id.1"))
    return keys


async def make_room(host: Host) -> SweepResult:
    return await sweep_and_evict(host.store, host.broker, host.settings, now=utc_now())


def list_contents(host: Host) -> set[str]:
    return {item.name for item in host.store.backend.list_objects() if item.size_bytes}


def list_problems(host: Host) -> list[str]:
    state = read_store_state(host.store, host.settings.storage)
    return [problem.rule for problem in check_store(Observation(settings=host.settings, now=0, store_state=state))]


async def test_oldest_finished_content_is_deleted_only_near_the_limit(host: Host):
    await store_finished(host, 8)
    assert (await make_room(host)).kept == {KeepReason.RECENT: 8}
    host.store.backend.delete([item.name for item in host.store.backend.list_objects()])
    await make_room(host)
    keys = await store_finished(host, 9)
    output = await asyncio.to_thread(run_cli, "store", "sweep", "--json", *host.options)
    assert [(kept["reason"], kept["contents"]) for kept in json.loads(output.stdout)["kept"]] == [("enough-room", 6)]
    assert list_contents(host) == {key.name for key in keys[3:]}
    assert list_problems(host) == []


async def test_rejected_message_gets_room_although_the_store_is_below_the_starting_point(host: Host):
    await store_finished(host, 5)
    with pytest.raises(StoreFull):
        await host.store.put(bytes(6 * OBJECT_BYTES))
    await make_room(host)
    await host.store.put(bytes(6 * OBJECT_BYTES))


@BOTH_BROKERS
async def test_content_of_waiting_mail_is_kept_although_another_copy_is_finished(host: Host):
    [half_finished] = await store_finished(host, 1, copies=2)
    inbox, dead, review, outbox, delayed, attached, in_worker, in_result, finished = await store_finished(host, 9)
    for queue, key in {"inbox": inbox, "dead": dead, "review": review, "outbox": outbox}.items():
        await host.publish(queue, key=str(key))
    await host.publish("outbox", days=1, key=str(delayed))
    await host.publish("outbox", days=1, mime={"attachments": [{"key": str(attached)}]})
    host.store.backend.touch(make_open_note(in_worker.name, "copy"))
    host.store.backend.touch(make_result_note(in_result.name))
    host.store.backend.touch(make_done_note(half_finished, "id.1"))  # a script's second copy for the same recipient
    expected_names = list_contents(host) - {finished.name}

    result = await make_room(host)
    assert list_contents(host) == expected_names
    assert result.kept == {KeepReason.REFERENCED: 6, KeepReason.UNFINISHED: 2, KeepReason.IN_RESULT: 1}
    assert list_problems(host) == ["store full"]
    with pytest.raises(StoreFull):
        await host.store.put(bytes(2 * OBJECT_BYTES))


@BOTH_BROKERS
async def test_message_that_a_script_holds_protects_only_its_own_content(host: Host):
    held, *others = await store_finished(host, 9)
    await host.publish("review", key=str(held), recipient="ann@example.com")
    async with connect(host.settings.queues.rabbitmq_address[0]) as queues:
        messages = aiter(queues.consume(f"{host.prefix}review"))
        await anext(messages)
        async with asyncio.timeout(MAX_WAIT_S):
            while (await make_room(host)).doubt:  # until the script's reporter has connected
                assert len(list_contents(host)) == 9
    assert list_contents(host) == {key.name for key in (held, *others[3:])}


@ONLY_RABBITMQ
async def test_nothing_is_deleted_early_while_a_consumer_does_not_report_its_messages(host: Host):
    held, *_ = await store_finished(host, 9)
    await host.publish("review", key=str(held))
    inbox = Inbox(ack=False)
    host.broker.consume(f"{host.prefix}review", prefetch=1, on_message=inbox)
    await inbox.wait(1)
    result = await make_room(host)
    assert result.kept == {KeepReason.IN_DOUBT: 9}
    assert f"{host.prefix}review" in result.doubt


@ONLY_RABBITMQ
async def test_mail_that_mtaq_script_is_retrying_protects_only_its_own_content(host: Host, tmp_path: Path):
    script, marker = tmp_path / "script.py", tmp_path / "retrying"
    script.write_text(
        "import time\ndef handle(message):\n    assert message.tries\n"
        f"    open({str(marker)!r}, 'w').close()\n    time.sleep(600)\n"
    )
    held, *others = await store_finished(host, 9)
    await host.publish("inbox", key=str(held), recipient="ann@example.com")
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "mtaq", "script", script, *host.options)
    try:
        await asyncio.to_thread(wait_until, marker.exists, "the retry")
        async with asyncio.timeout(MAX_WAIT_S):
            while (await make_room(host)).doubt:
                assert len(list_contents(host)) == 9
    finally:
        process.kill()
        await process.wait()
    assert list_contents(host) == {key.name for key in (held, *others[3:])}


async def test_content_that_new_mail_has_written_again_is_unfinished(host: Host):
    keys = await store_finished(host, 9)
    for path in host.directory.glob(f"*/{keys[0].name}~*"):
        os.utime(path, (time.time() - 30,) * 2)
    host.store.write(keys[0].name, bytes(OBJECT_BYTES))
    assert (await make_room(host)).kept[KeepReason.UNFINISHED] == 1


async def test_limit_counts_the_content_that_other_processes_wrote(host: Host):
    await store_finished(host, 10)
    StoreEvictor(host.store, host.broker, host.settings).measure()
    other_store = open_message_store(host.settings.storage)
    assert other_store is not None
    with pytest.raises(StoreFull):
        await other_store.open_writer().write(bytes(OBJECT_BYTES))
    await other_store.close()


@ONLY_RABBITMQ
async def test_periodic_sweep_reads_no_long_queue_and_reports_its_failure(host: Host, monkeypatch: pytest.MonkeyPatch):
    async def sweep_in(days: int, max_scan: float) -> int:
        now = utc_now() + timedelta(days=days)
        return (await sweep(host.store, host.broker, host.settings, now=now, max_scan=max_scan)).deleted

    async def publish_result(**properties: str) -> None:
        result = QueueMessage(body=json.dumps(properties).encode(), type=RESULT_TYPE)
        await host.broker.publish(f"{host.prefix}results", result, timeout_s=MAX_WAIT_S)

    monkeypatch.setattr(store_references, "RESULT_SAMPLE_SIZE", 5)
    await asyncio.gather(*(publish_result() for _ in range(1100)))
    await host.key()
    assert [await sweep_in(days, 100) for days in (6, 14)] == [0, 1]

    key = await host.key()
    host.store.backend.touch(make_result_note(key[:32]))
    await publish_result(key=key)
    with pytest.raises(BrokerError, match="results"):
        await sweep_in(6, 100)
    assert list_problems(host) == ["store sweep"]
    assert [await sweep_in(days, 2000) for days in (6, 14)] == [0, 0]
    assert list_problems(host) == []


@pytest.mark.parametrize("text", ["0", "0%", "101%", "half", "-5%", "%"])
def test_invalid_size_limit_is_rejected(text: str):
    with pytest.raises(ConfigErrors, match="storage-max-size"):
        load(path=None, environ={}, overrides=[f"--storage-max-size={text}"])


@pytest.mark.rabbitmq
async def test_management_api_reveals_unknown_queues_and_clears_idle_consumers(tmp_path: Path):
    async def wait_for_totals(queue: str, count: int) -> None:
        assert api is not None
        while [info.get("messages") for info in await api.list_queues([queue], totals_only=True)] != [count]:
            await asyncio.sleep(0.2)

    with managed_node() as (node, url):
        async with open_host(tmp_path, node.address, f"--rabbitmq-management={url}") as host:
            address = parse_addresses(node.address)
            assert isinstance(address, RabbitMQAddress)
            api, unknown_queue = ManagementApi.locate(address, url, verify=True), f"{host.prefix}unknown"
            host.broker.consume(f"{host.prefix}inbox", prefetch=1, on_message=Inbox(ack=True))
            await host.broker.declare([QueueSpec(name=unknown_queue)])
            oldest, *_ = await store_finished(host, 9)
            await host.publish("unknown", key=str(oldest))
            await wait_for_totals(unknown_queue, 1)
            result = await make_room(host)
            assert (result.deleted, unknown_queue in result.doubt) == (0, True)

            await host.broker.purge(unknown_queue)
            await wait_for_totals(unknown_queue, 0)
            await wait_for_totals(f"{host.prefix}inbox", 0)
            assert (await make_room(host)).deleted == 3
