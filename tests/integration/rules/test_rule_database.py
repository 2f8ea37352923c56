"""The rule database on SQLite and PostgreSQL: storage, propagation between processes, migrations and outages."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import sqlite3
import stat
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import psycopg
import pytest
from sqlalchemy import text

from mtaq.broker import BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.model.address import Address
from mtaq.model.errors import BrokerUnavailable, ConfigError
from mtaq.rules.database import Database, StateUnavailable
from mtaq.rules.state import State
from mtaq.rules.store import MAX_AUTOMATIC_RULES
from mtaq.rules.tables import MIGRATIONS
from mtaq.rules.types.block import Block
from mtaq.rules.types.local import LocalAddress
from mtaq.rules.types.source import Source
from mtaq.rules.values import parse_pattern
from mtaq.telemetry.events import EventLog, Record
from tests.support.postgresql import PACKAGE, PASSWORD, PostgresServer, is_installed, running_server
from tests.support.queues import unique_name
from tests.support.waiting import MAX_WAIT_S

START = datetime(2026, 3, 1, 12, tzinfo=UTC)
ANN = Address("ann", "example.com")


class Clock:
    """A manually advanced wall clock."""

    def __init__(self) -> None:
        self.now = START

    def __call__(self) -> datetime:
        return self.now


class Lines:
    """An in-memory event log."""

    def __init__(self) -> None:
        self.records: list[Record] = []

    def write(self, level: int, record: Record) -> None:
        self.records.append(record)

    def named(self, event: str) -> list[Record]:
        return [record for record in self.records if record["event"] == event]


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.peers)])
def address(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "postgresql":
        return request.getfixturevalue("postgresql").create_database()
    return f"sqlite://{tmp_path}/state.db"


on_sqlite = pytest.mark.parametrize("address", ["sqlite"], indirect=True)


@pytest.fixture
def database(address: str) -> Iterator[Database]:
    """A direct connection to the database, as the CLI would use."""
    opened = Database(address)
    opened.open()
    yield opened
    opened.close()


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def lines() -> Lines:
    return Lines()


Open = Callable[..., State]


@pytest.fixture
async def build(address: str, clock: Clock, lines: Lines) -> AsyncIterator[Open]:
    """Builds ``State`` objects that share one database, as several processes would."""
    async with contextlib.AsyncExitStack() as stack:

        def build(address: str = address, **options: object) -> State:
            events = EventLog(lines, node="test", clock=clock)
            settings: dict[str, object] = {"ttl_s": 600, "poll_s": 0.25} | options
            state = State(Database(address), events=events, clock=clock, **settings)
            stack.push_async_callback(state.stop)
            return state

        yield build


@pytest.fixture
async def state(build: Open) -> State:
    state = build()
    await state.start()
    return state


async def wait_until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(MAX_WAIT_S):
        while not condition():
            await asyncio.sleep(0.01)


def local(pattern: str, comment: str = "") -> LocalAddress:
    canonical, kind = parse_pattern(pattern)
    return LocalAddress(pattern=canonical, kind=kind, comment=comment, created_at=START)


def block(network: str, *, duration_s: float | None = None, automatic: bool = False, reason: str = "") -> Block:
    return Block(
        network=network,
        reason=reason,
        expires_at=None if duration_s is None else START + timedelta(seconds=duration_s),
        automatic=automatic,
        created_at=START,
    )


def source(ip: str, name: str) -> Source:
    return Source(ip=ip, ehlo_name=name, created_at=START)


def test_stored_rules_are_read_back_unchanged(database):
    addresses = [local("ann@example.com", "the first"), local("*@bücher.example")]
    blocks = [block("192.0.2.0/24", reason="größer"), block("2001:db8::/64", duration_s=60, automatic=True)]
    database.put([*addresses, *blocks, source("192.0.2.1", "mail.example.com")], now=START)
    assert sorted(database.list_rules("local_addresses"), key=lambda rule: rule.kind) == addresses
    assert sorted(database.list_rules("blocks"), key=lambda rule: rule.network) == blocks
    assert database.list_rules("sources") == [source("192.0.2.1", "mail.example.com")]


def test_rule_database_read_returns_only_tables_whose_version_changed(database):
    before, _ = database.read()
    database.put([source("192.0.2.1", "mail.example.com")], now=START)
    versions, contents = database.read(known_versions=before)
    assert contents == {"sources": [source("192.0.2.1", "mail.example.com")]}
    assert database.read(known_versions=versions) == (versions, {})


def test_adding_existing_local_address_updates_comment_and_remove_returns_deleted_ids(database):
    assert database.put([local("ann@example.com")], now=START) == [local("ann@example.com")]
    changed = [local("ann@example.com", "new"), local("b@example.com")]
    assert database.put(changed, now=START) == [local("b@example.com")]
    ids = ["exact b@example.com", "wildcard ann@example.com"]
    assert database.remove("local_addresses", ids, now=START) == ids[:1]
    assert database.list_rules("local_addresses") == [local("ann@example.com", "new")]


def test_setting_source_ip_again_replaces_its_ehlo_name(database):
    for name in ("a.example", "b.example"):
        database.put([source("192.0.2.1", name)], now=START)
    assert database.list_rules("sources") == [source("192.0.2.1", "b.example")]
    assert database.remove("sources", ["192.0.2.1", "192.0.2.2"], now=START) == ["192.0.2.1"]
    assert database.list_rules("sources") == []


def test_source_ip_proxy_settings_are_stored_replaced_and_removed(database):
    plain = source("192.0.2.1", "a.example")
    proxied = replace(plain, proxy="proxy.example:1080", username="mtaq", password="secret")
    for rule in (proxied, replace(proxied, password="changed"), plain, proxied):
        database.put([rule], now=START)
        assert database.list_rules("sources") == [rule]
    database.remove("sources", [plain.id], now=START)
    with database.transaction() as connection:
        assert connection.execute(text("SELECT count(*) FROM mtaq_control")).scalar_one() == 0


@pytest.mark.parametrize(
    ("there", "new", "kept"),
    [
        (block("192.0.2.1/32"), block("192.0.2.1/32", duration_s=60), "new"),
        (block("192.0.2.1/32"), block("192.0.2.1/32", duration_s=60, automatic=True), "there"),
        (
            block("192.0.2.1/32", duration_s=30, automatic=True),
            block("192.0.2.1/32", duration_s=60, automatic=True),
            "new",
        ),
        (block("192.0.2.1/32", duration_s=90), block("192.0.2.1/32", duration_s=60, automatic=True), "there"),
    ],
)
def test_automatic_ip_block_only_extends_existing_block_while_manual_block_replaces_it(database, there, new, kept):
    database.put([there], now=START)
    database.put([new], now=START)
    assert database.list_rules("blocks") == [new if kept == "new" else there]


def test_expired_ip_blocks_are_purged_on_next_write(database):
    database.put([block("192.0.2.1/32", duration_s=60), block("192.0.2.2/32")], now=START)
    later = START + timedelta(seconds=60)
    assert database.remove("blocks", ["192.0.2.1/32"], now=later) == []
    assert database.remove("blocks", ["192.0.2.2/32"], now=later) == ["192.0.2.2/32"]
    assert database.list_rules("blocks") == []


def test_automatic_ip_blocks_are_capped_without_evicting_manual_ones(database):
    manual = [block(f"192.0.2.{number}/32", duration_s=1) for number in range(3)]
    automatic = [
        block(f"10.{number // 65536}.{number // 256 % 256}.{number % 256}/32", duration_s=600 + number, automatic=True)
        for number in range(MAX_AUTOMATIC_RULES + 5)
    ]
    database.put([*manual, *automatic], now=START)
    blocks = database.list_rules("blocks")
    assert len(blocks) == MAX_AUTOMATIC_RULES + 3
    assert {rule.network for rule in (*manual, *automatic[5:])} == {rule.network for rule in blocks}


async def test_running_process_picks_up_rule_changes_by_polling(state, database):
    database.put([local("ann@example.com")], now=START)
    database.put([block("192.0.2.0/24", reason="spam")], now=START)
    database.put([source("2001:db8::1", "mail.example.com")], now=START)
    await wait_until(lambda: state.ehlo_name("2001:db8::1") == "mail.example.com")
    assert state.is_local(ANN)
    assert state.find_block("192.0.2.7").reason == "spam"
    assert state.ehlo_name("2001:DB8:0::1") == "mail.example.com"
    assert state.ehlo_name("192.0.2.1") is None
    database.remove("local_addresses", ["exact ann@example.com"], now=START)
    await wait_until(lambda: not state.is_local(ANN))


async def test_change_notification_reloads_rules_without_waiting_for_poll(build, database):
    state = build(poll_s=1000)
    await state.start()
    database.put([local("ann@example.com")], now=START)
    state.on_change_notification(b"")
    await wait_until(lambda: state.is_local(ANN))


async def test_automatic_ip_block_applies_locally_reaches_other_processes_and_expires(state, build, clock, lines):
    other = build()
    await other.start()
    await state.add_block("192.0.2.1", reason="5 failed logins", duration_s=600)
    assert state.find_block("192.0.2.1").reason == "5 failed logins"
    await wait_until(lambda: other.find_block("192.0.2.1") is not None)
    (line,) = lines.named("block.added")
    assert (line["network"], line["reason"]) == ("192.0.2.1/32", "5 failed logins")
    clock.now += timedelta(seconds=600)
    assert state.find_block("192.0.2.1") is None
    assert other.find_block("192.0.2.1") is None


async def test_automatic_ip_block_is_broadcast_after_saving_and_survives_broker_error(build, database):
    announced: list[list[Block]] = []

    async def announce(body: bytes) -> None:
        announced.append(list(await asyncio.to_thread(lambda: database.list_rules("blocks"))))
        raise BrokerUnavailable("away")

    state = build(announce=announce)
    await state.start()
    await state.add_block("192.0.2.1", reason="", duration_s=600)
    await wait_until(lambda: bool(announced))
    assert [rule.network for rule in announced[0]] == ["192.0.2.1/32"]
    await state.add_block("192.0.2.2", reason="", duration_s=600)
    await wait_until(lambda: len(announced) == 2)


async def test_direct_sql_change_is_picked_up_after_cache_ttl(build, database):
    state = build(ttl_s=0.5)
    await state.start()
    with database.transaction(writes=True) as raw_connection:
        raw_connection.execute(
            text("INSERT INTO mtaq_sources VALUES ('192.0.2.1', 'a.example', '2026-03-01 12:00:00')")
        )
    await wait_until(lambda: state.ehlo_name("192.0.2.1") == "a.example")


@on_sqlite
async def test_cached_rules_stay_in_effect_while_sqlite_file_is_missing(state, database, lines, tmp_path, clock):
    """The outage is logged once, and blocks added meanwhile are saved afterwards."""
    database.put([local("ann@example.com")], now=START)
    await wait_until(lambda: state.is_local(ANN))
    path = tmp_path / "state.db"
    path.rename(tmp_path / "away.db")
    await wait_until(lambda: bool(lines.named("state.lost")))
    await state.add_block("192.0.2.1", reason="x", duration_s=600)
    await asyncio.sleep(1)
    assert state.is_local(ANN)
    assert state.find_block("192.0.2.1") is not None
    assert not path.exists()
    (tmp_path / "away.db").rename(path)
    await wait_until(lambda: bool(lines.named("state.restored")))
    assert len(lines.named("state.lost")) == 1
    assert [rule.network for rule in database.list_rules("blocks")] == ["192.0.2.1/32"]
    assert lines.named("bug") == []


@on_sqlite
async def test_rules_are_reloaded_when_sqlite_file_is_replaced(state, address, tmp_path):
    other = Database(f"sqlite://{tmp_path}/backup.db")
    other.open()
    other.put([local("ann@example.com")], now=START)
    other.close()
    (tmp_path / "backup.db").rename(tmp_path / "state.db")
    await wait_until(lambda: state.is_local(ANN))


async def test_unsaved_ip_block_is_written_to_database_on_shutdown(state, database):
    await state.add_block("192.0.2.1", reason="x", duration_s=600)
    await state.stop()
    assert [rule.network for rule in database.list_rules("blocks")] == ["192.0.2.1/32"]


def test_older_database_is_migrated_with_its_data_and_newer_one_is_rejected(address):
    old = Database(address)
    old.open()
    old.put([source("192.0.2.1", "a.example")], now=START)
    old.close()
    newer = [*MIGRATIONS, ("ALTER TABLE mtaq_sources ADD COLUMN pool TEXT",)]
    for _ in range(2):
        new = Database(address, migrations=newer)
        new.open()
        assert new.list_rules("sources") == [source("192.0.2.1", "a.example")]
        new.close()
    with pytest.raises(ConfigError, match="newer mtaq"):
        Database(address).open()


def test_failed_migration_is_rolled_back(address):
    Database(address).open()
    broken = Database(address, migrations=[*MIGRATIONS, ("CREATE TABLE mtaq_half (a TEXT)", "no SQL at all")])
    with pytest.raises(ConfigError, match="cannot be used"):
        broken.open()
    reopened = Database(address)
    reopened.open()
    reopened.close()


async def test_concurrent_first_opens_of_new_database_all_succeed(address):
    databases = [Database(address) for _ in range(8)]
    await asyncio.gather(*(asyncio.to_thread(each.open) for each in databases))
    for each in databases:
        assert each.list_rules("sources") == []
        each.close()


async def test_concurrent_writers_lose_no_changes(address):
    databases = [Database(address) for _ in range(4)]
    for each in databases:
        each.open()

    def write(number: int) -> None:
        for count in range(5):
            databases[number].put([source(f"10.0.{number}.{count}", "a.example")], now=START)

    await asyncio.gather(*(asyncio.to_thread(write, number) for number in range(4)))
    versions, contents = databases[0].read()
    assert (versions["sources"], len(contents["sources"])) == (20, 20)
    for each in databases:
        each.close()


def test_non_database_file_is_config_error_and_left_untouched(tmp_path):
    (tmp_path / "state.db").write_text("My diary. " * 500)
    with pytest.raises(ConfigError, match="database-address"):
        Database(f"sqlite://{tmp_path}/state.db").open()
    assert (tmp_path / "state.db").read_text().startswith("My diary.")


def test_missing_database_directory_is_config_error(tmp_path):
    with pytest.raises(ConfigError, match="No such file"):
        Database(f"sqlite://{tmp_path}/missing/state.db").open()


@on_sqlite
def test_locked_sqlite_database_is_transient_error(database, address, tmp_path, monkeypatch):
    monkeypatch.setattr("mtaq.rules.engine.CONNECT_TIMEOUT_S", 0.1)
    with contextlib.closing(sqlite3.connect(tmp_path / "state.db", isolation_level=None)) as raw_connection:
        raw_connection.execute("BEGIN EXCLUSIVE")
        with pytest.raises(StateUnavailable, match="locked"):
            Database(address).open()


def test_sqlite_file_is_private_and_belongs_to_directory_owner(tmp_path):
    old = os.umask(0)
    try:
        if os.geteuid() == 0:
            os.chown(tmp_path, 12345, 12345)
        database = Database(f"sqlite://{tmp_path}/state.db")
        database.open()
        database.put([source("192.0.2.1", "a.example")], now=START)
        database.close()
    finally:
        os.umask(old)
    found = (tmp_path / "state.db").stat()
    assert stat.S_IMODE(found.st_mode) == 0o600
    assert found.st_uid == tmp_path.stat().st_uid
    assert [path.name for path in tmp_path.iterdir()] == ["state.db"]


@on_sqlite
async def test_running_process_keeps_working_after_newer_release_migrates_database(state, address, database, lines):
    newer = Database(address, migrations=[*MIGRATIONS, ("ALTER TABLE mtaq_sources ADD COLUMN pool TEXT",)])
    newer.open()
    newer.put([source("192.0.2.1", "a.example")], now=START)
    newer.close()
    await wait_until(lambda: state.ehlo_name("192.0.2.1") == "a.example")
    assert lines.named("state.lost") == []


@on_sqlite
async def test_cached_rules_stay_in_effect_when_sqlite_file_is_corrupted(state, database, lines, tmp_path):
    database.put([source("192.0.2.1", "a.example")], now=START)
    await wait_until(lambda: state.ehlo_name("192.0.2.1") == "a.example")
    (tmp_path / "rubbish").write_text("rubbish " * 1000)
    (tmp_path / "rubbish").rename(tmp_path / "state.db")
    await wait_until(lambda: bool(lines.named("state.lost")))
    assert state.ehlo_name("192.0.2.1") == "a.example"
    assert lines.named("bug") == []


@on_sqlite
async def test_hung_database_call_times_out_and_reconnects(state, database, lines, monkeypatch):
    monkeypatch.setattr("mtaq.rules.state.CALL_TIMEOUT_S", 0.2)
    released = threading.Event()
    read = Database.read
    hanging = iter([True])

    def hang(self: Database, *kinds: object, **options: object) -> object:
        if next(hanging, False):
            released.wait(MAX_WAIT_S)
        return read(self, *kinds, **options)

    monkeypatch.setattr(Database, "read", hang)
    database.put([local("ann@example.com")], now=START)
    await wait_until(lambda: bool(lines.named("state.restored")))
    assert "no response" in lines.named("state.lost")[0]["reason"]
    assert state.is_local(ANN)
    released.set()


@pytest.fixture
def own_server() -> Iterator[PostgresServer]:
    if not is_installed():
        pytest.skip(f"install {PACKAGE} (Debian package) to run this")
    with running_server() as server:
        yield server


@pytest.mark.peers
@on_sqlite
async def test_cached_rules_stay_in_effect_during_postgresql_outage(own_server, build, lines):
    """The outage is logged once, and blocks added meanwhile are saved afterwards."""
    address = own_server.create_database()
    operator = Database(address)
    operator.open()
    operator.put([local("ann@example.com")], now=START)
    state = build(address)
    await state.start()
    own_server.stop()
    await wait_until(lambda: bool(lines.named("state.lost")))
    await state.add_block("192.0.2.1", reason="x", duration_s=600)
    assert state.is_local(ANN)
    assert state.find_block("192.0.2.1") is not None
    await asyncio.to_thread(own_server.start)
    await wait_until(lambda: bool(lines.named("state.restored")))
    assert len(lines.named("state.lost")) == 1
    assert [rule.network for rule in operator.list_rules("blocks")] == ["192.0.2.1/32"]
    operator.close()


@pytest.mark.peers
@on_sqlite
async def test_startup_waits_for_postgresql_and_logs_outage_once_without_password(own_server, build, lines):
    address = own_server.create_database()
    own_server.stop()
    state = build(address)
    starting = asyncio.create_task(state.start())
    await wait_until(lambda: bool(lines.named("state.lost")))
    assert PASSWORD not in str(lines.records)
    await asyncio.to_thread(own_server.start)
    async with asyncio.timeout(MAX_WAIT_S):
        await starting
    assert len(lines.named("state.lost")) == len(lines.named("state.restored")) == 1


@pytest.mark.peers
@on_sqlite
async def test_startup_can_be_cancelled_while_waiting_for_postgresql(postgresql, build):
    state = build("postgresql://mtaq:secret@127.0.0.1:1/mtaq")
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.2):
            await state.start()
    await state.stop()


@pytest.mark.peers
@pytest.mark.parametrize("credentials", ["no-such-user:secret", "mtaq:secret"])
def test_rejected_postgresql_login_is_transient_error_without_password(postgresql, credentials):
    address = re.sub("//.*@", f"//{credentials}@", postgresql.create_database())
    with pytest.raises(StateUnavailable, match="authentication failed") as error:
        Database(address).open()
    assert "secret" not in str(error.value)


@pytest.mark.peers
def test_missing_postgresql_create_privilege_is_config_error(postgresql):
    address = postgresql.create_database()
    with psycopg.connect(address, autocommit=True) as operator:
        operator.execute("CREATE ROLE guest LOGIN PASSWORD 'guest' ")
    with pytest.raises(ConfigError, match="permission denied"):
        Database(re.sub("//.*@", "//guest:guest@", address)).open()


def test_invalid_postgresql_url_is_config_error_without_password():
    with pytest.raises(ConfigError, match="database-address") as error:
        Database("postgresql://mtaq:secret@127.0.0.1/x?no_such_option=1").open()
    assert "secret" not in str(error.value)


def test_missing_postgresql_driver_error_says_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "psycopg", None)
    with pytest.raises(ConfigError, match=r"\.\[postgresql\]"):
        Database("postgresql:///mtaq").open()


WATCHER = """
import asyncio, sys
from datetime import UTC, datetime
from mtaq.model.address import Address
from mtaq.rules.database import Database
from mtaq.rules.state import FAST_POLL_S, POLL_S, State
from mtaq.telemetry.events import EventLog

