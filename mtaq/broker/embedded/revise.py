"""Revise every message in an embedded queue, in place; see ``Broker.revise``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from mtaq.broker.embedded.operations import (
    ListMessages,
    MessageUpdate,
    MoveMessages,
    OperationResult,
    QueueOperation,
    ScannedRow,
)
from mtaq.broker.embedded.properties import decode_properties, encode_properties
from mtaq.broker.embedded.scan import TIMEOUT_S, EmbeddedScannedMessage
from mtaq.broker.port import REVISION_BATCH_SIZE, Reviser
from mtaq.model.queue_message import copy_for_republish
from mtaq.storage.sqlite.group_commit import GroupCommit


async def revise(committer: GroupCommit[QueueOperation, OperationResult], queue: str, revise_batch: Reviser) -> int:
    """Implement ``Broker.revise``."""

    async def list_rows(after_id: int) -> Sequence[ScannedRow]:
        request = ListMessages(queue, False, after_id, REVISION_BATCH_SIZE)
        return cast(Sequence[ScannedRow], await committer.execute(request, timeout_s=TIMEOUT_S))

    seen_count = after_id = 0
    while rows := await list_rows(after_id):
        messages = [_to_scanned_message(queue, row) for row in rows]
        updates = {}
        for row, message, added_headers in zip(rows, messages, await revise_batch(messages), strict=True):
            if added_headers:
                copy = copy_for_republish(message, {**message.headers, **added_headers})
                updates[row.id, row.properties] = MessageUpdate(row.id, row.priority, encode_properties(copy), None)
        if updates:
            # The callback took time, and an update would bring back a message that was moved in the meantime.
            keys = [(row.id, row.properties) for row in await list_rows(after_id)]
            changes = [updates[key] for key in keys if key in updates]
            await committer.execute(MoveMessages(changes, False, queue), timeout_s=TIMEOUT_S)
        seen_count, after_id = seen_count + len(rows), rows[-1].id
    return seen_count


def _to_scanned_message(queue: str, row: ScannedRow) -> EmbeddedScannedMessage:
    properties = decode_properties(row.properties)._asdict()
    return EmbeddedScannedMessage(queue, row.priority, row.body, delay_s=0, queued_at=row.queued_at, **properties)
