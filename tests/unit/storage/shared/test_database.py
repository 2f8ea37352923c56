"""The shared database and process leases, against a real PostgreSQL."""

import asyncio

import psycopg
import pytest

from mtaq.model.times import utc_now
from mtaq.rules.database import Database, StateUnavailable
from mtaq.rules.tables import MIGRATIONS
from mtaq.storage import catalogue
from mtaq.storage.api_requests.table import ApiRequestTable
from mtaq.storage.idempotency.shared import SharedIdempotencyKeys
from mtaq.storage.journal.table import JournalTable
from mtaq.storage.logins.shared import SharedLoginFailures
from mtaq.storage.postgresql import lease as leases
from mtaq.storage.postgresql.database import DatabaseUnavailable, SharedDatabase
from mtaq.storage.postgresql.lease import Lease, read_instance_id
from mtaq.storage.quotas.tables import QuotaTables
from tests.support.waiting import MAX_WAIT_S

TABLE = "CREATE TABLE IF NOT EXISTS mtaq_example (value int PRIMARY KEY)"


@pytest.fixture
async def database(postgresql):
    opened = SharedDatabase(postgresql.create_database())
    opened.add_schema(TABLE)
    yield opened
    await opened.close()


async def until(condition):
    async with asyncio.timeout(MAX_WAIT_S):
        while not await condition():
            await asyncio.sleep(0.02)


async def test_failed_statement_rolls_back_without_marking_database_unavailable(database):
    async def insert_twice():
        async with database.transaction() as connection:
            for _ in range(2):
                await connection.execute("INSERT INTO mtaq_example VALUES (1)")

    with pytest.raises(DatabaseUnavailable, match="duplicate"):
        await insert_twice()
    assert database.is_available
    assert await database.query("SELECT * FROM mtaq_example") == []


async def test_hung_statement_times_out_and_the_pool_recovers(database):
    await database.query("INSERT INTO mtaq_example VALUES (%s)", [1])
    with pytest.raises(DatabaseUnavailable):
        await database.query("SELECT pg_sleep(3600)", timeout_s=0.1)
    assert not database.is_available

    async def recovered():
        return database.is_available

    await until(recovered)
    assert await database.query("SELECT * FROM mtaq_example") == [(1,)]


async def test_connections_of_a_burst_are_closed_except_one(database, monkeypatch):
    monkeypatch.setattr("mtaq.storage.postgresql.database.MAX_IDLE_S", 0.2)
    async with database.transaction() as first, database.transaction() as second, database.transaction() as third:
        connections = first, second, third

    async def has_closed_two():
        return sum(connection.closed for connection in connections) == 2

    await until(has_closed_two)
    assert await database.query("SELECT pg_backend_pid()") == [(first.info.backend_pid,)]


async def test_connection_that_was_closed_while_idle_is_replaced(database, postgresql):
    ((backend,),) = await database.query("SELECT pg_backend_pid()")
    administrator = SharedDatabase(postgresql.address("postgres"))
    await administrator.query("SELECT pg_terminate_backend(%s, 60000)", [backend], timeout_s=MAX_WAIT_S)
    await administrator.close()
    assert await database.query("SELECT 1") == [(1,)]


async def test_query_error_during_cancellation_does_not_swallow_cancellation(database):
    """Otherwise background tasks carry on, and shutdown waits for them for ever."""
    stubborn = """DO $$ BEGIN PERFORM pg_sleep(3600);
        EXCEPTION WHEN query_canceled THEN RAISE EXCEPTION 'another error'; END $$"""
    query = asyncio.create_task(database.query(stubborn, timeout_s=MAX_WAIT_S))
    sleeping = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()"
    await until(lambda: database.query(sleeping))
    query.cancel()
    await asyncio.wait([query])
    assert query.cancelled()


async def test_text_is_decoded_whatever_the_encoding_of_the_database(database, postgresql):
    [(name,)] = await database.query("SELECT current_database() || '_ascii'")
    await database.query(f"CREATE DATABASE {name} ENCODING 'SQL_ASCII' TEMPLATE template0", timeout_s=MAX_WAIT_S)
    unencoded = SharedDatabase(postgresql.address(name))
    rows = await unencoded.query("SELECT %s::text", ["reçu"])
    await unencoded.close()
    assert rows == [("reçu",)]


async def test_dropped_tables_are_created_again(database):
    await database.query("DROP TABLE mtaq_example")
    with pytest.raises(DatabaseUnavailable):
        await database.query("SELECT * FROM mtaq_example")
    assert await database.query("SELECT * FROM mtaq_example") == []


