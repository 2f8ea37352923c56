"""The shared database and process leases, against a real PostgreSQL."""

import asyncio

import pytest

from mtaq.cluster import lease as leases
from mtaq.cluster.database import DatabaseUnavailable, SharedDatabase
from mtaq.cluster.lease import Lease, read_instance_id
from tests.support.patience import PATIENCE_S

TABLE = "CREATE TABLE IF NOT EXISTS mtaq_example (value int PRIMARY KEY)"


@pytest.fixture
async def database(postgresql):
    opened = SharedDatabase(postgresql.create_database())
    opened.add_schema(TABLE)
    yield opened
    await opened.close()


async def until(condition):
    async with asyncio.timeout(PATIENCE_S):
        while not await condition():
            await asyncio.sleep(0.02)


async def test_a_failed_statement_rolls_back_and_is_not_an_outage(database):
    async def insert_twice():
        async with database.transaction() as connection:
            for _ in range(2):
                await connection.execute("INSERT INTO mtaq_example VALUES (1)")

    with pytest.raises(DatabaseUnavailable, match="duplicate"):
        await insert_twice()
    assert database.is_available
    assert await database.query("SELECT * FROM mtaq_example") == []


async def test_a_hung_statement_times_out_and_the_pool_recovers(database):
    await database.query("INSERT INTO mtaq_example VALUES (%s)", [1])
    with pytest.raises(DatabaseUnavailable):
        await database.query("SELECT pg_sleep(3600)", timeout_s=0.1)
    assert not database.is_available

    async def recovered():
        return database.is_available

    await until(recovered)
    assert await database.query("SELECT * FROM mtaq_example") == [(1,)]


async def test_a_connection_that_was_closed_while_idle_is_replaced(database, postgresql):
    ((backend,),) = await database.query("SELECT pg_backend_pid()")
    administrator = SharedDatabase(postgresql.address("postgres"))
    await administrator.query("SELECT pg_terminate_backend(%s, 60000)", [backend], timeout_s=PATIENCE_S)
    await administrator.close()
    assert await database.query("SELECT 1") == [(1,)]


async def test_a_query_that_fails_while_it_is_cancelled_stays_cancelled(database):
    """Otherwise background tasks carry on, and shutdown waits for them for ever."""
    stubborn = """DO $$ BEGIN PERFORM pg_sleep(3600);
        EXCEPTION WHEN query_canceled THEN RAISE EXCEPTION 'another error'; END $$"""
    query = asyncio.create_task(database.query(stubborn, timeout_s=PATIENCE_S))
    sleeping = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()"
    await until(lambda: database.query(sleeping))
    query.cancel()
    await asyncio.wait([query])
    assert query.cancelled()


async def test_text_is_decoded_whatever_the_encoding_of_the_database(database, postgresql):
    [(name,)] = await database.query("SELECT current_database() || '_ascii'")
    await database.query(f"CREATE DATABASE {name} ENCODING 'SQL_ASCII' TEMPLATE template0", timeout_s=PATIENCE_S)
    unencoded = SharedDatabase(postgresql.address(name))
    rows = await unencoded.query("SELECT %s::text", ["reçu"])
    await unencoded.close()
    assert rows == [("reçu",)]


async def test_dropped_tables_are_created_again(database):
    await database.query("DROP TABLE mtaq_example")
    with pytest.raises(DatabaseUnavailable):
        await database.query("SELECT * FROM mtaq_example")
    assert await database.query("SELECT * FROM mtaq_example") == []


async def test_a_peer_renews_the_lease_of_a_process_that_is_cut_off(database, monkeypatch):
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


def test_the_instance_id_belongs_to_the_run_directory(tmp_path):
    (tmp_path / "other").mkdir()
    assert read_instance_id(tmp_path) == read_instance_id(tmp_path) != read_instance_id(tmp_path / "other")
