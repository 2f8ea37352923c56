"""Scan an embedded queue page by page, moving or deleting selected messages.

Scanning locks nothing: a message that is consumed or becomes due first is skipped. A move updates the row in one
transaction, so a crash can neither duplicate nor lose it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, cast

from mtaq.broker.embedded.operations import Answer, Change, Count, Look, Move, Operation, Remove, WaitingRow
from mtaq.broker.embedded.properties import encode_properties, read_properties
from mtaq.broker.group_commit import GroupCommit
from mtaq.broker.port import REMOVE, Choose, Removal
from mtaq.model.errors import UnconfirmedPublish
from mtaq.model.parcel import Depth, Scanned

#: Messages per transaction; kept small because other processes wait meanwhile.
PAGE = 250
TIMEOUT_S = 30.0


class EmbeddedWaiting(NamedTuple):
    """A ``ScannedMessage`` from the embedded queue."""

    queue: str
    priority: int
    body: bytes
    publish_id: str
    correlation_id: str
    type: str
    headers: Mapping[str, str | int | bool]
    delay_s: float
    others: bytes = b""


async def scan(
    engine: GroupCommit[Operation, Answer], queue: str, choose: Choose, *, to: str, delayed: bool, most: int | None
) -> Scanned:
    """Implement ``Broker.scan``, examining at most as many messages as were queued at the start."""
    depth = await engine.ask(Count(queue), timeout_s=TIMEOUT_S)
    if not isinstance(depth, Depth):
        raise UnconfirmedPublish(f"queue {queue} does not exist")
    there = sum(depth.delayed.values()) if delayed else depth.ready
    most = there if most is None else min(most, there)
    total, after = Scanned(), 0
    while total.seen < most:
        look = Look(queue, delayed, after, min(PAGE, most - total.seen))
        found = cast(Sequence[WaitingRow], await engine.ask(look, timeout_s=TIMEOUT_S))
        if not found:
            break
        changes: list[Change] = []
        removed: list[int] = []
        for each in found:
            answer = _answer(each, queue, choose)
            if answer is REMOVE:
                removed.append(each.id)
            elif answer is not None:
                changes.append(answer)
        moved = 0
        if changes:
            moved = cast(int, await engine.ask(Move(changes, delayed, to), timeout_s=TIMEOUT_S))
        if removed:
            moved += cast(int, await engine.ask(Remove(removed, delayed), timeout_s=TIMEOUT_S))
        total += Scanned(len(found), moved)
        after = found[-1].id
    return total


def _answer(row: WaitingRow, queue: str, choose: Choose) -> Change | Removal | None:
    publish_id, correlation_id, kind, headers, others = read_properties(row.properties)
    parcel = choose(
        EmbeddedWaiting(queue, row.priority, row.body, publish_id, correlation_id, kind, headers, row.delay_s, others)
    )
    if parcel is None or parcel is REMOVE:
        return parcel
    body = None if parcel.body == row.body else parcel.body
    return Change(row.id, parcel.priority, encode_properties(parcel), body)
