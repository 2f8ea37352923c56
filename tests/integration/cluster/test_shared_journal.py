"""Delivery services with separate disks that share their journal through a real PostgreSQL."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import orjson
import pytest

from mtaq.model.amqp_headers import OWNER_HEADER
from mtaq.model.errors import BrokerUnavailable
from mtaq.model.queue_message import BrokerState
from mtaq.storage.idempotency.local import IdempotencyKeys
from mtaq.storage.journal import copier as journal_copy
from mtaq.storage.journal import gaps as journal_gaps
from mtaq.storage.journal import other_instances
from mtaq.storage.journal import shared as shared_journal
from mtaq.storage.journal.claims import Claims
from mtaq.storage.journal.file import Journal
from mtaq.storage.journal.other_instances import PeerInstances
from mtaq.storage.journal.shared import SharedJournal
from mtaq.storage.journal.table import JournalTable
from mtaq.storage.postgresql import lease
from mtaq.storage.postgresql.database import SharedDatabase
from mtaq.telemetry.events import EventLog
from tests.support import postgresql as postgres
from tests.support.delivery import Clock, DeliveryHarness, FakeConsumed, Lines, options, outbox_json
from tests.support.fake_mx import FakeMx, Script
from tests.support.pgbouncer import running_pgbouncer
from tests.support.waiting import MAX_WAIT_S, until

FLAGGED = {"redelivered": True}


class Link:
    """A TCP forwarder to the database that can be cut."""

    def __init__(self, target_port: int) -> None:
        self.is_cut = False
        self._target_port = target_port
        self._writers: list[asyncio.StreamWriter] = []

    async def forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            target_reader, target_writer = await asyncio.open_connection("127.0.0.1", self._target_port)
            with contextlib.closing(target_writer):
                if not self.is_cut:
                    self._writers += [writer, target_writer]
                    await asyncio.gather(self._pipe(reader, target_writer), self._pipe(target_reader, writer))

    async def _pipe(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            while data := await reader.read(65536):
                writer.write(data)

    def cut(self) -> None:
        self.is_cut = True
        for writer in self._writers:
            writer.transport.abort()


class Host:
    """One delivery process with its own disk and database connection. It stands in for the broker's broadcasts."""

    state = BrokerState.UP

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.cluster, self.directory = cluster, directory
        self.can_broadcast = True
        self.lines = Lines()
        self.link = Link(urlsplit(cluster.address).port or 0)
        self.stack = contextlib.AsyncExitStack()

    async def start(self, *, is_shared: bool, **changes: Any) -> None:
        cluster, stack = self.cluster, self.stack
        self.directory.mkdir(exist_ok=True)
        self.local, claims = Journal(self.directory), Claims(self.directory / "claims")
        stack.callback(claims.close)
        await self.local.start()
        stack.push_async_callback(self.local.close)
        journal = None
        if is_shared:
            server = await asyncio.start_server(self.link.forward, "127.0.0.1")
            stack.callback(server.close)
            stack.callback(self.link.cut)
            port = server.sockets[0].getsockname()[1]
            self.database = SharedDatabase(cluster.address.replace(f":{urlsplit(cluster.address).port}/", f":{port}/"))
            stack.push_async_callback(self.database.close)
            self.lease = lease.Lease(self.database, instance="test", role="deliver", broker=None, exchange=None)
            events = EventLog(self.lines, node="test", clock=Clock(), level="debug")
            broker: Any = self
            journal = self.journal = SharedJournal(
                self.directory, self.local, claims,
                database=self.database, lease=self.lease, broker=broker, exchange="cluster", events=events,
            )  # fmt: skip
            cluster.listeners.append(self.on_broadcast)
            self.on_broadcast(b"")
            await self.lease.start()
            stack.push_async_callback(self.lease.stop)
            await self.journal.start()
            stack.push_async_callback(self.journal.stop)
        keys = IdempotencyKeys(self.directory / "idempotency")
        await keys.start()
        stack.push_async_callback(keys.close)
        self.wait_count = 0
        deliver_options = options(delivery_port=cluster.mx.port, **changes)
        self.harness = DeliveryHarness(
            options=deliver_options,
            journal=self.local,
            claims=claims,
            shared_journal=journal,
            keys=keys,
            sleep=self.sleep,
        )
        self.harness.resolver.add("example.com", (10, "mx.example.com", cluster.mx.ip))
        self.harness.service.start()
        stack.push_async_callback(self.harness.service.stop, 0)

    async def sleep(self, seconds: float) -> None:
        self.wait_count += 1
        await asyncio.sleep(seconds / 10)

    def on_broadcast(self, body: bytes) -> None:
        if not self.journal.handle_broadcast(body):
            self.journal.peers.handle_announcement(body)

    async def broadcast(self, exchange: str, body: bytes, *, timeout_s: float) -> None:
        if not self.can_broadcast:
            raise BrokerUnavailable("cut off")
        await self.cluster.broadcast(body)

    def consume(self, name: str, **properties: Any) -> FakeConsumed:
        message = outbox_json(f"{name}@example.com", message_id=f"test.{'0' * 26}.{len(name) + 1}")
        consumed: FakeConsumed = self.harness.queues.dispatch(message, **{"publish_id": name, **properties})
        return consumed

    async def deliver(self, name: str, **properties: Any) -> None:
        assert await self.consume(name, **properties).outcome() == "ack"

    async def cut_off(self) -> None:
        self.link.cut()
        await until(lambda: not self.database.is_available)

    async def kill(self) -> None:
        """Stop without notifying other hosts, and expire the lease."""
        self.link.cut()
        self.can_broadcast = False
        await self.stack.aclose()
        await self.cluster.database.query("UPDATE mtaq_processes SET expires_at = now() WHERE id = %s", [self.lease.id])

    @property
    def uncertain(self) -> list[tuple[str, str]]:
        lines = [*self.harness.lines.of("delivery.uncertain"), *self.lines.of("delivery.uncertain")]
        return sorted((line["forward_path"].partition("@")[0], line["reason"]) for line in lines)


