"""The embedded queue's SQL statements.

A message has two rows: a small mutable one for its state, and a write-once row for its content. All functions run in
the caller's transaction.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterable, Sequence
from dataclasses import replace

import orjson

from mtaq.broker.embedded.operations import BodyPage, MessageUpdate, Publish, QueueRow, ScannedRow
from mtaq.broker.embedded.properties import decode_properties
from mtaq.model.queue_message import MAX_URGENT_STREAK, URGENT_PRIORITY, OldestMessage, QueueDepth, QueueSpec

_LIST_READY = """
    SELECT id, redelivered, priority, size_bytes FROM messages
    WHERE queue = ? AND owner IS NULL AND due_at IS NULL ORDER BY priority DESC, id LIMIT ?"""
_LIST_NOT_URGENT = """
    SELECT id, redelivered, priority, size_bytes FROM messages
    WHERE queue = ? AND owner IS NULL AND due_at IS NULL AND priority < ? ORDER BY priority DESC, id LIMIT ?"""
_COUNT_READY = """
    SELECT count(*) FROM (SELECT 1 FROM messages WHERE queue = ? AND owner IS NULL AND due_at IS NULL LIMIT ?)"""
# IDs are passed as a JSON array, so one statement handles any number of them.
_ASSIGN_OWNER = "UPDATE messages SET owner = ? WHERE id IN (SELECT value FROM json_each(?))"
_DELETE_OWNED_CONTENTS = """
    DELETE FROM contents WHERE id IN (
        SELECT id FROM messages WHERE owner = ? AND id IN (SELECT value FROM json_each(?)))"""
_DELETE_OWNED = "DELETE FROM messages WHERE owner = ? AND id IN (SELECT value FROM json_each(?))"
_REQUEUE = """
    UPDATE messages SET owner = NULL, redelivered = max(redelivered, 1)
    WHERE owner = ? AND id IN (SELECT value FROM json_each(?))"""
_REQUEUE_ALL_EXCEPT = """
    UPDATE messages SET owner = NULL, redelivered = max(redelivered, 1)
    WHERE owner = ? AND id NOT IN (SELECT value FROM json_each(?))"""
_RELEASE_OWNER = "UPDATE messages SET owner = NULL, redelivered = max(redelivered, 1) + 1 WHERE owner = ?"
_LIST_UNACKED = """
    SELECT queued_at, properties FROM messages INDEXED BY owned JOIN contents USING (id)
    WHERE owner IS NOT NULL AND queue = (SELECT id FROM queues WHERE name = ?) ORDER BY id"""
_FIND_FIRST_READY = """
    SELECT queued_at, properties FROM messages JOIN contents USING (id) WHERE id = (
        SELECT min(id) FROM messages INDEXED BY ready
        WHERE queue = (SELECT id FROM queues WHERE name = ?) AND owner IS NULL AND due_at IS NULL)"""
_FIND_NTH_NEWEST = """
    SELECT id FROM messages INDEXED BY ready
    WHERE queue = (SELECT id FROM queues WHERE name = ?) AND owner IS NULL AND due_at IS NULL
    ORDER BY id DESC LIMIT 1 OFFSET ?"""
_DELAYED_AND_READY_CONDITIONS = "owner IS NULL AND due_at IS NOT NULL", "owner IS NULL AND due_at IS NULL"
# Scan in rowid order; using the queue index would sort the whole queue for every page.
_LIST_DELAYED, _LIST_READY_BY_ID = (
    f"""SELECT id, priority, size_bytes, due_at, queued_at FROM messages NOT INDEXED
    WHERE queue = ? AND {condition} AND id > ? ORDER BY id LIMIT ?"""  # noqa: S608 - constants only
    for condition in _DELAYED_AND_READY_CONDITIONS
)
_MOVE_DELAYED, _MOVE_READY = (
    f"UPDATE messages SET queue = ?, due_at = NULL, priority = ?, queued_at = ? WHERE id = ? AND {condition}"  # noqa: S608 - constants only
    for condition in _DELAYED_AND_READY_CONDITIONS
)
_REMOVE_DELAYED, _REMOVE_READY = (
    f"DELETE FROM messages WHERE id IN (SELECT value FROM json_each(?)) AND {condition} RETURNING id"  # noqa: S608 - constants only
    for condition in _DELAYED_AND_READY_CONDITIONS
)
_LIST_DELAYED_IDS, _LIST_READY_IDS = (
    f"SELECT id FROM messages WHERE queue = (SELECT id FROM queues WHERE name = ?) AND {condition} LIMIT ?"  # noqa: S608 - constants only
    for condition in _DELAYED_AND_READY_CONDITIONS
)
_RUNG_COUNT = 23
_RUNG_CASES = " ".join(f"WHEN left_s < {2 ** (rung + 1)} THEN {rung}" for rung in range(_RUNG_COUNT - 1))
_COUNT_DELAYED = f"""
    SELECT CASE {_RUNG_CASES} ELSE {_RUNG_COUNT - 1} END AS rung, count(*)
    FROM (SELECT due_at - ? AS left_s FROM messages WHERE queue = ? AND due_at IS NOT NULL) GROUP BY rung"""  # noqa: S608 - numbers

#: Bodies of this size or more use blob I/O, which avoids two extra copies in memory.
_STREAM_THRESHOLD_BYTES = 1 << 20


def add_missing_columns(connection: sqlite3.Connection) -> None:
    """Upgrade a database of an older release, which can go on using it."""
    if "queued_at" not in (column[1] for column in connection.execute("PRAGMA table_info(messages)").fetchall()):
        connection.execute("ALTER TABLE messages ADD COLUMN queued_at REAL")


def check_writable(connection: sqlite3.Connection) -> None:
    """Write 64 KiB to detect a full disk early."""
    connection.execute("UPDATE probe SET content = randomblob(65536)")


def queue_ids(connection: sqlite3.Connection) -> dict[str, tuple[int, bool]]:
    """Map each queue name to its ID and whether it supports delays."""
    return {
        name: (id_, bool(ladder)) for id_, name, ladder in connection.execute("SELECT id, name, ladder FROM queues")
    }


def declare(connection: sqlite3.Connection, spec: QueueSpec) -> bool:
    """Create a queue or enable delays on an existing one; return whether it was created."""
    cursor = connection.execute("INSERT OR IGNORE INTO queues (name, ladder) VALUES (?, ?)", (spec.name, spec.ladder))
    if spec.ladder:
        connection.execute("UPDATE queues SET ladder = 1 WHERE name = ?", (spec.name,))
    return cursor.rowcount > 0


def insert(connection: sqlite3.Connection, publishes: Sequence[tuple[int, Publish]], now: float) -> None:
    """Insert messages given as ``(queue ID, publish)`` pairs."""
    first_id = connection.execute("SELECT coalesce(max(id), 0) + 1 FROM messages").fetchone()[0]
    connection.executemany(
        "INSERT INTO messages (id, queue, priority, size_bytes, due_at, queued_at) VALUES (?, ?, ?, ?, ?, ?)",
        (
            (id_, queue_id, item.priority, len(item.body), now + item.delay_s if item.delay_s > 0 else None, now)
            for id_, (queue_id, item) in enumerate(publishes, first_id)
        ),
    )
    numbered_publishes = list(enumerate((publish for _, publish in publishes), first_id))
    connection.executemany(
        "INSERT INTO contents VALUES (?, ?, ?)",
        (
            (id_, publish.properties, publish.body)
            for id_, publish in numbered_publishes
            if len(publish.body) < _STREAM_THRESHOLD_BYTES
        ),
    )
    for id_, publish in numbered_publishes:
        if len(publish.body) >= _STREAM_THRESHOLD_BYTES:
            _insert_large(connection, id_, publish)


def _insert_large(connection: sqlite3.Connection, id_: int, publish: Publish) -> None:
    size = len(publish.body)
    connection.execute("INSERT INTO contents VALUES (?, ?, zeroblob(?))", (id_, publish.properties, size))
    with connection.blobopen("contents", "body", id_) as blob, memoryview(publish.body) as body:
        for start in range(0, size, _STREAM_THRESHOLD_BYTES):
            blob.write(body[start : start + _STREAM_THRESHOLD_BYTES])


def count_ready(connection: sqlite3.Connection, queue_id: int, limit: int) -> int:
    """Count the ready messages, up to *limit*."""
    return _fetch_int(connection.execute(_COUNT_READY, (queue_id, limit)))


def fetch(
    connection: sqlite3.Connection, queue_id: int, owner: int, *, limit: int, max_bytes: int, urgent_streak: int = 0
) -> tuple[list[QueueRow], bool]:
    """Assign ready messages to a process, up to a count and a size limit. The first may exceed the size limit.

    Args:
        urgent_streak: Urgent messages fetched since the last normal one, used to prevent starvation.

    Returns:
        The messages, and whether there may be more.
    """
    candidates = connection.execute(_LIST_READY, (queue_id, limit)).fetchall()
    if candidates and candidates[-1][2] >= URGENT_PRIORITY:
        urgent_quota = (urgent_streak + len(candidates)) // (MAX_URGENT_STREAK + 1)
        non_urgent_rows = connection.execute(_LIST_NOT_URGENT, (queue_id, URGENT_PRIORITY, urgent_quota)).fetchall()
        candidates[len(candidates) - len(non_urgent_rows) :] = non_urgent_rows
    rows: list[QueueRow] = []
    size_bytes = 0
    for id_, redelivered, priority, size in candidates:
        size_bytes += size
        if rows and size_bytes > max_bytes:
            break
        rows.append(QueueRow(id_, redelivered, priority, *_read_content(connection, id_, size)))
    connection.execute(_ASSIGN_OWNER, (owner, _to_json_array(row.id for row in rows)))
    return rows, len(rows) == limit or len(rows) < len(candidates)


def _read_content(connection: sqlite3.Connection, id_: int, size_bytes: int) -> tuple[bytes, bytes]:
    if size_bytes < _STREAM_THRESHOLD_BYTES:
        row: tuple[bytes, bytes] = connection.execute(
            "SELECT properties, body FROM contents WHERE id = ?", (id_,)
        ).fetchone()
        return row
    (properties,) = connection.execute("SELECT properties FROM contents WHERE id = ?", (id_,)).fetchone()
    with connection.blobopen("contents", "body", id_, readonly=True) as blob:
        return properties, blob.read()


def list_unconsumed(
    connection: sqlite3.Connection, queue_id: int, now: float, *, delayed: bool, after: int, limit: int, max_bytes: int
) -> list[ScannedRow]:
    """List unconsumed messages in ID order, up to a count limit and an approximate size limit."""
    statement = _LIST_DELAYED if delayed else _LIST_READY_BY_ID
    rows: list[ScannedRow] = []
    for id_, priority, size, due_at, queued_at in connection.execute(statement, (queue_id, after, limit)).fetchall():
        if rows and size > max_bytes:
            break
        max_bytes -= size
        delay_s = 0.0 if due_at is None else max(0.0, due_at - now)
        unix_time = None if queued_at is None else time.time() - (now - queued_at)
        rows.append(ScannedRow(id_, priority, delay_s, unix_time, *_read_content(connection, id_, size)))
    return rows


def find_nth_newest(connection: sqlite3.Connection, name: str, position: int) -> int:
    """Return the ID of the ready message at *position*, counting from 1 at the newest, or 0 if there is none."""
    row = connection.execute(_FIND_NTH_NEWEST, (name, position - 1)).fetchone()
    return 0 if row is None else int(row[0])


def read_bodies(connection: sqlite3.Connection, *, after: int, limit: int, max_bytes: int) -> BodyPage:
    """Return the next message bodies in ID order, up to *limit* messages and roughly *max_bytes* in total."""
    rows = connection.execute("SELECT id, size_bytes FROM messages WHERE id > ? ORDER BY id LIMIT ?", (after, limit))
    bodies = []
    for id_, size in rows.fetchall():
        bodies.append(_read_content(connection, id_, size)[1])
        max_bytes -= size
        if max_bytes <= 0 or len(bodies) == limit:
            return BodyPage(bodies, id_)
    return BodyPage(bodies, None)


def move(
    connection: sqlite3.Connection, changes: Iterable[MessageUpdate], destination_id: int, now: float, *, delayed: bool
) -> int:
    """Move messages that are still unconsumed to another queue and make them ready; return the number moved."""
    moved_count = 0
    for change in changes:
        if not connection.execute(
            _MOVE_DELAYED if delayed else _MOVE_READY, (destination_id, change.priority, now, change.id)
        ).rowcount:
            continue
        moved_count += 1
        connection.execute("UPDATE contents SET properties = ? WHERE id = ?", (change.properties, change.id))
        if change.body is not None:
            connection.execute("UPDATE contents SET body = ? WHERE id = ?", (change.body, change.id))
            connection.execute("UPDATE messages SET size_bytes = ? WHERE id = ?", (len(change.body), change.id))
    return moved_count


def remove(connection: sqlite3.Connection, ids: Iterable[int], *, delayed: bool) -> int:
    """Delete messages that are still waiting; return the number deleted."""
    removed_rows = connection.execute(_REMOVE_DELAYED if delayed else _REMOVE_READY, (_to_json_array(ids),)).fetchall()
    connection.executemany("DELETE FROM contents WHERE id = ?", removed_rows)
    return len(removed_rows)


def purge(connection: sqlite3.Connection, name: str, limit: int) -> int:
    """Delete up to *limit* of a queue's ready messages, or else of its delayed ones; return the number deleted."""
    for statement, delayed in ((_LIST_READY_IDS, False), (_LIST_DELAYED_IDS, True)):
        if ids := [id_ for (id_,) in connection.execute(statement, (name, limit))]:
            return remove(connection, ids, delayed=delayed)
    return 0


