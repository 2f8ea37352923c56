"""Check that PostgreSQL allows as many connections as the cluster needs under load."""

from __future__ import annotations

from collections.abc import AsyncIterator

from mtaq.admin.diagnostics.finding import OK, WARNING, Finding
from mtaq.config import Settings
from mtaq.storage import catalogue
from mtaq.storage.postgresql.database import MAX_CONNECTIONS, DatabaseUnavailable
from mtaq.storage.stores import open_stores

#: The pool, the rules, and the feedback records or, in a console, the history.
CONNECTIONS_PER_PROCESS = MAX_CONNECTIONS + 2
CONNECTION_LIMIT_FIX = (
    "Raise max_connections, or the CONNECTION LIMIT of the user or database; lower smtp-threads; or use PgBouncer."
)

# least() ignores NULL, and a connection limit of -1 means none.
_READ_LIMIT = """
SELECT pg_backend_pid(), least(
    current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
        - coalesce(current_setting('reserved_connections', true)::int, 0)
        - (SELECT count(*) FROM pg_stat_activity
           WHERE datid IS NOT NULL AND usesysid IS NOT NULL AND datname <> current_database()),
    (SELECT nullif(rolconnlimit, -1) FROM pg_roles WHERE rolname = session_user),
    (SELECT nullif(datconnlimit, -1) FROM pg_database WHERE datname = current_database())
), to_regclass(%s) IS NOT NULL"""
_COUNT_WORKERS = "SELECT count(*), count(DISTINCT instance) FROM mtaq_processes WHERE expires_at > now()"


def estimate_connections(*, workers: int, supervisors: int, consoles: int) -> int:
    """Return how many connections these processes can hold at once."""
    return CONNECTIONS_PER_PROCESS * (workers + consoles) + supervisors


async def check_connection_limit(settings: Settings) -> AsyncIterator[Finding]:
    """Compare the limit with an estimate. Only delivery workers register, so each stands for an SMTP worker too."""
    delivery_workers, hosts = 0, 0
    try:
        async with open_stores(settings) as stores:
            if (database := stores.open_database()) is None:
                return
            async with database.transaction() as connection:
                cursor = await connection.execute(_READ_LIMIT, [catalogue.CLUSTER_PROCESSES.tables[0].name])
                [(backend_pid, limit, has_table)] = await cursor.fetchall()
                if backend_pid != connection.info.backend_pid:  # a pooler makes up the ID, and has a limit of its own
                    return
                if has_table:
                    [(delivery_workers, hosts)] = await (await connection.execute(_COUNT_WORKERS)).fetchall()
    except DatabaseUnavailable:
        return  # the health assessment reports this
    workers, hosts = 2 * (delivery_workers or settings.process.smtp_threads), max(hosts, 1)
    consoles = hosts if settings.console.www_port else 0
    needed = estimate_connections(workers=workers, supervisors=2 * hosts, consoles=consoles)
    text = f"PostgreSQL has {limit} connections for mtaq, and {workers} workers need up to {needed}"
    yield Finding(OK, text) if needed <= limit else Finding(WARNING, text, CONNECTION_LIMIT_FIX)
