"""The delivery journal: durability, sharing between processes, and retention."""

from __future__ import annotations

import asyncio
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from mtaq.model.errors import BrokerUnavailable, ConfigError
from mtaq.model.queue_message import BrokerState
from mtaq.storage.journal import file as journal_module
from mtaq.storage.journal.file import Journal, JournalEntry

pytestmark = pytest.mark.compiled

PROJECT = Path(__file__).parents[4]
KEY, OTHER = b"k" * 32, b"o" * 32
ENTRY = {"reply": {"code": 250, "text": "größer"}, "at": "2026-01-02 03:04:05"}


@asynccontextmanager
async def open_journal(directory: Path, now: float = 1e9) -> AsyncIterator[Journal]:
    journal = Journal(directory, clock=lambda: now)
    await journal.start()
    yield journal
    await journal.close()


async def test_delivery_journal_entries_survive_restart(tmp_path: Path) -> None:
    """So does the settled flag, which says that the attempt's result has been published."""
    async with open_journal(tmp_path) as journal:
        assert await journal.look_up(KEY) is None
        await journal.record(KEY, ENTRY)
        assert await journal.look_up(KEY) == JournalEntry(ENTRY, settled=False)
        assert await journal.look_up(OTHER) is None
    async with open_journal(tmp_path) as journal:
        assert await journal.look_up(KEY) == JournalEntry(ENTRY, settled=False)
        journal.settle(KEY)
    async with open_journal(tmp_path) as journal:
        assert await journal.look_up(KEY) == JournalEntry(ENTRY, settled=True)


async def test_journal_entry_can_be_recorded_as_already_settled(tmp_path: Path) -> None:
    """Settled means that the delivery attempt's result has been published."""
    async with open_journal(tmp_path) as journal:
        await journal.record(KEY, ENTRY, settled=True)
        assert await journal.look_up(KEY) == JournalEntry(ENTRY, settled=True)


async def test_rewriting_a_journal_entry_replaces_it_and_clears_settled_flag(tmp_path: Path) -> None:
    """Settled means that the delivery attempt's result has been published."""
    async with open_journal(tmp_path) as journal:
        await journal.record(KEY, ENTRY)
        journal.settle(KEY)
        await journal.record(KEY, {})
        assert await journal.look_up(KEY) == JournalEntry({}, settled=False)


async def test_journal_entries_are_immediately_visible_to_other_readers(tmp_path: Path) -> None:
    async with open_journal(tmp_path) as one, open_journal(tmp_path) as two:
        for number in range(20):
            key = bytes([number]) * 32
            await one.record(key, {"number": number})
            assert await two.look_up(key) == JournalEntry({"number": number}, settled=False)


async def test_concurrently_written_journal_entries_are_all_stored(tmp_path: Path) -> None:
    keys = [bytes([number]) * 32 for number in range(200)]
    async with open_journal(tmp_path) as one, open_journal(tmp_path) as two:
        await asyncio.gather(*((one if key[0] % 2 else two).record(key, {}) for key in keys))
        assert None not in await asyncio.gather(*(one.look_up(key) for key in keys))


async def test_delivery_journal_entry_survives_sigkill(tmp_path: Path) -> None:
    code = f"""
import asyncio, os
from pathlib import Path
from mtaq.storage.journal.file import Journal
async def main():
    journal = Journal(Path({str(tmp_path)!r}))
    await journal.start()
    await journal.record({KEY!r}, {{"done": True}})
    os.kill(os.getpid(), 9)
asyncio.run(main())
"""
    assert (await asyncio.to_thread(subprocess.run, [sys.executable, "-c", code], cwd=PROJECT)).returncode == -9
    async with open_journal(tmp_path) as journal:
        assert await journal.look_up(KEY) == JournalEntry({"done": True}, settled=False)


DAY_S = 86400


