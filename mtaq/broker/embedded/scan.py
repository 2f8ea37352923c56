"""Scan an embedded queue page by page, moving or deleting selected messages.

Scanning locks nothing: a message is skipped if it is consumed or becomes due before the scan can change it. A move
updates the row in one transaction, so a crash can neither duplicate nor lose it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, cast

from mtaq.broker.embedded.operations import (
    CountMessages,
    FindNthNewest,
    ListMessages,
    MessageUpdate,
    MoveMessages,
    OperationResult,
    QueueOperation,
    RemoveMessages,
    ScannedRow,
)
from mtaq.broker.embedded.properties import decode_properties, encode_properties
from mtaq.broker.port import REMOVE, Removal, ScanSelector
from mtaq.model.errors import UnconfirmedPublish
from mtaq.model.queue_message import QueueDepth, ScanCounts, ScannedMessage
from mtaq.storage.sqlite.group_commit import GroupCommit

#: Messages per transaction; kept small because other processes wait meanwhile.
PAGE_SIZE = 250
TIMEOUT_S = 30.0


class EmbeddedScannedMessage(NamedTuple):
    """A ``ScannedMessage`` from the embedded queue."""

    queue: str
    priority: int
    body: bytes
    publish_id: str
    correlation_id: str
    type: str
    headers: Mapping[str, str | int | bool]
    delay_s: float
    extra_properties: bytes = b""
    queued_at: float | None = None


async def scan(
    committer: GroupCommit[QueueOperation, OperationResult],
    queue: str,
    select: ScanSelector,
    *,
    destination: str,
    delayed: bool,
    limit: int | None,
    before_id: float = math.inf,
) -> ScanCounts:
    """Implement ``Broker.scan``, examining at most as many messages as were queued at the start."""
    depth = await committer.execute(CountMessages(queue), timeout_s=TIMEOUT_S)
    if not isinstance(depth, QueueDepth):
        raise UnconfirmedPublish(f"queue {queue} does not exist")
    available_count = sum(depth.delayed.values()) if delayed else depth.ready
    limit = available_count if limit is None else min(limit, available_count)
    total_counts, after_id = ScanCounts(), 0
    while total_counts.seen < limit:
        request = ListMessages(queue, delayed, after_id, min(PAGE_SIZE, limit - total_counts.seen))
        rows = cast(Sequence[ScannedRow], await committer.execute(request, timeout_s=TIMEOUT_S))
        rows = [row for row in rows if row.id < before_id]
        if not rows:
            break
        changes: list[MessageUpdate] = []
        removed_ids: list[int] = []
        for row in rows:
            action = _apply_selector(row, queue, select)
            if action is REMOVE:
                removed_ids.append(row.id)
            elif action is not None:
                changes.append(action)
        moved_count = 0
        if changes:
            moved_count = cast(
                int, await committer.execute(MoveMessages(changes, delayed, destination), timeout_s=TIMEOUT_S)
            )
        if removed_ids:
            moved_count += cast(int, await committer.execute(RemoveMessages(removed_ids, delayed), timeout_s=TIMEOUT_S))
        total_counts += ScanCounts(len(rows), moved_count)
        after_id = rows[-1].id
    return total_counts


async def trim(
    committer: GroupCommit[QueueOperation, OperationResult],
    queue: str,
    keep: int,
    is_expendable: Callable[[ScannedMessage], bool],
) -> ScanCounts:
    """Implement ``Broker.trim``. It stops at a row ID rather than a count, which a concurrent trim would outdate."""
    depth = await committer.execute(CountMessages(queue), timeout_s=TIMEOUT_S)
    if not isinstance(depth, QueueDepth) or depth.consumers:
        return ScanCounts()
    first_kept_id = cast(int, await committer.execute(FindNthNewest(queue, keep), timeout_s=TIMEOUT_S))

    def select(message: ScannedMessage) -> Removal | None:
        return REMOVE if is_expendable(message) else None

    return await scan(committer, queue, select, destination=queue, delayed=False, limit=None, before_id=first_kept_id)


def _apply_selector(row: ScannedRow, queue: str, select: ScanSelector) -> MessageUpdate | Removal | None:
    publish_id, correlation_id, message_type, headers, extra_properties = decode_properties(row.properties)
    replacement = select(
        EmbeddedScannedMessage(
            queue,
            row.priority,
            row.body,
            publish_id,
            correlation_id,
            message_type,
            headers,
            row.delay_s,
            extra_properties,
            row.queued_at,
        )
    )
    if replacement is None or replacement is REMOVE:
        return replacement
    body = None if replacement.body == row.body else replacement.body
    return MessageUpdate(row.id, replacement.priority, encode_properties(replacement), body)