def depth(connection: sqlite3.Connection, name: str, now: float) -> QueueDepth | None:
    """Return a queue's depth, or ``None`` if it does not exist."""
    row = connection.execute("SELECT id FROM queues WHERE name = ?", (name,)).fetchone()
    if row is None:
        return None
    ready_count = _fetch_int(
        connection.execute("SELECT count(*) FROM messages WHERE queue = ? AND owner IS NULL AND due_at IS NULL", row)
    )
    consumer_count = count_consumers(connection, name)
    return QueueDepth(ready_count, consumer_count, dict(connection.execute(_COUNT_DELAYED, (now, *row)).fetchall()))


def inspect(connection: sqlite3.Connection, name: str, now: float) -> QueueDepth | None:
    """Return a queue's depth with its unacknowledged messages and its oldest message."""
    if (counts := depth(connection, name, now)) is None:
        return None
    unacked_rows = connection.execute(_LIST_UNACKED, (name,)).fetchall()
    rows = unacked_rows + connection.execute(_FIND_FIRST_READY, (name,)).fetchall()
    oldest = None
    if rows and all(queued_at is not None for queued_at, _ in rows):
        queued_at, properties = min(rows, key=lambda row: row[0])
        oldest = OldestMessage(decode_properties(properties).correlation_id, time.time() - (now - queued_at))
    ids = frozenset(decode_properties(properties).correlation_id for _, properties in unacked_rows)
    return replace(counts, unacked=len(unacked_rows), unacked_ids=ids, oldest=oldest)


