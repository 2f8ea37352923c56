"""The embedded queue's schema and SQL statements.

A message has two rows: a small mutable one for its state, and a write-once row for its content. All functions run in
the caller's transaction.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Sequence

import orjson

from mtaq.broker.embedded.operations import BodyPage, Change, Publish, QueueRow, WaitingRow
from mtaq.model.parcel import URGENT, URGENT_TURNS, Depth, QueueSpec

FORMAT_VERSION = 1

SCHEMA = """
CREATE TABLE queues (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, ladder INTEGER NOT NULL);
CREATE TABLE messages (
    id INTEGER PRIMARY KEY,
    queue INTEGER NOT NULL,
    priority INTEGER NOT NULL,
    size_bytes INTEGER NOT NULL,
    due_at REAL,                           -- by the queue's clock; NULL if ready
    owner INTEGER,                         -- the consuming process; NULL if unconsumed
    redelivered INTEGER NOT NULL DEFAULT 0 -- 1 once it has been requeued
);
CREATE INDEX ready ON messages (queue, priority DESC, id) WHERE owner IS NULL AND due_at IS NULL;
CREATE INDEX due ON messages (due_at) WHERE due_at IS NOT NULL;
CREATE INDEX owned ON messages (owner) WHERE owner IS NOT NULL;
CREATE TABLE contents (id INTEGER PRIMARY KEY, properties BLOB NOT NULL, body BLOB NOT NULL);
CREATE TABLE consumers (owner INTEGER NOT NULL, queue TEXT, PRIMARY KEY (owner, queue));
CREATE TABLE probe (content BLOB);
INSERT INTO probe VALUES (zeroblob(65536));
CREATE TABLE clock (boot TEXT NOT NULL, wall_minus_uptime REAL NOT NULL);
"""

_LIST_READY = """
    SELECT id, redelivered, priority, size_bytes FROM messages
    WHERE queue = ? AND owner IS NULL AND due_at IS NULL ORDER BY priority DESC, id LIMIT ?"""
_LIST_NOT_URGENT = """
    SELECT id, redelivered, priority, size_bytes FROM messages
    WHERE queue = ? AND owner IS NULL AND due_at IS NULL AND priority < ? ORDER BY priority DESC, id LIMIT ?"""
_COUNT_READY = """
    SELECT count(*) FROM (SELECT 1 FROM messages WHERE queue = ? AND owner IS NULL AND due_at IS NULL LIMIT ?)"""
# IDs are passed as a JSON array, so one statement handles any number of them.
_TAKE = "UPDATE messages SET owner = ? WHERE id IN (SELECT value FROM json_each(?))"
_FORGET_CONTENTS = """
    DELETE FROM contents WHERE id IN (
        SELECT id FROM messages WHERE owner = ? AND id IN (SELECT value FROM json_each(?)))"""
_FORGET = "DELETE FROM messages WHERE owner = ? AND id IN (SELECT value FROM json_each(?))"
_GIVE_BACK = """
    UPDATE messages SET owner = NULL, redelivered = 1
    WHERE owner = ? AND id IN (SELECT value FROM json_each(?))"""
_GIVE_BACK_ALL_BUT = """
    UPDATE messages SET owner = NULL, redelivered = 1
    WHERE owner = ? AND id NOT IN (SELECT value FROM json_each(?))"""
_LYING = "owner IS NULL AND due_at IS NOT NULL", "owner IS NULL AND due_at IS NULL"
# Scan in rowid order; using the queue index would sort the whole queue for every page.
_LIST_LYING, _LIST_READY_BY_ID = (
    f"""SELECT id, priority, size_bytes, due_at FROM messages NOT INDEXED
    WHERE queue = ? AND {which} AND id > ? ORDER BY id LIMIT ?"""  # noqa: S608 - constants only
    for which in _LYING
)
_MOVE_LYING, _MOVE_READY = (
    # Constants only.
    f"UPDATE messages SET queue = ?, due_at = NULL, priority = ? WHERE id = ? AND {which}"  # noqa: S608
    for which in _LYING
)
_REMOVE_LYING, _REMOVE_READY = (
    # Constants only.
    f"DELETE FROM messages WHERE id IN (SELECT value FROM json_each(?)) AND {which} RETURNING id"  # noqa: S608
    for which in _LYING
)
_RUNGS = 23
_RUNG_OF = " ".join(f"WHEN left_s < {2 ** (rung + 1)} THEN {rung}" for rung in range(_RUNGS - 1))
_COUNT_DELAYED = f"""
    SELECT CASE {_RUNG_OF} ELSE {_RUNGS - 1} END AS rung, count(*)
    FROM (SELECT due_at - ? AS left_s FROM messages WHERE queue = ? AND due_at IS NOT NULL) GROUP BY rung"""  # noqa: S608 - numbers

#: Bodies of this size or more use blob I/O, which avoids two extra copies in memory.
_STREAM_BYTES = 1 << 20


def prove_writable(connection: sqlite3.Connection) -> None:
    """Write 64 KiB to detect a full disk early."""
    connection.execute("UPDATE probe SET content = randomblob(65536)")


def queue_ids(connection: sqlite3.Connection) -> dict[str, tuple[int, bool]]:
    """Map each queue name to its ID and whether it supports delays."""
    return {
        name: (id_, bool(ladder)) for id_, name, ladder in connection.execute("SELECT id, name, ladder FROM queues")
    }


def declare(connection: sqlite3.Connection, spec: QueueSpec) -> bool:
    """Create a queue or enable delays on an existing one; return whether it was created."""
    made = connection.execute("INSERT OR IGNORE INTO queues (name, ladder) VALUES (?, ?)", (spec.name, spec.ladder))
    if spec.ladder:
        connection.execute("UPDATE queues SET ladder = 1 WHERE name = ?", (spec.name,))
    return made.rowcount > 0


def insert(connection: sqlite3.Connection, publishes: Sequence[tuple[int, Publish]], now: float) -> None:
    """Insert messages given as ``(queue ID, publish)`` pairs."""
    first = connection.execute("SELECT coalesce(max(id), 0) + 1 FROM messages").fetchone()[0]
    connection.executemany(
        "INSERT INTO messages (id, queue, priority, size_bytes, due_at) VALUES (?, ?, ?, ?, ?)",
        (
            (id_, queue, one.priority, len(one.body), now + one.delay_s if one.delay_s > 0 else None)
            for id_, (queue, one) in enumerate(publishes, first)
        ),
    )
    numbered = list(enumerate((one for _, one in publishes), first))
    connection.executemany(
        "INSERT INTO contents VALUES (?, ?, ?)",
        ((id_, one.properties, one.body) for id_, one in numbered if len(one.body) < _STREAM_BYTES),
    )
    for id_, one in numbered:
        if len(one.body) >= _STREAM_BYTES:
            _insert_large(connection, id_, one)


def _insert_large(connection: sqlite3.Connection, id_: int, publish: Publish) -> None:
    size = len(publish.body)
    connection.execute("INSERT INTO contents VALUES (?, ?, zeroblob(?))", (id_, publish.properties, size))
    with connection.blobopen("contents", "body", id_) as blob, memoryview(publish.body) as body:
        for start in range(0, size, _STREAM_BYTES):
            blob.write(body[start : start + _STREAM_BYTES])


def count_ready(connection: sqlite3.Connection, queue: int, most: int) -> int:
    """Count the ready messages, up to *limit*."""
    return _number(connection.execute(_COUNT_READY, (queue, most)))


def take(
    connection: sqlite3.Connection, queue: int, owner: int, *, most: int, max_bytes: int, passed: int = 0
) -> tuple[list[QueueRow], bool]:
    """Assign up to *limit* messages to *owner*, within *max_bytes* except for the first.

    Args:
        urgent_streak: Urgent messages fetched since the last normal one, used to prevent starvation.

    Returns:
        The messages, and whether there may be more.
    """
    found = connection.execute(_LIST_READY, (queue, most)).fetchall()
    if found and found[-1][2] >= URGENT:
        share = (passed + len(found)) // (URGENT_TURNS + 1)
        others = connection.execute(_LIST_NOT_URGENT, (queue, URGENT, share)).fetchall()
        found[len(found) - len(others) :] = others
    rows: list[QueueRow] = []
    size_bytes = 0
    for id_, redelivered, priority, size in found:
        size_bytes += size
        if rows and size_bytes > max_bytes:
            break
        rows.append(QueueRow(id_, redelivered, priority, *_content(connection, id_, size)))
    connection.execute(_TAKE, (owner, _listed(row.id for row in rows)))
    return rows, len(rows) == most or len(rows) < len(found)


def _content(connection: sqlite3.Connection, id_: int, size_bytes: int) -> tuple[bytes, bytes]:
    if size_bytes < _STREAM_BYTES:
        row: tuple[bytes, bytes] = connection.execute(
            "SELECT properties, body FROM contents WHERE id = ?", (id_,)
        ).fetchone()
        return row
    (properties,) = connection.execute("SELECT properties FROM contents WHERE id = ?", (id_,)).fetchone()
    with connection.blobopen("contents", "body", id_, readonly=True) as blob:
        return properties, blob.read()


def waiting(
    connection: sqlite3.Connection, queue: int, now: float, *, delayed: bool, after: int, most: int, max_bytes: int
) -> list[WaitingRow]:
    """List unconsumed messages in ID order, up to *limit* and roughly *max_bytes*."""
    listing = _LIST_LYING if delayed else _LIST_READY_BY_ID
    found: list[WaitingRow] = []
    for id_, priority, size, due_at in connection.execute(listing, (queue, after, most)).fetchall():
        if found and size > max_bytes:
            break
        max_bytes -= size
        delay_s = 0.0 if due_at is None else max(0.0, due_at - now)
        found.append(WaitingRow(id_, priority, delay_s, *_content(connection, id_, size)))
    return found


def read_bodies(connection: sqlite3.Connection, *, after: int, limit: int, max_bytes: int) -> BodyPage:
    """Return the next bodies in id order: at most *limit*, and about *max_bytes*."""
    rows = connection.execute("SELECT id, size_bytes FROM messages WHERE id > ? ORDER BY id LIMIT ?", (after, limit))
    bodies = []
    for id_, size in rows.fetchall():
        bodies.append(_content(connection, id_, size)[1])
        max_bytes -= size
        if max_bytes <= 0 or len(bodies) == limit:
            return BodyPage(bodies, id_)
    return BodyPage(bodies, None)


def move(connection: sqlite3.Connection, changes: Iterable[Change], to: int, *, delayed: bool) -> int:
    """Move messages that are still unconsumed to another queue and make them ready; return the number moved."""
    moved = 0
    for change in changes:
        if not connection.execute(_MOVE_LYING if delayed else _MOVE_READY, (to, change.priority, change.id)).rowcount:
            continue
        moved += 1
        connection.execute("UPDATE contents SET properties = ? WHERE id = ?", (change.properties, change.id))
        if change.body is not None:
            connection.execute("UPDATE contents SET body = ? WHERE id = ?", (change.body, change.id))
            connection.execute("UPDATE messages SET size_bytes = ? WHERE id = ?", (len(change.body), change.id))
    return moved


def remove(connection: sqlite3.Connection, ids: Iterable[int], *, delayed: bool) -> int:
    """Delete messages that are still waiting; return the number deleted."""
    removed = connection.execute(_REMOVE_LYING if delayed else _REMOVE_READY, (_listed(ids),)).fetchall()
    connection.executemany("DELETE FROM contents WHERE id = ?", removed)
    return len(removed)


def depth(connection: sqlite3.Connection, name: str, now: float) -> Depth | None:
    """Return a queue's depth, or ``None`` if it does not exist."""
    row = connection.execute("SELECT id FROM queues WHERE name = ?", (name,)).fetchone()
    if row is None:
        return None
    ready = _number(
        connection.execute("SELECT count(*) FROM messages WHERE queue = ? AND owner IS NULL AND due_at IS NULL", row)
    )
    consumers = _number(connection.execute("SELECT count(*) FROM consumers WHERE queue = ?", (name,)))
    return Depth(ready, consumers, dict(connection.execute(_COUNT_DELAYED, (now, *row)).fetchall()))


