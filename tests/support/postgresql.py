"""A private PostgreSQL server with its own directory, port and password. Other servers on the machine are unaffected.

It runs Debian's binaries directly, not as a service. PostgreSQL refuses to run as root, so root starts it as the
``postgres`` user. A failed start raises ``RuntimeError`` with the tail of the log.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

import psycopg

from tests.support.ports import free_port
from tests.support.waiting import MAX_WAIT_S

#: The Debian package to install if ``is_installed()`` is false.
PACKAGE = "postgresql"

PASSWORD = "p@ss/word"  # needs percent-encoding in an address, as real passwords may


def _find_bin_directory() -> Path | None:
    if on_path := shutil.which("postgres"):
        return Path(on_path).resolve().parent
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"), key=lambda path: int(path.parts[4]))
    return found[-1].parent if found else None


def is_installed() -> bool:
    """Return whether the server binaries and a user to run them exist."""
    return _find_bin_directory() is not None and (os.geteuid() != 0 or _user() is not None)


def _user() -> str | None:
    """Return the user to run the server as, or ``None`` for the current user."""
    if os.geteuid() != 0:
        return None
    with contextlib.suppress(KeyError):
        return pwd.getpwnam("postgres").pw_name
    return None


class PostgresServer:
    """One server in a temporary directory."""

    def __init__(self, *, durable: bool = False, primary: PostgresServer | None = None) -> None:
        """With *durable*, the server syncs its writes and uses the default buffer size, as in production.

        With a *primary*, it is that server's streaming standby.
        """
        self._tuning = [] if durable else ["-c", "fsync=off", "-c", "shared_buffers=16MB"]
        self.directory = Path(tempfile.mkdtemp(prefix="postgresql-"))
        self._user = _user()
        self._server: subprocess.Popen[bytes] | None = None
        self.port = free_port()
        if self._user is not None:
            shutil.chown(self.directory, self._user)
        if primary is None:
            self._initialize()
        else:
            self._copy(primary)

    def address(self, database: str) -> str:
        """Return the ``database-address`` of *database*."""
        return f"postgresql://mtaq:{PASSWORD.replace('@', '%40').replace('/', '%2F')}@127.0.0.1:{self.port}/{database}"

    def create_database(self) -> str:
        """Create a uniquely named database, and return its ``database-address``."""
        name = f"test_{uuid.uuid4().hex[:12]}"
        with psycopg.connect(self.address("postgres"), autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}".encode())
        return self.address(name)

    def start(self, *, timeout_s: float = MAX_WAIT_S) -> None:
        """Start the server and wait until it accepts connections."""
        with (self.directory / "output.log").open("ab") as output:
            self._server = subprocess.Popen(
                [self._program("postgres"), "-D", self.directory / "data", "-p", str(self.port),
                 "-c", "listen_addresses=127.0.0.1", "-c", f"unix_socket_directories={self.directory}",
                 *self._tuning],
                user=self._user, group=self._user, stdin=subprocess.DEVNULL, stdout=output, stderr=output,
                cwd=self.directory, start_new_session=True,
            )  # fmt: skip
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                psycopg.connect(self.address("postgres"), connect_timeout=2).close()
                return
            except psycopg.OperationalError as error:
                if self._server.poll() is not None or time.monotonic() > deadline:
                    log = (self.directory / "output.log").read_text(errors="replace")[-3000:]
                    raise RuntimeError(f"PostgreSQL did not start: {error}\n{log}") from error
                time.sleep(0.05)

    def stop(self) -> None:
        """Do a fast shutdown, which closes all connections. Idempotent."""
        server, self._server = self._server, None
        if server is not None:
            server.send_signal(signal.SIGINT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                server.wait(20)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
            server.wait()

    def crash(self) -> None:
        """Stop the server without a checkpoint, and without waiting for its standby."""
        assert self._server is not None
        self._server.send_signal(signal.SIGQUIT)
        self._server.wait(MAX_WAIT_S)
        self.stop()

    def promote(self) -> None:
        """Make this standby a primary."""
        with psycopg.connect(self.address("postgres"), autocommit=True) as connection:
            connection.execute("SELECT pg_promote()")

    def remove(self) -> None:
        """Stop the server and delete its data."""
        self.stop()
        shutil.rmtree(self.directory, ignore_errors=True)

    def _initialize(self) -> None:
        password_file = self.directory / "password"
        password_file.write_text(PASSWORD)
        if self._user is not None:
            shutil.chown(password_file, self._user)
        subprocess.run(
            [self._program("initdb"), "-D", self.directory / "data", "--username=mtaq", f"--pwfile={password_file}",
             "--auth=scram-sha-256", "--encoding=UTF8", "--locale=C", "--no-sync", "--no-instructions"],
            user=self._user, group=self._user, cwd=self.directory, check=True, capture_output=True,
        )  # fmt: skip

    def _copy(self, primary: PostgresServer) -> None:
        subprocess.run(
            [self._program("pg_basebackup"), "-D", self.directory / "data", "--dbname", primary.address("postgres"),
             "--write-recovery-conf", "--checkpoint=fast", "--no-sync"],
            user=self._user, group=self._user, cwd=self.directory, check=True, capture_output=True,
        )  # fmt: skip

    def _program(self, name: str) -> Path:
        bin_directory = _find_bin_directory()
        assert bin_directory is not None, "not installed"
        return bin_directory / name


@contextlib.contextmanager
def running_server(*, durable: bool = False, primary: PostgresServer | None = None) -> Iterator[PostgresServer]:
    """Yield a started server, and remove it afterwards."""
    server = PostgresServer(durable=durable, primary=primary)
    try:
        server.start()
        yield server
    finally:
        server.remove()