def delete_owned(connection: sqlite3.Connection, ids: Iterable[int], owner: int) -> None:
    """Delete the given messages if *owner* holds them."""
    ids_json = _to_json_array(ids)
    connection.execute(_DELETE_OWNED_CONTENTS, (owner, ids_json))
    connection.execute(_DELETE_OWNED, (owner, ids_json))


def requeue(connection: sqlite3.Connection, ids: Iterable[int], owner: int) -> None:
    """Requeue the given messages if *owner* holds them."""
    connection.execute(_REQUEUE, (owner, _to_json_array(ids)))


def requeue_all_except(connection: sqlite3.Connection, excluded_ids: Iterable[int], owner: int) -> None:
    """Requeue all of *owner*'s messages except *excluded_ids*."""
    connection.execute(_REQUEUE_ALL_EXCEPT, (owner, _to_json_array(excluded_ids)))


def release_due(connection: sqlite3.Connection, now: float) -> None:
    """Mark the delayed messages that are due as ready."""
    connection.execute("UPDATE messages SET due_at = NULL WHERE due_at <= ?", (now,))


def next_due_at(connection: sqlite3.Connection) -> float | None:
    """Return when the next delayed message is due, if any."""
    due_at: float | None = connection.execute("SELECT min(due_at) FROM messages WHERE due_at IS NOT NULL").fetchone()[0]
    return due_at


