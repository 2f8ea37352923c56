"""Give all messages of a submission to the same consumer, so that it can send them in one SMTP transaction.

Siblings are recognised by their correlation IDs, ``<transaction>.<n>``. This only affects which process gets a message.
"""

from __future__ import annotations

import sqlite3

import orjson

#: Larger submissions need several transactions anyway, so they are shared between the consumers.
MAX_SIBLINGS = 100
#: How many messages of other submissions or queues may lie between two siblings.
_MAX_DISTANCE = 100

_LIST_READY = """
    SELECT id, (SELECT properties FROM contents WHERE contents.id = messages.id) FROM messages
    WHERE queue = ? AND owner IS NULL AND due_at IS NULL ORDER BY priority DESC, id LIMIT ? OFFSET ?"""
_FIND_PREVIOUS = """
    SELECT owner, (SELECT properties FROM contents WHERE contents.id = messages.id) FROM messages
    WHERE id BETWEEN ? AND ? AND +queue = ? ORDER BY id DESC LIMIT 1"""


def count_following_siblings(connection: sqlite3.Connection, queue_id: int, fair_share: int, limit: int) -> int:
    """Return how many extra messages to fetch to keep all messages of one submission in the same batch.

    These are the ready siblings that directly follow the last message of the batch, up to *limit*.
    """
    cursor = connection.execute(_LIST_READY, (queue_id, min(limit, MAX_SIBLINGS) + 1, fair_share - 1))
    last_id, count = "", 0
    for _, properties in cursor:
        message_id = _read_correlation_id(properties)
        if last_id and _is_next_sibling(last_id, message_id):
            count += 1
        elif last_id or not message_id:
            break
        last_id = message_id
    cursor.close()
    return count


def find_head_for_other_owner(connection: sqlite3.Connection, queue_id: int, owner: int) -> int | None:
    """Return the first ready message's ID if another process holds the previous message of the same submission."""
    head_row = connection.execute(_LIST_READY, (queue_id, 1, 0)).fetchone()
    if head_row is None or (message_id := _read_correlation_id(head_row[1])).endswith(".1"):
        return None
    previous_row = connection.execute(
        _FIND_PREVIOUS, (head_row[0] - _MAX_DISTANCE, head_row[0] - 1, queue_id)
    ).fetchone()
    if previous_row is None or previous_row[0] in (None, owner):
        return None
    return int(head_row[0]) if _is_next_sibling(_read_correlation_id(previous_row[1]), message_id) else None


def _read_correlation_id(properties: bytes) -> str:
    return str(orjson.loads(properties)[1])


def _is_next_sibling(previous_id: str, message_id: str) -> bool:
    transaction_id, _, recipient_number = message_id.rpartition(".")
    return (
        bool(transaction_id)
        and previous_id.rpartition(".")[0] == transaction_id
        and previous_id != message_id
        and len(recipient_number) < 10
        and recipient_number.isdecimal()
        and int(recipient_number) % MAX_SIBLINGS != 1
    )
