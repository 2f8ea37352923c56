"""A message is sent only once when the broker redelivers it while the remote server's reply is pending.

The remote server reads the content and withholds its reply. Meanwhile the broker redelivers the message to the same
worker or to another one, and only the claim and the journal prevent a second send.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from mtaq.client import connect
from tests.support.fake_mx import FakeMx, Script
from tests.support.instance import Relay, wait_until
from tests.support.rabbitmq import PACKAGE, RabbitNode, is_installed, running_node
from tests.support.waiting import MAX_WAIT_S

pytestmark = [
    pytest.mark.faults,
    pytest.mark.rabbitmq,
    pytest.mark.skipif(not is_installed(), reason=f"install {PACKAGE} (Debian package) to run this"),
]

#: Long enough for a second attempt to reach the remote server, if nothing prevented it.
_DUPLICATE_WINDOW_S = 2.0
_HEARTBEAT_S = 1

_LIST_UNACKED_PORTS = """
[Port || [{_, Connection}, {_, Count}] <- rabbit_channel:info_all([connection, messages_unacknowledged]), Count > 0,
         {_, Port} <- try rabbit_networking:connection_info(Connection, [peer_port]) catch _:_ -> [] end].
"""


@pytest.fixture(scope="module")
def node() -> Iterator[RabbitNode]:
    """A private node, because these tests close its connections."""
    with running_node() as started:
        yield started


@asynccontextmanager
async def delivery_instances(
    directory: Path, node: RabbitNode, mx: FakeMx, *, instances: int, journals: int = 1, **settings: str
) -> AsyncIterator[list[Relay]]:
    """Run single-process delivery services, which share *journals* journals between them."""
    async with AsyncExitStack() as stack:
        relays = []
        for number in range(instances):
            relay = Relay(
                directory, node.address, command="deliver", name=f"relay{number}", smtp_threads=1,
                run_directory=directory / f"instance{number}", data_directory=directory / f"data{number % journals}",
                smtp_sink_address=mx.ip, smtp_sink_port=mx.port,
                rabbitmq_success="success", rabbitmq_heartbeat=_HEARTBEAT_S, retry_interval="1", retry_jitter=0,
                **settings,
            )  # fmt: skip
            stack.callback(relay.cleanup)
            relay.start()
            await asyncio.to_thread(relay.wait_ready)
            relays.append(relay)
        yield relays


async def publish(node: RabbitNode) -> None:
    """Put one message into the outbox."""
    async with connect(node.address) as queues:
        await queues.publish(
            "outbox", {"recipient": "bob@example.com", "envelope": "", "mime": "Subject: once\r\n\r\nonly\r\n"}
        )


async def consume_results(node: RabbitNode) -> list[list[str]]:
    """Drain the success queue, and return the results of each message's attempts."""
    found = []
    async with connect(node.address) as queues:
        consumer = queues.consume("success")
        with contextlib.suppress(TimeoutError):
            while True:
                async with asyncio.timeout(_DUPLICATE_WINDOW_S):
                    message = await consumer.next()
                assert message is not None
                found.append([item["result"] for item in message["results"]])
                message.ack()
    return found


def count_duplicates(relays: list[Relay]) -> int:
    return sum(len(relay.events("delivery.duplicate")) for relay in relays)


async def ports_with_unacked_messages(node: RabbitNode) -> set[int]:
    """Return the client ports of the connections that have unacknowledged messages."""
    return set(json.loads(await asyncio.to_thread(node.evaluate, _LIST_UNACKED_PORTS)))


async def wait_for_redelivery(node: RabbitNode, before: set[int]) -> None:
    """Wait until the message is held by a connection that is not in *before*."""
    async with asyncio.timeout(MAX_WAIT_S):
        while not (now := await ports_with_unacked_messages(node)) or now & before:
            await asyncio.sleep(0.5)


async def assert_sent_once(node: RabbitNode, mx: FakeMx, relays: list[Relay]) -> None:
    """Let the remote server reply, and expect one delivery, one result and one detected duplicate."""
    await asyncio.sleep(_DUPLICATE_WINDOW_S)
    assert len(mx.dialogs) == 1, "a second attempt began while the first was under way"
    mx.gate.set()
    for relay in relays:
        for pid in relay.worker_pids("deliver"):
            os.kill(pid, signal.SIGCONT)
    await asyncio.to_thread(wait_until, lambda: count_duplicates(relays), "the duplicate to be detected")
    assert await consume_results(node) == [["accepted"]]
    assert len(mx.mail) == count_duplicates(relays) == 1
    assert not any(relay.events("bug") for relay in relays)


@asynccontextmanager
async def delivery_awaiting_reply(
    directory: Path,
    node: RabbitNode,
    *,
    instances: int,
    script: Script | None = None,
    journals: int = 1,
    **settings: str,
) -> AsyncIterator[tuple[FakeMx, list[Relay]]]:
    """Start a delivery, and yield while the remote server withholds its reply to the final dot."""
    async with (
        FakeMx(*filter(None, (script, Script()))) as mx,
        delivery_instances(directory, node, mx, instances=instances, journals=journals, **settings) as relays,
    ):
        mx.gate.clear()
        await publish(node)
        await mx.wait_for(lambda: mx.dialogs and mx.dialogs[0][-1:] == ["DATA"])
        yield mx, relays