def forget(connection: sqlite3.Connection, ids: Iterable[int], owner: int) -> None:
    """Delete the given messages if *owner* holds them."""
    listed = _listed(ids)
    connection.execute(_FORGET_CONTENTS, (owner, listed))
    connection.execute(_FORGET, (owner, listed))


def give_back(connection: sqlite3.Connection, ids: Iterable[int], owner: int) -> None:
    """Requeue the given messages if *owner* holds them."""
    connection.execute(_GIVE_BACK, (owner, _listed(ids)))


def give_back_all_but(connection: sqlite3.Connection, kept: Iterable[int], owner: int) -> None:
    """Requeue all of *owner*'s messages except *excluded_ids*."""
    connection.execute(_GIVE_BACK_ALL_BUT, (owner, _listed(kept)))


def release_due(connection: sqlite3.Connection, now: float) -> bool:
    """Make due messages ready; return whether there were any."""
    return connection.execute("UPDATE messages SET due_at = NULL WHERE due_at <= ?", (now,)).rowcount > 0


def next_due_at(connection: sqlite3.Connection) -> float | None:
    """Return when the next delayed message is due, if any."""
    due_at: float | None = connection.execute("SELECT min(due_at) FROM messages WHERE due_at IS NOT NULL").fetchone()[0]
    return due_at


