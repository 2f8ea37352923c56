"""The embedded queue opens a database without ``queued_at``, and shares it with releases that don't know the column."""

import contextlib
import sqlite3

from mtaq.broker.embedded import EmbeddedBroker
from mtaq.model.queue_message import INBOX_TYPE, QueueMessage
from mtaq.storage import catalogue
from tests.support.queues import Inbox
from tests.support.waiting import MAX_WAIT_S


async def test_embedded_queue_database_without_queued_at_column_opens_with_messages_intact(tmp_path):
    with contextlib.closing(sqlite3.connect(tmp_path / "queue.db")) as database:
        database.executescript(f"""{catalogue.QUEUE_DB.schema.script}
            PRAGMA user_version = 1;
            ALTER TABLE messages DROP COLUMN queued_at;
            INSERT INTO queues VALUES (1, 'inbox', 0);
            INSERT INTO messages VALUES (1, 1, 0, 2, NULL, NULL, 1);
            INSERT INTO contents VALUES (1, CAST('["a", "old.1", "", {{}}]' AS BLOB), CAST('{{}}' AS BLOB));
        """)
    broker = EmbeddedBroker(tmp_path, max_size_bytes=1000)
    await broker.start()
    try:
        await broker.publish(
            "inbox", QueueMessage(body=b"{}", type=INBOX_TYPE, correlation_id="new.1"), timeout_s=MAX_WAIT_S
        )
        broker.consume("inbox", prefetch=1, on_message=(inbox := Inbox()))
        [old] = await inbox.wait(1)
        assert (old.body, old.redelivered, old.interruptions) == (b"{}", True, 0)
        depth = await broker.inspect("inbox")
        assert (depth.ready, depth.unacked_ids, depth.oldest) == (1, {"old.1"}, None)
        old.ack()
        assert (await broker.inspect("inbox")).oldest.id == "new.1"
    finally:
        await broker.close()
    with contextlib.closing(sqlite3.connect(tmp_path / "queue.db")) as database:
        assert database.execute("PRAGMA user_version").fetchone() == (1,)