class Cluster:
    def __init__(self, address: str, mx: FakeMx, directory: Path) -> None:
        self.address, self.mx, self.directory = address, mx, directory
        self.database = SharedDatabase(address)
        self.hosts: list[Host] = []
        self.listeners: list[Callable[[bytes], None]] = []

    async def add(self, disk: str, *, is_shared: bool = True, **changes: Any) -> Host:
        host = Host(self, self.directory / disk)
        self.hosts.append(host)
        await host.start(is_shared=is_shared, **changes)
        return host

    async def broadcast(self, body: bytes) -> None:
        for listener in self.listeners:
            listener(body)

    async def until_count(self, count: int, rows: str) -> None:
        async with asyncio.timeout(MAX_WAIT_S):
            while await self.database.query(f"SELECT count(*) FROM {rows}") != [(count,)]:
                await asyncio.sleep(0.01)

    async def until_gaps(self, count: int) -> None:
        await self.until_count(count, "mtaq_journal_gaps WHERE opened > closed")

    @property
    def received(self) -> Counter[str]:
        return Counter(line.partition("<")[2].partition("@")[0] for mail in self.mx.mail for line in mail.commands[1:])


@contextlib.asynccontextmanager
async def running_cluster(address: str, directory: Path) -> AsyncIterator[Cluster]:
    async with FakeMx() as mx:
        cluster = Cluster(address, mx, directory)
        try:
            yield cluster
        finally:
            for host in cluster.hosts:
                await host.stack.aclose()
            await cluster.database.close()
        assert not [line for host in cluster.hosts for line in host.lines.of("bug") + host.harness.lines.of("bug")]


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    monkeypatch.setattr(lease, "RENEW_INTERVAL_S", 0.05)
    monkeypatch.setattr(lease, "SETTLE_S", 0)
    monkeypatch.setattr("mtaq.storage.postgresql.database.RECONNECT_INTERVAL_S", 0.05)
    monkeypatch.setattr(shared_journal, "POLL_S", 0.02)
    monkeypatch.setattr(shared_journal, "MAX_DOUBT_S", 0.05)
    monkeypatch.setattr(journal_gaps, "REPORT_INTERVAL_S", 0.2)


