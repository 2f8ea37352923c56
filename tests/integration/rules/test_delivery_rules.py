"""Delivery rules in SQLite and PostgreSQL: propagation to workers, size limits and schema migrations."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import text

from mtaq.model.address import Address
from mtaq.rules import store, suppression_store
from mtaq.rules.database import Database
from mtaq.rules.engine import create_sqlite_file, open_engine, sqlite_path
from mtaq.rules.scopes import DeliveryPath, Scope
from mtaq.rules.state import State
from mtaq.rules.store import TooManyRules
from mtaq.rules.suppression_store import SuppressionStore
from mtaq.rules.suppressions import find_suppression
from mtaq.rules.tables import MIGRATIONS
from mtaq.rules.types import RULE_TYPES
from mtaq.rules.types.force_error import ForcedError, find_forced_error
from mtaq.rules.types.pause import Pause, find_pause
from mtaq.rules.types.pool import Pool, PoolMember
from mtaq.rules.types.throttle import Limits, Throttle, compute_limits
from mtaq.rules.types.tls import TlsLevel, tls_level
from mtaq.telemetry.events import EventLog, Record
from tests.support.rules import START, Clock, about, place, suppression
from tests.support.waiting import MAX_WAIT_S

ANN = Address("ann", "example.com")


class MemoryLog:
    def __init__(self) -> None:
        self.records: list[Record] = []

    def write(self, level: int, record: Record) -> None:
        self.records.append(record)


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.peers)])
def address(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "postgresql":
        return request.getfixturevalue("postgresql").create_database()
    return f"sqlite://{tmp_path}/state.db"


@pytest.fixture
def database(address: str) -> Iterator[Database]:
    """The database connection that an operator's command would use."""
    database = Database(address)
    database.open()
    yield database
    database.close()


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def lines() -> MemoryLog:
    return MemoryLog()


@pytest.fixture
async def build(address: str, clock: Clock, lines: MemoryLog) -> AsyncIterator[Callable[..., State]]:
    """Build states on one database, as separate processes would, and stop them afterwards."""
    async with contextlib.AsyncExitStack() as stack:

        def build(**options: object) -> State:
            events = EventLog(lines, node="test", clock=clock)
            settings: dict[str, object] = {"ttl_s": 600, "poll_s": 0.25} | options
            state = State(Database(address), events=events, clock=clock, **settings)
            stack.push_async_callback(state.stop)
            return state

        yield build


@pytest.fixture
async def state(build: Callable[..., State]) -> State:
    state = build()
    await state.start()
    return state


async def wait_until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(MAX_WAIT_S):
        while not condition():
            await asyncio.sleep(0.01)


def is_paused(state: State) -> bool:
    return find_pause(state.rules, place(), tags=(), sender_domain="") is not None


def is_suppressed(state: State, recipient: Address = ANN) -> bool:
    return find_suppression(state.rules, recipient, sender_domain="", tags=()) is not None


def test_rules_can_be_added_replaced_and_removed(database):
    one = Pause(scope=Scope(), **about(reason="one"))
    other = Pause(scope=Scope(domain="example.com"), **about())
    assert database.put([one, other], now=START) == [one, other]
    two = Pause(scope=Scope(), **about(reason="two"))
    assert database.put([two], now=START) == []
    assert sorted(database.list_rules("pauses"), key=lambda entry: entry.reason) == [other, two]
    assert database.remove("pauses", [one.id, "none", one.id], now=START) == [one.id]
    assert database.list_rules("pauses") == [other]


def test_only_changed_rule_types_are_reread_from_database(database):
    before, _ = database.read()
    database.put(
        [Pause(scope=Scope(), **about()), Pool(name="bulk", members=(PoolMember("192.0.2.1"),), **about())], now=START
    )
    assert set(database.read(known_versions=before)[1]) == {"pauses", "pools"}
    assert set(database.read()[1]) == set(RULE_TYPES)


