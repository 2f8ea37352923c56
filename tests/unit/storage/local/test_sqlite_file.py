"""An SQLite file with several writers: durability, fairness and rollback."""

from __future__ import annotations

import sqlite3
import threading
from pathlib import Path

import pytest

from mtaq.storage.sqlite.file import SqliteFile
from mtaq.storage.sqlite.file_locks import RangeLocks
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.compiled

SCHEMA = "CREATE TABLE t (x INTEGER)"


def open_file(directory: Path, wait_s: float = 10.0) -> SqliteFile:
    file = SqliteFile(
        directory / "t.db", RangeLocks(directory / "locks"), schema=SCHEMA, format_version=1, lock_timeout_s=wait_s
    )
    file.open()
    return file


def rows(file: SqliteFile) -> list[int]:
    return [x for (x,) in file.connection.execute("SELECT x FROM t ORDER BY x")]


def test_uses_wal_full_sync_and_incremental_vacuum(tmp_path: Path) -> None:
    connection = open_file(tmp_path).connection
    found = [
        connection.execute(f"PRAGMA {name}").fetchone()[0] for name in ("journal_mode", "synchronous", "auto_vacuum")
    ]
    assert found == ["wal", 2, 2]


def test_exception_rolls_back_transaction(tmp_path: Path) -> None:
    file = open_file(tmp_path)

    def fail_halfway(connection: sqlite3.Connection) -> None:
        connection.execute("INSERT INTO t VALUES (1)")
        raise KeyError

    with pytest.raises(KeyError), file.transaction() as connection:
        fail_halfway(connection)
    with file.transaction() as connection:
        connection.execute("INSERT INTO t VALUES (2)")
    assert rows(file) == [2]


def test_writer_times_out_waiting_for_lock(tmp_path: Path) -> None:
    one, two = open_file(tmp_path), open_file(tmp_path, wait_s=0.01)
    with one.transaction(), pytest.raises(TimeoutError), two.transaction():
        pytest.fail("two writers at once")
    with two.transaction() as connection:
        connection.execute("INSERT INTO t VALUES (1)")
    assert rows(one) == [1]


def test_waiting_sqlite_writer_is_not_overtaken(tmp_path: Path) -> None:
    one = open_file(tmp_path)
    order: list[str] = []
    is_open, begin = threading.Event(), threading.Event()

    def second() -> None:
        two = open_file(tmp_path)
        is_open.set()
        begin.wait(MAX_WAIT_S)
        with two.transaction():
            order.append("two")
        two.close()

    turn = RangeLocks(tmp_path / "locks")
    thread = threading.Thread(target=second)
    thread.start()
    is_open.wait(MAX_WAIT_S)
    with one.transaction():
        begin.set()
        while not turn.is_locked(1):  # the second writer is first in line for the write lock
            pass
        order.append("one")
    with one.transaction():
        order.append("one again")
    thread.join()
    assert order == ["one", "two", "one again"]


def test_close_checkpoints_and_removes_wal(tmp_path: Path) -> None:
    file = open_file(tmp_path)
    with file.transaction() as connection:
        connection.execute("INSERT INTO t VALUES (1)")
    file.close()
    file.close()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["locks", "t.db"]
    with sqlite3.connect(tmp_path / "t.db") as connection:
        assert connection.execute("SELECT count(*) FROM t").fetchone() == (1,)