@pytest.fixture
async def cluster(postgresql, tmp_path):
    async with running_cluster(postgresql.create_database(), tmp_path) as running:
        yield running


STALLED = Script(stall=frozenset({"content"}))


@pytest.mark.compiled
async def test_after_host_kill_only_message_awaiting_reply_to_final_dot_is_sent_twice(cluster):
    """The second delivery is logged as ``delivery.uncertain``: a possible duplicate."""
    cluster.mx.scripts = [Script(close_after=frozenset({"content"})), STALLED, Script()]
    dying, survivor = await cluster.add("a", delivery_connections_per_site=1), await cluster.add("b")
    await dying.deliver("sent")
    for name in ("dot", "waiting"):
        dying.consume(name)
    await until(lambda: cluster.received["dot"])
    await dying.kill()
    await asyncio.gather(*(survivor.deliver(name, redelivered=True) for name in ("sent", "dot", "waiting")))
    assert cluster.received == {"sent": 1, "dot": 2, "waiting": 1}
    assert survivor.uncertain == [("dot", "interrupted")]
    await cluster.until_count(3, "mtaq_journal WHERE state = 'd' AND outcome = 'delivered'")
    assert await survivor.local.list_entries(since=0, after=None, limit=1) == []


async def test_delivery_killed_before_data_is_not_logged_as_possible_duplicate(cluster):
    cluster.mx.scripts = [Script(stall=frozenset({"RCPT"})), Script()]
    dying, survivor = await cluster.add("a"), await cluster.add("b")
    dying.consume("bob")
    await until(lambda: cluster.mx.dialogs and cluster.mx.dialogs[0][-1:] == ["RCPT TO:<bob@example.com>"])
    await dying.kill()
    await survivor.deliver("bob", redelivered=True)
    assert (cluster.received, survivor.uncertain) == ({"bob": 1}, [])


async def test_every_recipient_of_interrupted_transaction_is_logged_as_possible_duplicate(cluster):
    cluster.mx.scripts = [STALLED, Script()]
    dying, survivor = await cluster.add("a", delivery_max_recipients=3), await cluster.add("b")
    names = ["x", "yy", "zzz"]
    for name in names:
        dying.consume(name)
    await until(lambda: cluster.mx.mail)
    assert cluster.received == Counter(names)
    await dying.kill()
    await asyncio.gather(*(survivor.deliver(name, redelivered=True) for name in names))
    assert survivor.uncertain == [(name, "interrupted") for name in names]


async def test_surviving_host_publishes_result_of_killed_host_without_resending(cluster):
    cluster.mx.scripts = [Script(replies={"content": "250 2.0.0 reçu \\ 100%\r\n".encode()})]
    dying, survivor = await cluster.add("a"), await cluster.add("b")
    dying.harness.queues.down = True
    dying.consume("bob")
    await cluster.until_count(1, "mtaq_journal WHERE state = 'r'")
    [(outcome,)] = await cluster.database.query("SELECT outcome FROM mtaq_journal")
    await dying.kill()
    await survivor.deliver("bob", redelivered=True)
    assert survivor.harness.result("success") == orjson.loads(outcome)["result"]
    await survivor.deliver("bob", redelivered=True)
    assert (cluster.received, survivor.uncertain) == ({"bob": 1}, [])
    assert len(survivor.harness.queues.stored["success"]) == 1