def test_automatic_pause_is_never_shortened_and_coexists_with_manual_pause(database):
    short, longer = (Pause(scope=Scope(), **about(automatic=True, for_s=for_s)) for for_s in (60, 90))
    manual = Pause(scope=Scope(), **about(for_s=10))
    database.put([longer], now=START)
    assert database.put([short, manual], now=START) == [manual]
    assert {entry.expires_at for entry in database.list_rules("pauses")} == {longer.expires_at, manual.expires_at}
    assert database.remove("pauses", [manual.id], now=START + timedelta(seconds=10)) == []
    assert database.list_rules("pauses") == [longer]


def test_rule_limit_rejects_manual_rules_and_evicts_soonest_expiring_automatic_ones(database, monkeypatch):
    monkeypatch.setattr(store, "MAX_RULES", 3)
    monkeypatch.setattr(store, "MAX_AUTOMATIC_RULES", 3)
    manual = [Pause(scope=Scope(domain=f"d{number}.example"), **about()) for number in range(4)]
    database.put(manual[:3], now=START)
    with pytest.raises(TooManyRules, match="3 pauses"):
        database.put(manual[3:], now=START)
    automatic = [
        Pause(scope=Scope(domain=f"d{number}.example"), **about(automatic=True, for_s=60 + number))
        for number in range(5)
    ]
    database.put(automatic, now=START)
    assert {entry.id for entry in database.list_rules("pauses")} == {
        entry.id for entry in (*manual[:3], *automatic[2:])
    }


def test_corrupt_rule_row_is_skipped_and_other_rules_load(database):
    entries = [Pause(scope=Scope(domain=f"d{number}.example"), **about()) for number in range(2)]
    database.put(entries, now=START)
    with database.transaction(writes=True) as connection:
        connection.execute(text("UPDATE mtaq_control SET entry = '{' WHERE id = :id"), {"id": entries[0].id})
    assert database.list_rules("pauses") == [entries[1]]


async def test_rule_changes_reach_running_worker_and_notify_listeners(state, database):
    changes: list[frozenset[str]] = []
    state.rules.on_change(changes.append)
    limits = Limits(messages_per_minute=5)
    database.put([Throttle(scope=Scope(domain="example.com"), limits=limits, **about())], now=START)
    database.put([Pause(scope=Scope(), **about())], now=START)
    database.put([ForcedError(pattern="example.com", code=550, text="no", status="", **about())], now=START)
    SuppressionStore(database).put([suppression("example.com", reason="asked to")], now=START)
    await wait_until(lambda: set().union(*changes) == {"throttles", "pauses", "forced_errors", "suppressions"})
    assert compute_limits(state.rules, place()).messages_per_minute.amount == 5
    assert is_paused(state)
    assert find_forced_error(state.rules, ANN, sender_domain="", tags=()).code == 550
    assert find_suppression(state.rules, ANN, sender_domain="", tags=()).reason == "asked to"
    changes.clear()
    database.remove("pauses", [entry.id for entry in database.list_rules("pauses")], now=START)
    await wait_until(lambda: changes == [frozenset({"pauses"})])
    assert not is_paused(state)


async def test_receive_worker_does_not_load_delivery_rules(build, database):
    database.put([Pause(scope=Scope(), **about())], now=START)
    SuppressionStore(database).put([suppression("example.com")], now=START)
    state = build(for_delivery=False)
    await state.start()
    assert not is_paused(state)
    assert not is_suppressed(state)


async def test_automatic_pause_applies_locally_at_once_and_reaches_other_workers(state, build, database, lines, clock):
    other = build()
    await other.start()
    for _ in range(1000):
        pause = Pause(scope=Scope(site="mx.example.net"), **about(automatic=True, for_s=600, reason="too many"))
        state.rules.add(pause)
    assert is_paused(state)
    await wait_until(lambda: is_paused(other))
    assert [entry.reason for entry in database.list_rules("pauses")] == ["too many"]
    assert [record for record in lines.records if record["event"] == "bug"] == []
    clock.now += timedelta(seconds=600)
    assert not is_paused(other)


