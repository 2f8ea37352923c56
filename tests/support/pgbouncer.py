"""A private PgBouncer in transaction pooling mode, in front of a test's PostgreSQL server."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote, urlsplit

from tests.support.ports import free_port
from tests.support.processes import running, wait_for_tcp
from tests.support.programs import program_path
from tests.support.waiting import MAX_WAIT_S

# Resetting the session after every transaction makes any reliance on session state fail reliably.
_CONFIGURATION = """\
[databases]
* = host=127.0.0.1 port={server_port}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = scram-sha-256
auth_file = {directory}/users
pool_mode = transaction
default_pool_size = 5
max_client_conn = 200
server_reset_query_always = 1
"""


@contextlib.contextmanager
def running_pgbouncer(database_address: str) -> Iterator[str]:
    """Yield the address of the same database through PgBouncer."""
    database, port = urlsplit(database_address), free_port()
    with tempfile.TemporaryDirectory(prefix="pgbouncer-") as name:
        directory = Path(name)
        directory.chmod(0o755)
        (directory / "users").write_text(f'"{database.username}" "{unquote(database.password or "")}"\n')
        configuration = directory / "pgbouncer.ini"
        configuration.write_text(_CONFIGURATION.format(server_port=database.port, port=port, directory=directory))
        user = ["--user", "nobody"] if os.geteuid() == 0 else []  # it refuses to run as root
        with running([program_path("pgbouncer"), *user, str(configuration)]) as process:
            wait_for_tcp(port, process, seconds=MAX_WAIT_S)
            yield database_address.replace(f":{database.port}/", f":{port}/")