@pytest.mark.compiled
async def test_redelivered_message_waits_while_another_live_host_is_sending_it(cluster):
    owner, other = await cluster.add("a"), await cluster.add("b")
    cluster.mx.gate.clear()
    original = owner.consume("bob")
    await cluster.until_count(1, "mtaq_journal WHERE state = 's'")
    original.is_stale = True
    redelivered = other.consume("bob", redelivered=True)
    await until(lambda: other.wait_count > 1)
    cluster.mx.gate.set()
    assert await redelivered.outcome() == "ack"
    assert (cluster.received, len(cluster.mx.dialogs), other.uncertain) == ({"bob": 1}, 1, [])
    assert (len(owner.harness.queues.stored["success"]), dict(other.harness.queues.stored)) == (1, {})


async def test_transaction_interrupted_by_shutdown_is_logged_as_possible_duplicate_by_next_host(cluster):
    cluster.mx.scripts = [STALLED, Script()]
    owner, other = await cluster.add("a"), await cluster.add("b")
    owner.consume("bob")
    await until(lambda: cluster.mx.mail)
    await owner.harness.service.stop(0)  # its lease is still alive
    await other.deliver("bob", redelivered=True)
    assert other.uncertain == [("bob", "interrupted")]


async def test_delivery_stuck_before_greeting_is_requeued_when_its_amqp_channel_closes(cluster):
    cluster.mx.scripts = [Script(stall=frozenset({"banner"}))]
    consumed = (await cluster.add("a")).consume("bob")
    await until(lambda: cluster.mx.dialogs)
    consumed.is_stale = True
    assert await consumed.outcome() == "requeue"


@pytest.mark.parametrize("script", [Script(), Script(replies={"RCPT": b"450 4.2.0 later\r\n"})])
async def test_shared_journal_stops_duplicate_that_lacks_the_redelivered_flag(cluster, script):
    """Only redeliveries are looked up in the journal, so only the conditional write can stop this one."""
    cluster.mx.scripts = [Script(), script]
    first, second = await cluster.add("a"), await cluster.add("b")
    await first.deliver("bob", headers=FLAGGED)
    await second.deliver("bob")
    assert (cluster.received, second.uncertain, dict(second.harness.queues.stored)) == ({"bob": 1}, [], {})


@pytest.mark.compiled
async def test_recipient_already_delivered_by_another_host_does_not_affect_others_in_transaction(cluster):
    first, second = await cluster.add("a"), await cluster.add("b", delivery_max_recipients=3)
    await first.deliver("yy")
    await asyncio.gather(*map(second.deliver, ("x", "yy", "zzz")))
    assert sum(line.startswith("RCPT") for line in cluster.mx.dialogs[1]) == 3
    assert (cluster.received, second.uncertain) == ({"x": 1, "yy": 1, "zzz": 1}, [])
    assert len(second.harness.queues.stored["success"]) == 2


@pytest.mark.compiled
async def test_message_is_not_blocked_by_its_own_idempotency_key_after_shared_journal_conflict(cluster):
    """Without a ``message-id``, nothing else distinguishes it from a duplicate."""
    first, second = await cluster.add("a"), await cluster.add("b")
    message = outbox_json(idempotency_key="order-1")
    del message["message-id"]
    for host in (first, second):  # each host has its own keys here, so both may send
        assert await host.harness.deliver(message, publish_id="") == "ack"
    assert (cluster.received, second.wait_count) == ({"bob": 2}, 1)


@pytest.mark.peers("pgbouncer")
async def test_shared_journal_works_through_pgbouncer_transaction_pooling(postgresql, tmp_path):
    with running_pgbouncer(postgresql.create_database()) as address:
        async with running_cluster(address, tmp_path) as cluster:
            first, second = await cluster.add("a"), await cluster.add("b")
            for name in ("one", "two"):
                await first.deliver(name)
                await second.deliver(name, redelivered=True)
            assert (cluster.received, second.uncertain) == ({"one": 1, "two": 1}, [])