async def test_pending_automatic_pause_is_saved_on_shutdown(state, database):
    state.rules.add(Pause(scope=Scope(), **about(automatic=True, for_s=600, reason="x")))
    await state.stop()
    assert [entry.reason for entry in database.list_rules("pauses")] == ["x"]


async def test_suppressions_load_in_pages_then_update_incrementally(build, database, monkeypatch):
    monkeypatch.setattr(suppression_store, "WRITE_BATCH_SIZE", 7)
    monkeypatch.setattr(suppression_store, "PAGE_SIZE", 10)
    entries = [suppression(f"u{number}@example.com", reason="bounced") for number in range(100)]
    assert SuppressionStore(database).put(entries, now=START) == 100
    state = build()
    await state.start()
    assert all(is_suppressed(state, Address(f"u{number}", "example.com")) for number in range(100))
    table = state.rules.tables["suppressions"]
    removed = SuppressionStore(database).remove([entries[5], suppression("x@example.com")], now=START)
    assert removed == [entries[5]]
    SuppressionStore(database).put([suppression("ann@example.com")], now=START)
    await wait_until(lambda: is_suppressed(state))
    assert not is_suppressed(state, Address("u5", "example.com"))
    assert (len(table), state.rules.tables["suppressions"] is table) == (100, True)


async def test_worker_reloads_all_suppressions_if_deletion_records_were_purged(build, database, monkeypatch):
    state = build(poll_s=1000)
    SuppressionStore(database).put([suppression("ann@example.com")], now=START)
    await state.start()
    assert is_suppressed(state)
    SuppressionStore(database).remove([suppression("ann@example.com")], now=START)
    SuppressionStore(database).put([suppression("bob@example.com")], now=START + timedelta(days=2))
    with database.transaction() as connection:
        assert connection.execute(text("SELECT count(*) FROM mtaq_suppressions")).scalar_one() == 1
    state.on_change_notification()
    await wait_until(lambda: is_suppressed(state, Address("bob", "example.com")))
    assert not is_suppressed(state)


async def test_paged_suppression_load_completes_after_deletion_records_were_purged(build, database, monkeypatch):
    monkeypatch.setattr(suppression_store, "WRITE_BATCH_SIZE", 1)
    monkeypatch.setattr(suppression_store, "PAGE_SIZE", 2)
    names = [suppression(f"u{number}@example.com") for number in range(9)]
    SuppressionStore(database).put(names, now=START)
    SuppressionStore(database).remove(names[:4], now=START)
    SuppressionStore(database).put([suppression("ann@example.com")], now=START + timedelta(days=2))
    state = build()
    await state.start()
    assert len(state.rules.tables["suppressions"]) == 6


async def test_suppression_deleted_with_raw_sql_is_dropped_after_cache_ttl(build, database):
    SuppressionStore(database).put([suppression(f"{name}@example.com") for name in ("ann", "bob")], now=START)
    state = build(ttl_s=0.5)
    await state.start()
    with database.transaction(writes=True) as connection:
        connection.execute(text("DELETE FROM mtaq_suppressions WHERE pattern = 'ann@example.com'"))
    await wait_until(lambda: not is_suppressed(state))
    assert is_suppressed(state, Address("bob", "example.com"))


def test_suppression_list_is_sorted_and_omits_expired_and_removed_entries(database, monkeypatch):
    monkeypatch.setattr(suppression_store, "PAGE_SIZE", 3)
    conditions = [{}, {"tag": "spring"}, {"sender_domain": ""}, {"sender_domain": "shop.example", "tag": "spring"}]
    entries = [
        suppression(f"{name}@example.com", **condition, for_s=60)
        for name in ("ann", "bob", "eve")
        for condition in conditions
    ]
    SuppressionStore(database).put([*entries, suppression("old@example.com", for_s=5)], now=START)
    SuppressionStore(database).remove(entries[:2], now=START)
    later = START + timedelta(seconds=5)
    found = list(SuppressionStore(database).all(later))
    assert len(found) == 10
    assert {(entry.pattern, entry.sender_domain, entry.tag) for entry in found} == {
        (entry.pattern, entry.sender_domain, entry.tag) for entry in entries[2:]
    }
    assert [entry.pattern for entry in found] == sorted(entry.pattern for entry in found)
    assert [entry.pattern for entry in SuppressionStore(database).find_matching("ann@example.com", later)] == [
        "ann@example.com"
    ] * 2
    assert SuppressionStore(database).find_matching("old@example.com", later) == []
    assert SuppressionStore(database).count(later) == 10
    assert SuppressionStore(database).put([entries[0]], now=later) == 1
    assert SuppressionStore(database).count(later) == 11