class Nowhere:
    def write(self, level, record): pass

async def main():
    clock = lambda: datetime.now(UTC)
    events, poll_s = EventLog(Nowhere(), node="", clock=clock), FAST_POLL_S if "sqlite:" in sys.argv[1] else POLL_S
    state = State(Database(sys.argv[1]), events=events, clock=clock, ttl_s=600, poll_s=poll_s)
    await state.start()
    print("started", flush=True)
    while not (state.is_local(Address("ann", "example.com")) and state.find_block("198.51.100.1")):
        await asyncio.sleep(0.01)
    await state.add_block("203.0.113.9", reason="seen", duration_s=600)
    await state.stop()

asyncio.run(main())
"""


async def test_rule_changes_propagate_between_processes_in_both_directions(address, database):
    watcher = await asyncio.create_subprocess_exec(
        sys.executable, "-c", WATCHER, address, stdout=asyncio.subprocess.PIPE, cwd=Path(__file__).parents[3]
    )
    try:
        assert watcher.stdout is not None
        async with asyncio.timeout(MAX_WAIT_S):
            assert await watcher.stdout.readline() == b"started\n"
            database.put([local("*@example.com")], now=START)
            database.put([block("198.51.100.0/24")], now=START)
            assert await watcher.wait() == 0
    finally:
        if watcher.returncode is None:
            watcher.kill()
            await watcher.wait()
    assert [rule.reason for rule in database.list_rules("blocks") if rule.automatic] == ["seen"]


@pytest.mark.rabbitmq
@on_sqlite
async def test_rule_change_propagates_through_rabbitmq_broadcast_without_polling(rabbitmq, build, database):
    exchange = unique_name("cluster")
    brokers = [open_broker(BrokerOptions(addresses=parse_addresses(rabbitmq.address))) for _ in range(2)]
    for broker in brokers:
        await broker.start()
    writer = build(announce=lambda body: brokers[0].broadcast(exchange, body, timeout_s=MAX_WAIT_S))
    reader = build(poll_s=1000)
    listening = asyncio.Event()

    def on_broadcast(body: bytes) -> None:
        listening.set()
        reader.on_change_notification(body)

    brokers[1].subscribe(exchange, on_broadcast)
    await writer.start()
    await reader.start()
    await listening.wait()
    await writer.add_block("192.0.2.1", reason="x", duration_s=600)
    await wait_until(lambda: reader.find_block("192.0.2.1") is not None)
    for broker in brokers:
        await broker.close()