async def test_identical_messages_without_id_are_each_sent_once_after_host_kill(cluster):
    cluster.mx.scripts = [Script(close_after=frozenset({"content"})), Script(stall=frozenset({"banner"})), Script()]
    dying, survivor = await cluster.add("a"), await cluster.add("b")
    await dying.deliver("bob", publish_id="")
    for _ in range(2):
        dying.consume("bob", publish_id="")
    await cluster.until_count(1, "mtaq_journal_copies WHERE copies = 3")
    await until(lambda: len(cluster.mx.dialogs) == 2)
    await dying.kill()
    await asyncio.gather(*(survivor.deliver("bob", publish_id="", redelivered=True) for _ in range(3)))
    assert cluster.received == {"bob": 3}
    await (await cluster.add("c")).deliver("bob", publish_id="")
    assert cluster.received == {"bob": 4}


async def test_identical_redeliveries_without_id_are_sent_and_logged_as_possible_duplicates(cluster):
    host = await cluster.add("a")
    for _ in range(2):
        await host.deliver("bob", publish_id="", redelivered=True)
    assert (cluster.received, host.uncertain) == ({"bob": 2}, [("bob", "elsewhere")])


async def test_message_without_id_is_logged_as_possible_duplicate_if_its_redelivery_was_sent_first(cluster):
    unaware, other = await cluster.add("a"), await cluster.add("b")
    await other.deliver("bob", publish_id="", redelivered=True)
    await unaware.deliver("bob", publish_id="")
    assert (cluster.received, unaware.uncertain) == ({"bob": 2}, [("bob", "elsewhere")])
    for host in (unaware, other):  # separate messages, which are counted
        await host.deliver("twice", publish_id="")
    assert (cluster.received["twice"], other.uncertain) == (2, [])


async def test_redelivery_keeps_its_idempotency_key_while_waiting_for_host_that_is_sending_it(cluster):
    owner, other = await cluster.add("a"), await cluster.add("b")
    other.harness.service._sleep = lambda seconds: asyncio.sleep(0)
    headers = {**FLAGGED, OWNER_HEADER.name: "key:00:11"}
    cluster.mx.gate.clear()
    owner.consume("bob", headers=headers)
    await cluster.until_count(1, "mtaq_journal WHERE state = 's'")
    await other.deliver("bob", headers=headers, redelivered=True)
    cluster.mx.gate.set()
    [delayed] = other.harness.queues.stored["outbox"]
    assert delayed.queue_message.headers[OWNER_HEADER.name] == "key:00:11"


# Outages.


async def test_mail_flows_during_database_outage_and_journal_is_uploaded_afterwards(cluster):
    host, other = await cluster.add("a"), await cluster.add("b")
    cluster.mx.gate.clear()
    claimed = host.consume("claimed")
    await cluster.until_count(1, "mtaq_journal WHERE state = 's'")
    await host.cut_off()
    cluster.mx.gate.set()
    await claimed.outcome()
    await host.deliver("local")
    await host.deliver("local", redelivered=True)
    await cluster.until_gaps(1)
    host.link.is_cut = False
    await cluster.until_gaps(0)
    for name in ("claimed", "local", "waiting"):
        await other.deliver(name, redelivered=True)
    assert cluster.received == {"claimed": 1, "local": 1, "waiting": 1}
    assert host.uncertain == other.uncertain == []


async def test_redeliveries_are_logged_as_possible_duplicates_if_host_died_during_database_outage(cluster):
    host, _ = await cluster.add("a"), await cluster.add("witness")
    await host.cut_off()
    await host.deliver("bob")
    await host.kill()
    await cluster.until_gaps(1)
    replacement = await cluster.add("b")
    await replacement.deliver("bob", redelivered=True)
    await replacement.deliver("fresh")
    assert replacement.uncertain == [("bob", "elsewhere")]