def register_consumer(connection: sqlite3.Connection, owner: int, queues: Iterable[str]) -> None:
    """Record which queues a process is consuming from."""
    connection.execute("DELETE FROM consumers WHERE owner = ?", (owner,))
    rows = [(owner, None), *((owner, queue) for queue in queues)]  # the NULL row outlives the subscriptions
    connection.executemany("INSERT INTO consumers VALUES (?, ?)", rows)


def count_consumers(connection: sqlite3.Connection, queue: str) -> int:
    """Return how many processes consume *queue*."""
    return _fetch_int(connection.execute("SELECT count(*) FROM consumers WHERE queue = ?", (queue,)))


def list_owners(connection: sqlite3.Connection) -> list[int]:
    """Return every process that may hold messages."""
    return [owner for (owner,) in connection.execute("SELECT DISTINCT owner FROM consumers")]


def release_owner(connection: sqlite3.Connection, owner: int) -> None:
    """Requeue all messages held by a process, and unregister it as a consumer."""
    connection.execute(_RELEASE_OWNER, (owner,))
    connection.execute("DELETE FROM consumers WHERE owner = ?", (owner,))


def is_mostly_empty(connection: sqlite3.Connection) -> bool:
    """Return whether free pages exceed both 8 MB and a quarter of the file."""
    free_pages = _fetch_int(connection.execute("PRAGMA freelist_count"))
    return free_pages > 2048 and free_pages * 4 > _fetch_int(connection.execute("PRAGMA page_count"))


def used_bytes(connection: sqlite3.Connection) -> int:
    """Return how large the file would be without its unused pages."""
    pages, free_pages, page_bytes = (
        _fetch_int(connection.execute(f"PRAGMA {name}")) for name in ("page_count", "freelist_count", "page_size")
    )
    return (pages - free_pages) * page_bytes


def vacuum(connection: sqlite3.Connection, *, max_bytes: int = 8 << 20) -> None:
    """Release at most *max_bytes* of unused pages. The file shrinks at the next checkpoint."""
    connection.execute(f"PRAGMA incremental_vacuum({max(1, max_bytes // 4096)})").fetchall()


def _to_json_array(ids: Iterable[int]) -> str:
    return orjson.dumps(list(ids)).decode()


def _fetch_int(cursor: sqlite3.Cursor) -> int:
    value: int = cursor.fetchone()[0]
    return value