@pytest.mark.parametrize(("settled", "days"), [(True, 7), (False, 60)])
async def test_journal_entries_are_pruned_after_7_days_or_60_if_unsettled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settled: bool, days: int
) -> None:
    """Unsettled means that the delivery attempt's result may not have been published."""
    monkeypatch.setattr(journal_module, "_FIRST_PRUNE_DELAY_S", 0.0)
    monkeypatch.setattr(journal_module, "_PRUNE_INTERVAL_S", 0.0)
    async with open_journal(tmp_path, now=1e9) as journal:
        await journal.record(KEY, ENTRY)
        if settled:
            journal.settle(KEY)
    async with open_journal(tmp_path, now=1e9 + days * DAY_S) as journal:
        await journal.record(OTHER, ENTRY)
        assert await journal.look_up(KEY) is not None
    async with open_journal(tmp_path, now=1e9 + days * DAY_S + 1) as journal:
        await journal.record(OTHER, ENTRY)
        assert await journal.look_up(KEY) is None
        assert await journal.look_up(OTHER) is not None


async def test_entries_are_not_pruned_right_after_startup(tmp_path: Path) -> None:
    """After long downtime, the broker still redelivers the messages that were in flight."""
    async with open_journal(tmp_path, now=1e9) as journal:
        await journal.record(KEY, ENTRY)
        journal.settle(KEY)
    async with open_journal(tmp_path, now=1e9 + 300 * DAY_S) as journal:
        for number in range(3):
            await journal.record(bytes([number]) * 32, ENTRY)
        assert await journal.look_up(KEY) == JournalEntry(ENTRY, settled=True)


async def test_settling_one_journal_entry_does_not_affect_others(tmp_path: Path) -> None:
    """Settled means that the delivery attempt's result has been published."""
    async with open_journal(tmp_path) as journal:
        await journal.record(KEY, ENTRY)
        await journal.record(OTHER, ENTRY)
        journal.settle(OTHER)
        await journal.record(b"x" * 32, {})
        assert await journal.look_up(KEY) == JournalEntry(ENTRY, settled=False)
        assert await journal.look_up(OTHER) == JournalEntry(ENTRY, settled=True)


async def test_unusable_journal_raises_unavailable_or_config_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(BrokerUnavailable):
        await Journal(tmp_path / "file" / "j").start()
    async with open_journal(tmp_path) as journal:
        assert journal.state is BrokerState.UP
    assert journal.state is BrokerState.DOWN
    with pytest.raises(BrokerUnavailable):
        await journal.record(KEY, ENTRY)
    with sqlite3.connect(tmp_path / "journal.db") as connection:
        connection.execute("PRAGMA user_version = 2")
    with pytest.raises(ConfigError, match="newer"):
        await Journal(tmp_path).start()


#: The schema of the first release.
WITHOUT_ROWID = """
CREATE TABLE entries (key BLOB PRIMARY KEY, data BLOB NOT NULL, settled INTEGER NOT NULL, recorded_at INTEGER NOT NULL)
WITHOUT ROWID;
CREATE INDEX by_age ON entries (recorded_at);
CREATE TABLE probe (content BLOB);
INSERT INTO probe VALUES (zeroblob(65536));
PRAGMA user_version = 1;
"""
MANY_KEYS = [number.to_bytes(32, "big") for number in range(2500)]


@pytest.mark.parametrize("schema", ["", WITHOUT_ROWID], ids=["new", "without rowid"])
async def test_concurrent_journal_writes_are_applied_in_order(tmp_path: Path, schema: str) -> None:
    with closing(sqlite3.connect(tmp_path / "journal.db")) as database:
        database.executescript(schema)
    keys = MANY_KEYS[:333]
    async with open_journal(tmp_path) as journal:
        await asyncio.gather(*(journal.record(key, {key.hex(): turn}) for key in keys for turn in (1, 2)))
        for key in keys[:222]:
            journal.settle(key)
        found = await asyncio.gather(*map(journal.look_up, keys))
    assert found == [JournalEntry({key.hex(): 2}, settled=number < 222) for number, key in enumerate(keys)]


async def test_pruning_backlog_does_not_wait_for_next_interval(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal_module, "_FIRST_PRUNE_DELAY_S", 0.0)
    monkeypatch.setattr("mtaq.storage.sqlite.local_store.PRUNE_BACKLOG_INTERVAL_S", 0.0)
    async with open_journal(tmp_path, now=1e9) as journal:
        await asyncio.gather(*(journal.record(key, ENTRY, settled=True) for key in MANY_KEYS))
    async with open_journal(tmp_path, now=1e9 + 8 * DAY_S) as journal:
        for _ in range(3):
            await journal.record(KEY, ENTRY)
        assert not any(await asyncio.gather(*map(journal.look_up, MANY_KEYS)))