async def test_host_without_database_logs_redeliveries_as_possible_duplicates(cluster):
    host, other = await cluster.add("a"), await cluster.add("b")
    await other.deliver("bob")
    await host.cut_off()
    await host.deliver("bob", redelivered=True)
    await host.deliver("parked", headers=FLAGGED)
    assert host.uncertain == [("bob", "elsewhere")]


async def test_duplicate_sent_during_database_outage_is_logged_after_journal_upload(cluster):
    host, other = await cluster.add("a"), await cluster.add("b")
    await host.cut_off()
    await asyncio.gather(host.deliver("bob"), other.deliver("bob", headers=FLAGGED))
    await cluster.until_gaps(1)
    host.link.is_cut = False
    await cluster.until_gaps(0)
    assert (cluster.received, host.uncertain) == ({"bob": 2}, [("bob", "elsewhere")])


async def test_duplicate_sent_by_one_host_before_and_during_database_outage_is_logged(cluster):
    host, _ = await cluster.add("a"), await cluster.add("witness")
    await host.deliver("bob", headers=FLAGGED)
    await cluster.until_count(1, "mtaq_journal WHERE state = 'd'")
    await host.cut_off()
    await host.deliver("bob", headers=FLAGGED)
    await cluster.until_gaps(1)
    host.link.is_cut = False
    await cluster.until_gaps(0)
    assert (cluster.received, host.uncertain) == ({"bob": 2}, [("bob", "elsewhere")])


async def test_host_cut_off_from_database_and_broker_sends_nothing(cluster):
    host = await cluster.add("a")
    await host.cut_off()
    host.can_broadcast = False
    consumed = host.consume("bob")
    await until(lambda: cluster.mx.dialogs and cluster.mx.dialogs[0][-1:] == ["DATA"])
    await asyncio.sleep(0.1)
    consumed.is_stale = True
    assert (await consumed.outcome(), cluster.received) == ("requeue", {})


async def test_restarted_host_uploads_journal_entries_from_database_outage(cluster):
    host = await cluster.add("a")
    await host.cut_off()
    await host.deliver("bob")
    await host.kill()
    await cluster.add("a")
    await cluster.until_count(1, "mtaq_journal")
    await (await cluster.add("b")).deliver("bob", redelivered=True)
    assert cluster.received == {"bob": 1}


async def test_redelivery_after_database_restart_is_possible_duplicate_unless_a_host_stayed_up(postgresql, tmp_path):
    """A surviving host would have heard if any other host had delivered mail during the outage."""
    with postgres.running_server() as server:
        async with running_cluster(server.create_database(), tmp_path) as cluster:

            async def restart(*hosts: Host) -> None:
                await asyncio.to_thread(server.stop)
                for host in hosts:
                    await host.deliver("during")
                    await host.stack.aclose()  # stops before it can record anything in the database
                await asyncio.to_thread(server.start)
                await cluster.database.close()
                cluster.database = SharedDatabase(cluster.address)

            witness = await cluster.add("a")
            await (await cluster.add("b")).kill()
            await restart()
            await cluster.until_count(0, "mtaq_journal_gaps WHERE server_started_at <> pg_postmaster_start_time()")
            await cluster.until_gaps(0)
            await until(lambda: witness.database.is_available)
            await witness.deliver("waiting", redelivered=True)
            assert witness.uncertain == []

            await restart(witness)
            replacement = await cluster.add("c")
            await replacement.deliver("during", redelivered=True)
            assert replacement.uncertain == [("during", "elsewhere")]


# Upgrades.