async def test_database_without_tls_level_rules_is_migrated_and_accepts_them(address, build):
    old = Database(address, migrations=MIGRATIONS[:2])
    old.open()
    old.put([Pause(scope=Scope(), **about())], now=START)
    old.close()
    state = build()
    await state.start()
    assert is_paused(state)
    operator = Database(address)
    operator.open()
    entry = TlsLevel(scope=Scope(domain="example.com"), level="required", **about())
    operator.put([entry], now=START)
    await wait_until(lambda: tls_level(state.rules, DeliveryPath("example.com")) == entry)
    operator.remove("tls_levels", [entry.id], now=START)
    await wait_until(lambda: tls_level(state.rules, DeliveryPath("example.com")) is None)
    operator.close()


def test_version_1_database_is_migrated_with_its_rules_intact(address):
    old = Database(address, migrations=MIGRATIONS[:1])
    old.open()
    with old.transaction(writes=True) as connection:
        connection.exec_driver_sql("INSERT INTO mtaq_sources VALUES ('192.0.2.1', 'a.example', '2026-03-01 12:00:00')")
    old.close()
    new = Database(address)
    new.open()
    assert [source.ip for source in new.list_rules("sources")] == ["192.0.2.1"]
    new.put([Pause(scope=Scope(), **about())], now=START)
    SuppressionStore(new).put([suppression("example.com")], now=START)
    assert len(new.list_rules("pauses")) == 1
    assert len(SuppressionStore(new).read(0).added) == 1
    new.close()


FORMAT_3_DUMP = Path(__file__).with_name("state_format_3.sql").read_text("utf-8")


async def test_version_3_database_dump_loads_and_its_rules_round_trip_unchanged(address, build):
    engine = open_engine(address)
    if path := sqlite_path(address):
        create_sqlite_file(path)
    with engine.connect() as connection, connection.begin():
        for statement in FORMAT_3_DUMP.split(";\n")[:-1]:
            connection.exec_driver_sql(statement.replace("%", "%%") if path is None else statement)
    engine.dispose()
    database = Database(address)
    database.open()
    query = "SELECT kind, id, entry, expires_at, automatic FROM mtaq_control ORDER BY kind, id"

    def rows() -> list[Any]:
        with database.transaction() as connection:
            return [(*row[:2], json.loads(row[2]), *row[3:]) for row in connection.exec_driver_sql(query)]

    before = rows()
    _, contents = database.read()
    assert {kind for kind, entries in contents.items() if not entries} == {"tokens", "sender_permissions", "routes"}
    entries = [entry for found in contents.values() for entry in found]
    assert len(entries) == len(before) + 6
    assert database.put(entries, now=START) == []
    assert rows() == before
    state = build()
    await state.start()
    assert state.is_local(ANN)
    assert state.find_block("192.0.2.7").reason == "größer"
    assert state.ehlo_name("192.0.2.1") == "a.example.com"
    assert compute_limits(state.rules, place(source="192.0.2.9")).messages_per_minute.amount == 100
    assert compute_limits(state.rules, place()).messages_per_minute.amount == 0.5
    assert find_suppression(state.rules, ANN, sender_domain="", tags=("spring",)).reason == "asked"
    assert not is_suppressed(state, Address("bob", "example.com"))
    database.close()
