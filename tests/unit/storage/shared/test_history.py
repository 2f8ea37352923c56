"""History sharing between directories, against a real PostgreSQL."""

import asyncio
import json
import shutil
from datetime import timedelta

import pytest

from mtaq.admin.history import record_events
from mtaq.config import load
from mtaq.model.times import utc_now
from mtaq.storage.history import directory as history_directory
from mtaq.storage.history import shared as sharing
from mtaq.storage.history import table as history_table
from mtaq.storage.history.shared import HistorySharing, HistorySync
from mtaq.storage.history.table import HistoryTable, Part
from mtaq.storage.postgresql.database import DatabaseUnavailable, SharedDatabase
from mtaq.telemetry.event_types import MESSAGE_INJECTED
from mtaq.telemetry.events import EventLog, format_json_line, open_sink
from tests.support.pgbouncer import running_pgbouncer
from tests.support.ports import free_port
from tests.support.waiting import MAX_WAIT_S


class Host:
    """A data directory with a process that synchronises it."""

    def __init__(self, directory, address, **options):
        self.history = directory / "history"
        self.history.mkdir(parents=True, exist_ok=True)
        options |= {"data_directory": directory, "database_address": address}
        overrides = [f"--{key.replace('_', '-')}={value}" for key, value in options.items()]
        self.settings = load(path=None, environ={}, overrides=overrides)
        self.database = SharedDatabase(address)
        self.table = HistoryTable(self.database)
        self.sync = HistorySync(self.settings, self.table, prunes_table=True)
        self.started_at = utc_now()

    def write(self, *ids, share="mail", age=timedelta(0)):
        at = self.started_at - age
        path = self.history / f"{share}.{at:%Y%m%dT%H%M%S}.deliver-1.jsonl"
        with path.open("ab") as file:
            file.writelines(format_json_line({"at": at, "message_id": id}) for id in ids)
        return path

    def ids(self):
        lines = [line for path in self.history.glob("*.jsonl") for line in path.read_bytes().splitlines()]
        return sorted(json.loads(line)["message_id"] for line in lines)

    async def table_bytes(self):
        [(total,)] = await self.database.query("SELECT coalesce(sum(size_bytes), 0) FROM mtaq_history")
        return total


@pytest.fixture
def address(postgresql):
    return postgresql.create_database()


@pytest.fixture
async def open_host(tmp_path, address):
    hosts = []

    def create(name, address=address, **options):
        hosts.append(Host(tmp_path / name, address, **options))
        return hosts[-1]

    yield create
    for host in hosts:
        await host.database.close()


async def sync_all(*hosts):
    for _ in range(2):
        await asyncio.gather(*(host.sync.sync() for host in hosts))


async def until(condition):
    async with asyncio.timeout(MAX_WAIT_S):
        while not condition():
            await asyncio.sleep(0.02)


@pytest.mark.peers("pgbouncer")
async def test_every_host_gets_every_history_line_once(open_host, address, monkeypatch):
    """Two containers share a directory, file names collide, and a new host needs several batches to catch up."""
    monkeypatch.setattr(history_directory, "BATCH_BYTES", 500)
    with running_pgbouncer(address) as pooled:
        a, also_a, b = (open_host(name, pooled) for name in "aab")
        b.started_at, expected = a.started_at, []
        for turn in range(3):
            for name, host, share in (("a", a, "mail"), ("b", b, "mail"), ("r", b, "refused"), ("d", a, "dialogues")):
                expected += [f"{name}{turn}-{number}" for number in range(15)]
                host.write(*expected[-15:], share=share)
            await sync_all(a, also_a, b)
        new = open_host("new", pooled)
        await new.sync.sync()
    assert a.ids() == b.ids() == new.ids() == sorted(expected)


async def test_incomplete_history_line_is_shared_only_once_complete(open_host):
    a, b = open_host("a"), open_host("b")
    path = a.write("first", "second")
    data = path.read_bytes()
    path.write_bytes(data[:-5])
    await sync_all(a, b)
    assert b.ids() == ["first"]
    path.write_bytes(data)
    await sync_all(a, b)
    assert b.ids() == ["first", "second"]


async def test_history_written_during_database_outage_is_uploaded_afterwards(open_host):
    cut_off, b = open_host("a", f"postgresql://mtaq@127.0.0.1:{free_port()}/mtaq"), open_host("b")
    for id in ("1", "2"):
        cut_off.write(id)
        with pytest.raises(DatabaseUnavailable):
            await cut_off.sync.sync()
    await sync_all(open_host("a"), b)
    assert b.ids() == cut_off.ids() == ["1", "2"]