async def test_local_journal_from_before_upgrade_is_honoured_by_every_host(cluster, monkeypatch):
    monkeypatch.setattr(journal_copy, "PAGE_ENTRIES", 2)
    old = await cluster.add("a", is_shared=False)
    names = ["one", "two", "three", "four"]
    await asyncio.gather(*map(old.deliver, names), old.deliver("anonymous", publish_id=""))
    old.harness.queues.down = True
    old.consume("unpublished")
    await until(lambda: len(old.harness.lines.of("delivery.delivered")) == 6)
    await old.stack.aclose()

    upgraded, other = await cluster.add("a"), await cluster.add("b")
    await upgraded.deliver("one", redelivered=True)
    await cluster.until_count(6, "mtaq_journal")
    await cluster.until_gaps(0)
    await asyncio.gather(*(other.deliver(name, redelivered=True) for name in [*names, "unpublished"]))
    await other.deliver("anonymous", publish_id="", redelivered=True)
    assert (set(cluster.received.values()), other.uncertain) == ({1}, [])
    assert [stored.json["recipient"] for stored in other.harness.queues.stored["success"]] == [
        "unpublished@example.com"
    ]


async def test_redeliveries_are_logged_as_possible_duplicates_while_another_host_uses_local_journal(cluster, tmp_path):
    old = PeerInstances(tmp_path, cluster.broadcast)
    cluster.listeners.append(old.handle_announcement)
    await cluster.add("a")
    await cluster.until_gaps(1)
    assert old.may_have_sent()
    cluster.listeners.remove(old.handle_announcement)
    later = await cluster.add("b")
    await later.deliver("during", redelivered=True)
    await old.announce_shutdown()
    await cluster.until_gaps(0)
    await later.deliver("after", redelivered=True)
    assert later.uncertain == [("during", "elsewhere")]


async def test_hosts_on_old_release_cause_possible_duplicate_warnings_only_shortly_after_upgrade(
    cluster, tmp_path, monkeypatch
):
    marker = tmp_path / "a" / "neighbours"
    marker.parent.mkdir()
    marker.touch()
    host = await cluster.add("a")
    await host.deliver("early", redelivered=True)
    monkeypatch.setattr(other_instances, "UPGRADE_WINDOW_S", 0)
    host.journal.peers.start()
    await until(lambda: not marker.exists())
    await host.deliver("late", redelivered=True)
    assert host.uncertain == [("early", "elsewhere")]


# Database load.


async def test_concurrent_deliveries_batch_journal_writes_and_make_no_reads(cluster, monkeypatch):
    host, statements = await cluster.add("a"), []
    query = host.database.query

    async def record_query(sql, *arguments):
        statements.append(sql)
        return await query(sql, *arguments)

    monkeypatch.setattr(host.database, "query", record_query)
    await asyncio.gather(*(host.deliver(f"r{number}") for number in range(40)))
    journal_statements = [sql for sql in statements if re.search(r"mtaq_journal(_write)?\b", sql)]
    assert 0 < len(journal_statements) < 40
    assert all("mtaq_journal_write" in sql for sql in journal_statements)


async def test_pruning_shared_journal_deletes_expired_deliveries_and_outage_records(cluster, monkeypatch):
    table = JournalTable(cluster.database, 1)
    await cluster.database.query(
        """INSERT INTO mtaq_journal SELECT md5(state || days)::uuid, 1, now() - days * interval '1 day', 1,
        state::"char" FROM unnest(ARRAY['d', 'u']) state, unnest(ARRAY[6, 8, 61]) days"""
    )
    await cluster.database.query("INSERT INTO mtaq_journal_copies SELECT key, written_at, 1 FROM mtaq_journal")
    assert not await table.prune()
    remaining = "SELECT state::text, extract(day FROM now() - written_at)::int FROM mtaq_journal ORDER BY 1, 2"
    assert await cluster.database.query(remaining) == [("d", 6), ("u", 6), ("u", 8)]
    await cluster.until_count(2, "mtaq_journal_copies")

    await (await cluster.add("a")).kill()
    await cluster.database.query("UPDATE mtaq_journal_gaps SET opened = 1, seen_at = now() - interval '1 day'")
    monkeypatch.setattr(shared_journal, "GAP_RETENTION_S", 0)
    await cluster.add("b")
    await cluster.until_gaps(0)
    await cluster.until_count(1, "mtaq_journal_gaps")
