"""The SQLite tables of the embedded queue."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from mtaq.broker.embedded import tables
from mtaq.broker.embedded.operations import Publish
from mtaq.model.queue_message import QueueSpec
from mtaq.storage import catalogue
from mtaq.storage.sqlite.file import SqliteFile
from mtaq.storage.sqlite.file_locks import RangeLocks

pytestmark = pytest.mark.compiled


@pytest.mark.slow
def test_vacuum_shrinks_emptied_database(tmp_path: Path) -> None:
    file = SqliteFile(
        tmp_path / "q.db", RangeLocks(tmp_path / "l"), schema=catalogue.QUEUE_DB.schema.script, format_version=1
    )
    file.open()
    body = os.urandom(30_000)
    with file.transaction() as connection:
        tables.declare(connection, QueueSpec(name="q"))
        tables.insert(connection, [(1, Publish("q", 0, 0, b"[]", body))] * 1000, now=0)
        taken, more = tables.fetch(connection, 1, owner=7, limit=1000, max_bytes=1 << 30)
        assert (len(taken), more) == (1000, True)
    assert not tables.is_mostly_empty(file.connection)
    with file.transaction() as connection:
        tables.delete_owned(connection, [row.id for row in taken], owner=7)
    while tables.is_mostly_empty(file.connection):
        with file.transaction() as connection:
            tables.vacuum(connection)
    file.close()
    assert (tmp_path / "q.db").stat().st_size < 9 << 20


def test_only_the_consumer_that_fetched_a_message_can_ack_or_requeue_it(tmp_path: Path) -> None:
    file = SqliteFile(
        tmp_path / "q.db", RangeLocks(tmp_path / "l"), schema=catalogue.QUEUE_DB.schema.script, format_version=1
    )
    file.open()
    with file.transaction() as connection:
        tables.declare(connection, QueueSpec(name="q"))
        tables.insert(connection, [(1, Publish("q", 0, 0, b"[]", b"body"))], now=0)
        ((id_, *_),) = tables.fetch(connection, 1, owner=7, limit=10, max_bytes=100)[0]
        tables.delete_owned(connection, [id_], owner=8)
        tables.requeue(connection, [id_], owner=8)
        assert tables.count_ready(connection, 1, 10) == 0
        tables.requeue(connection, [id_], owner=7)
        ((_, redelivered, *_, body),) = tables.fetch(connection, 1, owner=8, limit=10, max_bytes=100)[0]
        assert (redelivered, body) == (1, b"body")