async def test_crash_before_progress_is_saved_causes_no_duplicate_lines(open_host):
    a, b = open_host("a"), open_host("b")
    a.write("1")
    await sync_all(a, b)
    unreachable = open_host("a", f"postgresql://mtaq@127.0.0.1:{free_port()}/mtaq")
    a.write("2")
    with pytest.raises(DatabaseUnavailable):
        await unreachable.sync.sync()
    states = {path: path.read_bytes() for path in (a.history / "sharing.json", b.history / "sharing.json")}
    await sync_all(a, b)
    for path, state in states.items():
        path.write_bytes(state)
    a.write("3")
    await sync_all(open_host("a"), open_host("b"))
    assert a.ids() == b.ids() == ["1", "2", "3"]


async def test_host_with_restored_backup_or_empty_disk_catches_up_on_history(open_host, tmp_path):
    a = open_host("a")
    a.write("1")
    await a.sync.flush()
    shutil.copytree(tmp_path / "a", tmp_path / "restored")
    a.write("2")
    await a.sync.sync()
    shutil.rmtree(a.history)
    restored = open_host("restored")
    restored.started_at = a.started_at
    restored.write("3")
    await sync_all(a, restored)
    assert a.ids() == restored.ids() == ["1", "2", "3"]


async def test_history_sharing_continues_after_tables_or_saved_progress_are_lost(open_host):
    a, b = open_host("a"), open_host("b")
    a.write("1")
    await sync_all(a, b)
    await a.database.query("DROP TABLE mtaq_history, mtaq_history_head")
    a.write("2")
    with pytest.raises(DatabaseUnavailable):
        await a.sync.sync()
    await a.sync.sync()
    await b.sync.sync()
    for host in (a, b):
        (host.history / "sharing.json").write_bytes(b"")
    await sync_all(a, b)
    a.write("3")
    await sync_all(a, b)
    assert a.ids() == b.ids() == ["1", "2", "3"]


async def test_shared_table_and_local_copies_respect_history_size_limit(open_host):
    """A flood of rejections does not displace mail."""
    a, b = (open_host(name, history_size="20KB") for name in "ab")
    a.write("mail")
    for turn in range(30):
        a.write(*(f"{turn}-{number}" for number in range(15)), share="refused", age=timedelta(seconds=30 - turn))
        await sync_all(a, b)
    new = open_host("new")
    await new.sync.sync()
    assert await a.table_bytes() < 2500
    for host in (b, new):
        assert {"mail", "29-0"} <= set(host.ids())
        assert len(host.ids()) < 50


async def test_expiring_old_history_lines_keeps_newer_ones(open_host, monkeypatch):
    monkeypatch.setattr(sharing, "PRUNE_INTERVAL_S", 0)
    a = open_host("a")
    a.write("old", age=timedelta(days=3))
    a.write("new")
    a.write("transcript", share="dialogues")
    await a.sync.sync()
    await open_host("strict", history_age="86400").sync.sync()
    b = open_host("b", history_dialogues="0")
    await b.sync.sync()
    assert b.ids() == ["new"]


async def test_history_file_name_from_database_cannot_escape_history_directory(open_host, tmp_path):
    a = open_host("a")
    line = b'{"message_id":"1"}\n'
    names = ("x/../escaped.jsonl", "x/mail.20260501T120000.../../escaped.jsonl", "escaped")
    await a.table.insert("sender", 1, "mail", utc_now().replace(tzinfo=None), [Part(name, line) for name in names])
    await a.sync.sync()
    assert not list(tmp_path.rglob("*.jsonl"))


def start_sharing(host, **options):
    events = EventLog(open_sink([]), node="test", clock=utc_now)
    thread = HistorySharing(host.settings, SharedDatabase(host.settings.database_address), events, **options)
    thread.start()
    return thread


async def test_another_process_takes_over_history_sharing_after_final_upload(open_host, monkeypatch):
    monkeypatch.setattr(sharing, "SETTLE_S", 1.0)
    monkeypatch.setattr(sharing, "SYNC_INTERVAL_S", 0.1)
    monkeypatch.setattr(sharing, "WATCH_RENEWAL_S", 0)
    a, b = open_host("a"), open_host("b")
    first = start_sharing(a, is_console=True)
    await until(lambda: first.is_watcher)
    second = start_sharing(b, is_console=True)
    try:
        await until(lambda: second.is_settled)
        assert not second.is_watcher
        record_events(a.settings, MESSAGE_INJECTED, [{"message_id": "last"}], at=utc_now())
        first.close()
        assert await second.catch_up(MAX_WAIT_S)
        assert b.ids() == ["last"]
        await until(lambda: second.is_watcher)
    finally:
        first.close()
        second.close()


async def test_host_with_history_disabled_copies_nothing_and_clears_abandoned_table(open_host, monkeypatch):
    a, off = open_host("a"), open_host("off", history_size="0")
    a.write("1")
    await a.sync.sync()
    await off.table.clear_if_abandoned()
    assert await a.table_bytes()
    monkeypatch.setattr(history_table, "ABANDONED_AFTER_S", 0)
    thread = start_sharing(off)
    try:
        async with asyncio.timeout(MAX_WAIT_S):
            while await a.table_bytes():
                await asyncio.sleep(0.02)
    finally:
        thread.close()
    assert not list(off.history.iterdir())
