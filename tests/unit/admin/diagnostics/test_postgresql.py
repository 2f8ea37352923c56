"""The diagnosis of too few PostgreSQL connections, against a real server."""

import contextlib
from urllib.parse import urlsplit

import psycopg
import pytest

from mtaq.admin.diagnostics.finding import OK, WARNING
from mtaq.admin.diagnostics.postgresql import CONNECTION_LIMIT_FIX, check_connection_limit
from mtaq.config import load
from mtaq.storage import catalogue
from mtaq.storage.postgresql.database import DatabaseUnavailable, SharedDatabase
from tests.support.pgbouncer import running_pgbouncer
from tests.unit.admin.diagnostics.test_health import Harness


async def check(address):
    settings = load(path=None, environ={}, overrides=[f"--database-address={address}", "--smtp-threads=2"])
    return [finding.severity async for finding in check_connection_limit(settings)]


async def test_doctor_compares_the_limit_with_the_workers_of_all_hosts(postgresql):
    address = postgresql.create_database()
    assert await check(address) == [OK]
    with psycopg.connect(address, autocommit=True) as connection:
        connection.execute(catalogue.CLUSTER_PROCESSES.script.encode())
        connection.execute(
            "INSERT INTO mtaq_processes SELECT n, n / 2, 'deliver', now() + '1 hour' FROM generate_series(1, 12) AS n"
        )
    assert await check(address) == [WARNING]


@pytest.mark.peers("pgbouncer")
async def test_server_limit_does_not_apply_behind_a_pooler(postgresql):
    with running_pgbouncer(postgresql.create_database()) as address:
        assert await check(address) == []


async def test_outage_is_attributed_to_the_connection_limit(postgresql, tmp_path):
    harness, address = Harness(tmp_path), postgresql.create_database()
    name = urlsplit(address).path[1:]
    with psycopg.connect(address, autocommit=True) as connection:
        connection.execute(f"CREATE ROLE {name} LOGIN PASSWORD 'secret' CONNECTION LIMIT 1".encode())
    address = f"postgresql://{name}:secret@127.0.0.1:{postgresql.port}/{name}"
    assert await check(address) == [WARNING]
    async with contextlib.AsyncExitStack() as stack:
        with pytest.raises(DatabaseUnavailable):  # noqa: PT012 - the doctor's own backend may still be exiting
            for _ in range(2):
                database = SharedDatabase(address, harness.log)
                stack.push_async_callback(database.close)
                await database.query("SELECT 1")
        assert [problem.fix for problem in harness.problems()] == [CONNECTION_LIMIT_FIX]