@pytest.mark.parametrize("instances", [1, 2])
async def test_message_is_sent_once_when_broker_connections_close_mid_delivery(
    tmp_path: Path, node: RabbitNode, instances: int
) -> None:
    async with delivery_awaiting_reply(tmp_path, node, instances=instances) as (mx, relays):
        before = await ports_with_unacked_messages(node)
        await asyncio.to_thread(node.close_connections)
        await wait_for_redelivery(node, before)
        await assert_sent_once(node, mx, relays)


async def test_shared_journal_prevents_second_host_from_sending_redelivered_message(
    tmp_path: Path, node: RabbitNode, postgresql
) -> None:
    """The instances have separate data directories, and share only PostgreSQL."""
    address = postgresql.create_database()
    async with delivery_awaiting_reply(tmp_path, node, instances=2, journals=2, database_address=address) as (
        mx,
        relays,
    ):
        before = await ports_with_unacked_messages(node)
        await asyncio.to_thread(node.close_connections)
        await wait_for_redelivery(node, before)
        await assert_sent_once(node, mx, relays)
        assert not any(relay.events("delivery.uncertain") for relay in relays)


async def test_message_is_sent_once_when_worker_freezes_mid_delivery(tmp_path: Path, node: RabbitNode) -> None:
    """The broker redelivers the message to another worker, which waits for the frozen worker's claim."""
    async with delivery_awaiting_reply(tmp_path, node, instances=2) as (mx, relays):
        before = await ports_with_unacked_messages(node)
        for pid in _owner(before, relays).worker_pids("deliver"):
            os.kill(pid, signal.SIGSTOP)
        await wait_for_redelivery(node, before)
        await assert_sent_once(node, mx, relays)


async def test_redelivery_to_instance_with_separate_journal_is_logged_as_possible_duplicate(
    tmp_path: Path, node: RabbitNode
) -> None:
    """The second instance cannot know whether the frozen one will finish, so it sends the message too."""
    async with delivery_awaiting_reply(tmp_path, node, instances=2, journals=2) as (mx, relays):
        before = await ports_with_unacked_messages(node)
        owner = _owner(before, relays)
        [other] = [relay for relay in relays if relay is not owner]
        for pid in owner.worker_pids("deliver"):
            os.kill(pid, signal.SIGSTOP)
        try:
            await asyncio.to_thread(
                wait_until, lambda: other.events("delivery.uncertain"), "the message to be logged as uncertain"
            )
        finally:
            mx.gate.set()
            for pid in owner.worker_pids("deliver"):
                os.kill(pid, signal.SIGCONT)
        [line] = other.events("delivery.uncertain")
        assert (line["forward_path"], line["reason"]) == ("bob@example.com", "elsewhere")
        assert await consume_results(node)


async def test_message_is_sent_once_when_broker_is_killed_mid_delivery(tmp_path: Path, node: RabbitNode) -> None:
    async with delivery_awaiting_reply(tmp_path, node, instances=2) as (mx, relays):
        before = await ports_with_unacked_messages(node)
        await asyncio.to_thread(node.kill_9)
        await asyncio.to_thread(node.start)
        await wait_for_redelivery(node, before)
        await assert_sent_once(node, mx, relays)


async def test_deferred_message_is_retried_once_when_broker_connections_close_mid_delivery(
    tmp_path: Path, node: RabbitNode
) -> None:
    """Only the first worker schedules a retry; the worker that gets the redelivery does not."""
    script = Script(replies={"content": b"451 4.7.1 greylisted\r\n"}, close_after=frozenset({"content"}))
    async with delivery_awaiting_reply(tmp_path, node, instances=2, script=script) as (mx, relays):
        before = await ports_with_unacked_messages(node)
        await asyncio.to_thread(node.close_connections)
        await wait_for_redelivery(node, before)
        mx.gate.set()
        await mx.wait_for(lambda: mx.mail)
        assert await consume_results(node) == [["error", "accepted"]]
        await asyncio.sleep(_DUPLICATE_WINDOW_S)
        assert len(mx.mail) == 1
        assert sum(dialog.count("DATA") for dialog in mx.dialogs) == 2
        assert sum(len(relay.events("delivery.deferred")) for relay in relays) == 1


def _owner(ports: set[int], relays: list[Relay]) -> Relay:
    """Return the relay that has a connection from one of the *ports*."""
    [owner] = [relay for relay in relays if ports & _local_ports(relay.worker_pids("deliver")[0])]
    return owner


def _local_ports(pid: int) -> set[int]:
    """Return the local TCP ports of a process, from ``/proc``."""
    inodes = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        try:
            target = os.readlink(descriptor)
        except FileNotFoundError:  # closed since it was listed
            continue
        if target.startswith("socket:["):
            inodes.add(target[8:-1])
    rows = [line.split() for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]]
    return {int(row[1].partition(":")[2], 16) for row in rows if row[9] in inodes}