async def test_peer_renews_lease_of_process_that_lost_its_database_connection(database, monkeypatch):
    """A lease is the PostgreSQL row that tells other hosts that a process is alive."""
    monkeypatch.setattr(leases, "RENEW_INTERVAL_S", 0.02)
    lease = Lease(database, instance="a", role="deliver", broker=None, exchange=None)
    await lease.start()
    await database.query("INSERT INTO mtaq_processes VALUES (7, 'b', 'deliver', now()), (8, 'c', 'deliver', now())")
    live_peers = "SELECT id FROM mtaq_processes WHERE expires_at > now() AND instance <> 'a'"
    assert not lease.handle_broadcast(b"something else")
    assert lease.handle_broadcast(b"lease 7")
    await until(lambda: database.query(live_peers))
    assert await database.query(live_peers) == [(7,)]
    await lease.stop()
    assert await database.query("SELECT id FROM mtaq_processes WHERE instance = 'a'") == []


def test_instance_id_is_tied_to_the_run_directory(tmp_path):
    (tmp_path / "other").mkdir()
    assert read_instance_id(tmp_path) == read_instance_id(tmp_path) != read_instance_id(tmp_path / "other")


@pytest.fixture
def address(postgresql):
    return postgresql.create_database()


@pytest.fixture
def admin(address):
    with psycopg.connect(address, autocommit=True) as connection:
        yield connection


async def test_statement_that_times_out_leaves_no_waiting_backend(address, admin):
    database = SharedDatabase(address)
    database.add_schema(TABLE)
    await database.query("SELECT 1")
    waiting = "SELECT FROM pg_locks JOIN pg_database d ON d.oid = database WHERE NOT granted AND datname = %s"

    async def no_backend_waits():
        return not admin.execute(waiting, [admin.info.dbname]).rowcount

    with admin.transaction():
        admin.execute("LOCK TABLE mtaq_example")
        with pytest.raises(DatabaseUnavailable, match="timed out"):
            await database.query("INSERT INTO mtaq_example VALUES (1)", timeout_s=0.2)
        await until(no_backend_waits)
    await database.close()


async def test_read_only_database_is_treated_as_unavailable(database):
    await database.query("SET default_transaction_read_only = on")
    with pytest.raises(DatabaseUnavailable, match="read-only"):
        await database.query("INSERT INTO mtaq_example VALUES (1)")
    assert not database.is_available

    async def recovered():
        return database.is_available

    await until(recovered)
    await database.query("INSERT INTO mtaq_example VALUES (1)")


def test_rule_database_reconnects_after_a_read_only_error(address):
    rules = Database(address)
    with rules.transaction() as connection:
        connection.exec_driver_sql("SET default_transaction_read_only = on")
    with pytest.raises(StateUnavailable, match="read-only"):
        rules.remove("blocks", [], now=utc_now())
    assert rules.remove("blocks", [], now=utc_now()) == []
    rules.close()


async def test_existing_schema_needs_no_ownership_and_no_lock(address, admin, tmp_path):
    async def start(user_address):
        database = SharedDatabase(user_address)
        SharedIdempotencyKeys(tmp_path, database)
        SharedLoginFailures(database, "smtp", window_s=60)
        Lease(database, instance="a", role="deliver", broker=None, exchange=None)
        QuotaTables(database), ApiRequestTable(database), JournalTable(database, 1)
        database.add_schema(*catalogue.CLUSTER_HISTORY.statements)
        try:
            return await database.query("SELECT current_user", timeout_s=MAX_WAIT_S)
        finally:
            await database.close()

    await start(address)
    user = f"rotated_{admin.info.dbname}"
    admin.execute(f"CREATE USER {user} PASSWORD 'new'; GRANT ALL ON ALL TABLES IN SCHEMA public TO {user}")
    with admin.transaction():
        admin.execute("LOCK TABLE mtaq_idempotency_keys, mtaq_quota_usage IN SHARE UPDATE EXCLUSIVE MODE")
        assert await start(f"postgresql://{user}:new@{address.rpartition('@')[2]}") == [(user,)]


@pytest.mark.parametrize("is_upgrade", [False, True])
def test_migrations_work_under_logical_replication(address, admin, is_upgrade):
    if is_upgrade:
        old = Database(address, migrations=MIGRATIONS[:1])
        old.open()
        old.close()
        admin.execute("ALTER TABLE mtaq_format REPLICA IDENTITY DEFAULT")
    admin.execute("CREATE PUBLICATION everything FOR ALL TABLES")
    rules = Database(address)
    rules.open()
    rules.close()
    assert admin.execute("SELECT format FROM mtaq_format").fetchall() == [(len(MIGRATIONS),)]
