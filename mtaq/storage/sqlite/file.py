"""A durable SQLite database (WAL, full sync) shared by the processes of one host.

All methods block, so they run in the ``mtaq.storage.sqlite.group_commit`` thread.

Writers serialize on two external locks instead of SQLite's busy handler. This is fair, cuts the retry delay from up to
100 ms to 0.5 ms, and keeps writes from overlapping another process's checkpoint, which could corrupt the file before
SQLite 3.51.3 (https://sqlite.org/wal.html#walresetbug).

After a ``sqlite3.Error`` or ``OSError``, close and reopen the file. A newer format raises ``ConfigError``.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from mtaq.model.errors import ConfigError
from mtaq.storage.sqlite.disk_space import measure_disk_space
from mtaq.storage.sqlite.file_locks import RangeLocks, open_private
from mtaq.storage.sqlite.guard import SqliteGuard
from mtaq.storage.sqlite.temp_files import choose_temp_store

_WRITE_LOCK, _TURNSTILE_LOCK = 0, 1  # lock file offsets; callers may use those from FIRST_FREE_BYTE up
FIRST_FREE_BYTE = 2**32

#: SQLite's own lock timeout, which only matters with an external sqlite3 shell or during recovery.
_BUSY_TIMEOUT_MS = 5000
_PRAGMAS = (
    "auto_vacuum = INCREMENTAL",  # must precede the first table
    "journal_mode = WAL",
    "synchronous = FULL",
    "secure_delete = OFF",  # Debian defaults to ON, which rewrites every freed page
    "cache_size = -16384",
)

#: Files open in this process, and files that its parent had open at the fork.
_OPEN_FILES: Counter[Path] = Counter()
_INHERITED_FILES: set[Path] = set()
#: WAL size limits, further capped to a fraction of the disk reserve.
_MAX_WAL_PAGES, _MAX_WAL_BYTES, _PAGE_BYTES = 4000, 64 << 20, 4096


def _after_fork() -> None:
    _INHERITED_FILES.update(+_OPEN_FILES)  # unary plus drops closed files
    _OPEN_FILES.clear()


os.register_at_fork(after_in_child=_after_fork)


class SqliteFile:
    """One process's connection to a database. Only the thread that opened it may use it."""

    def __init__(
        self, path: Path, locks: RangeLocks, *, schema: str, format_version: int, lock_timeout_s: float = 10.0
    ) -> None:
        self._path = path
        self._locks = locks
        self._schema = schema
        self._format_version = format_version
        self._lock_timeout_s = lock_timeout_s
        self._connection: sqlite3.Connection | None = None
        self._guard: SqliteGuard | None = None

    @property
    def connection(self) -> sqlite3.Connection:
        """The open connection, for reading outside a transaction."""
        assert self._connection is not None, "not open"
        return self._connection

    def open(self) -> None:
        """Open the database, creating it and its schema if needed.

        Raises:
            ConfigError: It has a newer format, or was open in the parent process at the fork.
            sqlite3.Error, OSError: It cannot be opened.
        """
        path = self._path.resolve()
        if path in _INHERITED_FILES:  # SQLite would reuse the parent's lock state and lose messages
            raise ConfigError(
                "this process was forked while its parent had the queue open; connect only after the fork, or use "
                "the 'spawn' start method",
                source=str(self._path),
            )
        with self._write_lock():
            if not self._path.exists():  # closing an existing file would drop this process's SQLite locks
                os.close(open_private(self._path))
            connection = sqlite3.connect(self._path, timeout=_BUSY_TIMEOUT_MS / 1000, isolation_level=None)
            try:
                for pragma in (*_PRAGMAS, choose_temp_store(), *_build_wal_limit_pragmas(self._path.parent)):
                    connection.execute(f"PRAGMA {pragma}").fetchall()
                self._check_format(connection)
                self._guard = SqliteGuard(self._path)
            except BaseException:
                connection.close()
                raise
        self._connection = connection
        _OPEN_FILES[path] += 1

    def _check_format(self, connection: sqlite3.Connection) -> None:
        version = connection.execute("PRAGMA user_version").fetchone()[0]
        if version > self._format_version:
            raise ConfigError(
                f"the file has format version {version}, written by a newer mtaq; this version supports formats up to "
                f"{self._format_version}: upgrade mtaq, or use another directory",
                source=str(self._path),
            )
        if version == 0:
            connection.executescript(f"BEGIN; {self._schema}; PRAGMA user_version = {self._format_version}; COMMIT")

    @contextlib.contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        """Run a write transaction that is synced on exit and rolled back on error.

        If the commit itself fails, its changes may still appear when the file is reopened.
        """
        connection = self.connection
        with self._write_lock():
            connection.execute("BEGIN IMMEDIATE")
            try:
                yield connection
                connection.execute("COMMIT")
            except BaseException:
                with contextlib.suppress(sqlite3.Error):  # it may have rolled back by itself
                    connection.execute("ROLLBACK")
                raise

    def checkpoint(self, mode: str = "PASSIVE") -> None:
        """Checkpoint the WAL, which also truncates vacuumed pages from the database."""
        with self._write_lock():
            self.connection.execute(f"PRAGMA wal_checkpoint({mode})").fetchall()

    @contextlib.contextmanager
    def _write_lock(self) -> Iterator[None]:
        """Hold the write lock.

        The next writer holds a second lock (the turnstile) while it waits, so that other writers cannot overtake it.
        """
        deadline = time.monotonic() + self._lock_timeout_s
        self._acquire(_TURNSTILE_LOCK, deadline)
        try:
            self._acquire(_WRITE_LOCK, deadline)
        finally:
            self._locks.unlock(_TURNSTILE_LOCK)
        try:
            yield
        finally:
            self._locks.unlock(_WRITE_LOCK)

    def _acquire(self, offset: int, deadline: float) -> None:
        while not self._locks.try_lock(offset):
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self._path} has been locked by another process for {self._lock_timeout_s:.0f} s")
            time.sleep(0.0005)

    def close(self) -> None:
        """Close the database if it is open."""
        if self._connection is None:
            return
        connection, self._connection = self._connection, None
        _OPEN_FILES[self._path.resolve()] -= 1
        with contextlib.suppress(TimeoutError), self._write_lock():  # closing the last connection checkpoints
            self._close_connection(connection)
            return
        self._close_connection(connection)

    def _close_connection(self, connection: sqlite3.Connection) -> None:
        guard, self._guard = self._guard, None
        if guard is not None:
            guard.release()
        try:
            connection.close()
        finally:
            if guard is not None:
                guard.close()


def _build_wal_limit_pragmas(directory: Path) -> tuple[str, str]:
    reserve_bytes = measure_disk_space(directory).reserve_bytes
    pages = min(_MAX_WAL_PAGES, max(1, reserve_bytes // 16 // _PAGE_BYTES))
    return f"wal_autocheckpoint = {pages}", f"journal_size_limit = {min(_MAX_WAL_BYTES, reserve_bytes // 4)}"


def make_private_directory(path: Path) -> None:
    """Create *path* with mode 0700, and any missing parents."""
    try:
        path.mkdir(parents=True, mode=0o700)
    except FileExistsError:
        return
    path.chmod(0o700)
    sync_directory(path.parent)


def sync_directory(path: Path) -> None:
    """Make the entries of a directory durable."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
