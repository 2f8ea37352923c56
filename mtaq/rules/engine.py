"""SQLAlchemy engine setup: a single connection, timeouts on every wait, and no passwords in error messages.

SQLite uses the rollback journal rather than WAL. Writes are rare, readers need no extra files, and before SQLite 3.51.3
WAL mode can corrupt a file written by several processes (https://sqlite.org/wal.html#walresetbug).
"""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote, urlsplit

from sqlalchemy import URL, Connection, Engine, ExceptionContext, create_engine, event
from sqlalchemy.exc import DBAPIError, SQLAlchemyError

from mtaq.limits.counters import boot_id
from mtaq.storage.postgresql.database import parse_postgresql_address
from mtaq.storage.sqlite.temp_files import choose_temp_store

#: Timeouts for connecting or acquiring a lock, and for one statement.
CONNECT_TIMEOUT_S = 5
STATEMENT_TIMEOUT_S = 10


def sqlite_path(address: str) -> Path | None:
    """Return the path of a ``sqlite:///`` address, or ``None`` for other schemes."""
    if not address.startswith("sqlite:"):
        return None
    return Path("/" + unquote(urlsplit(address).path).lstrip("/"))


def create_sqlite_file(path: Path) -> None:
    """Create the SQLite file with mode 0600 if it does not exist.

    When run as root, the file is given to the directory's owner so that the daemon can still use it.

    Raises:
        OSError: The file cannot be created.
    """
    try:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except FileExistsError:
        return
    try:
        os.fchmod(fd, 0o600)
        if os.geteuid() == 0:
            directory_stat = path.parent.stat()
            os.fchown(fd, directory_stat.st_uid, directory_stat.st_gid)
    finally:
        os.close(fd)


def open_engine(address: str) -> Engine:
    """Create an engine for *address* without connecting.

    Raises:
        ConfigError: The driver is not installed or the address is invalid.
    """
    path = sqlite_path(address)
    return _create_postgresql_engine(address) if path is None else _create_sqlite_engine(path)


def read_database_id(address: str) -> str:
    """Return an ID that is the same for all processes using this database, whatever path or host name they use.

    It is derived from the database's location, so a copied SQLite file has its own. Empty if it cannot be read.

    Raises:
        ConfigError: As for ``open_engine``.
    """
    path, engine = sqlite_path(address), open_engine(address)
    try:
        if path is not None:
            file_stat = path.stat()
            location = repr((boot_id(), file_stat.st_dev, file_stat.st_ino))
        else:
            query = "SELECT system_identifier, current_database(), current_schema() FROM pg_control_system()"
            with engine.connect() as connection:
                location = repr(tuple(connection.exec_driver_sql(query).one()))
    except (SQLAlchemyError, OSError):
        return ""
    finally:
        engine.dispose()
    return hashlib.sha256(location.encode()).hexdigest()[:16]


def _create_sqlite_engine(path: Path) -> Engine:
    # With mode=rw, a missing file is an error instead of being created silently.
    url = URL.create("sqlite", database=f"file:{quote(str(path))}", query={"mode": "rw", "uri": "true"})
    engine = create_engine(
        url,
        pool_size=1,
        max_overflow=0,
        # Transactions are started explicitly below; the driver would start them only for some statements.
        connect_args={"timeout": CONNECT_TIMEOUT_S, "isolation_level": None, "check_same_thread": False},
    )

    @event.listens_for(engine, "connect")
    def prepare(connection: Any, _record: object) -> None:
        # A commit takes effect when the journal is deleted; EXTRA syncs that deletion too.
        for pragma in ("journal_mode = DELETE", "synchronous = EXTRA", "trusted_schema = OFF", choose_temp_store()):
            connection.execute(f"PRAGMA {pragma}").fetchall()

    @event.listens_for(engine, "begin")
    def begin(connection: Connection) -> None:
        connection.exec_driver_sql("BEGIN IMMEDIATE" if connection.get_execution_options().get("writes") else "BEGIN")

    return engine


def _create_postgresql_engine(address: str) -> Engine:
    parameters = {"tcp_user_timeout": STATEMENT_TIMEOUT_S * 1000} | parse_postgresql_address(address)
    import psycopg

    engine = create_engine(
        "postgresql+psycopg://",
        # Disable prepared statements: a connection pooler may run each transaction on a different backend.
        creator=lambda: psycopg.connect(**parameters, prepare_threshold=None),
        pool_size=1,
        max_overflow=0,
        pool_timeout=CONNECT_TIMEOUT_S,
        pool_pre_ping=True,
    )

    @event.listens_for(engine, "begin")
    def begin(connection: Connection) -> None:
        timeout_s = connection.get_execution_options().get("timeout_s", STATEMENT_TIMEOUT_S)
        connection.exec_driver_sql(f"SET LOCAL statement_timeout = {int(timeout_s * 1000)}")

    @event.listens_for(engine, "handle_error")
    def leave_read_only_server(context: ExceptionContext) -> None:
        if isinstance(context.original_exception, psycopg.errors.ReadOnlySqlTransaction):
            context.is_disconnect = True

    return engine


def format_database_error(error: SQLAlchemyError | OSError) -> str:
    """Return a one-line description of *error*, without the SQL statement or its parameters."""
    driver_error = error.orig if isinstance(error, DBAPIError) and error.orig is not None else error
    return " ".join(str(driver_error).split()) or type(driver_error).__name__


def is_transient(error: SQLAlchemyError | OSError) -> bool:
    """Return whether a retry may succeed, as after a lock timeout or a connection failure."""
    driver_error = error.orig if isinstance(error, DBAPIError) else None
    sqlite_error_name = getattr(driver_error, "sqlite_errorname", None)
    if sqlite_error_name is not None:
        return str(sqlite_error_name).startswith(("SQLITE_BUSY", "SQLITE_LOCKED"))
    sqlstate = getattr(driver_error, "sqlstate", None)
    if sqlstate is not None:  # connection, resource, lock, shutdown, rollback and read-only errors are transient
        return str(sqlstate).startswith(("08", "53", "55", "57", "40", "25006"))
    return not isinstance(error, OSError)