def register(connection: sqlite3.Connection, owner: int, queues: Iterable[str]) -> None:
    """Record the queues that *owner* consumes."""
    connection.execute("DELETE FROM consumers WHERE owner = ?", (owner,))
    rows = [(owner, None), *((owner, queue) for queue in queues)]  # the NULL row outlives the subscriptions
    connection.executemany("INSERT INTO consumers VALUES (?, ?)", rows)


def consumers_of(connection: sqlite3.Connection, queue: str) -> int:
    """Return how many processes consume *queue*."""
    return _number(connection.execute("SELECT count(*) FROM consumers WHERE queue = ?", (queue,)))


def owners(connection: sqlite3.Connection) -> list[int]:
    """Return every process that may hold messages."""
    return [owner for (owner,) in connection.execute("SELECT DISTINCT owner FROM consumers")]


def release_owner(connection: sqlite3.Connection, owner: int) -> None:
    """Requeue all of *owner*'s messages and unregister it."""
    connection.execute("UPDATE messages SET owner = NULL, redelivered = 1 WHERE owner = ?", (owner,))
    connection.execute("DELETE FROM consumers WHERE owner = ?", (owner,))


def is_mostly_empty(connection: sqlite3.Connection) -> bool:
    """Return whether free pages exceed both 8 MB and a quarter of the file."""
    unused = _number(connection.execute("PRAGMA freelist_count"))
    return unused > 2048 and unused * 4 > _number(connection.execute("PRAGMA page_count"))


def used_bytes(connection: sqlite3.Connection) -> int:
    """Return how large the file would be without its unused pages."""
    pages, unused, page_bytes = (
        _number(connection.execute(f"PRAGMA {name}")) for name in ("page_count", "freelist_count", "page_size")
    )
    return (pages - unused) * page_bytes


def shrink(connection: sqlite3.Connection, *, most_bytes: int = 8 << 20) -> None:
    """Free up to *max_bytes*; the file shrinks at the next checkpoint."""
    connection.execute(f"PRAGMA incremental_vacuum({max(1, most_bytes // 4096)})").fetchall()


def _listed(ids: Iterable[int]) -> str:
    return orjson.dumps(list(ids)).decode()


def _number(cursor: sqlite3.Cursor) -> int:
    number: int = cursor.fetchone()[0]
    return number
