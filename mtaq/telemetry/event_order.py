"""Order one message's events when they come from hosts whose clocks differ.

Events are sorted by timestamp, unless two events from different hosts are close in time and that order is impossible: a
message is always queued before it is attempted, and deferred before it is delivered.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from enum import IntEnum
from typing import NamedTuple

from mtaq.telemetry.events import Record
from mtaq.telemetry.status_text import event_time

#: The largest difference between two hosts' clocks that is corrected.
MAX_CLOCK_SKEW = timedelta(seconds=60)


class Stage(IntEnum):
    """The stages in a message's life cycle, in chronological order."""

    QUEUED = 0
    UNFINISHED = 1
    FINISHED = 2


EVENT_STAGES = {
    **dict.fromkeys(("message.accepted", "message.injected"), Stage.QUEUED),
    **dict.fromkeys(("delivery.parked", "delivery.deferred", "message.cancelled", "outbox.dead"), Stage.UNFINISHED),
    **dict.fromkeys(("message.held", "message.released"), Stage.UNFINISHED),
    **dict.fromkeys(("delivery.delivered", "delivery.failed", "message.purged", "message.discarded"), Stage.FINISHED),
}


class MessageProgress(NamedTuple):
    """The stage and delivery attempt that an event belongs to. *attempt* is ``None`` if it has no number."""

    stage: Stage
    attempt: int | None

    def precedes(self, other: MessageProgress) -> bool:
        """Return whether this point in a message's progress must come before *other*."""
        if self.stage == Stage.UNFINISHED and self.attempt and other.attempt:
            return self.attempt < other.attempt
        return self.stage < other.stage


def order_message_events(events: Iterable[Record], accepted_event: Record | None = None) -> list[Record]:
    """Return the events of one message in the order in which they happened.

    An event whose timestamp contradicts that order gets the timestamp of the event before it.

    Args:
        accepted_event: The event logged when the message was accepted. It is not included in the result.
    """
    ordered_events: list[Record] = []
    for event in sorted(events, key=event_time):
        ordered_events.insert(_find_position(ordered_events, event), event)
    previous_event = (
        accepted_event
        if accepted_event and ordered_events and accepted_event.get("node") != ordered_events[0].get("node")
        else None
    )
    for position, event in enumerate(ordered_events):
        if previous_event is not None and event_time(event) < event_time(previous_event):
            ordered_events[position] = event | {"at": previous_event["at"]}
        previous_event = ordered_events[position]
    return ordered_events


def _find_position(earlier_events: list[Record], event: Record) -> int:
    """Return the index at which to insert an event into the ordered list of events with earlier timestamps."""
    insert_position, progress = len(earlier_events), _get_progress(event)
    if progress is None:
        return insert_position
    for position in reversed(range(len(earlier_events))):
        other, other_progress = earlier_events[position], _get_progress(earlier_events[position])
        if other_progress is None:
            continue
        if other.get("node") == event.get("node") or event_time(event) - event_time(other) > MAX_CLOCK_SKEW:
            break
        if progress.precedes(other_progress):
            insert_position = position
    is_reused_id = (
        progress.stage == Stage.QUEUED
        and insert_position < len(earlier_events)
        and any(map(_is_queued, earlier_events))
    )
    return len(earlier_events) if is_reused_id else insert_position


def _get_progress(event: Record) -> MessageProgress | None:
    stage, attempt = EVENT_STAGES.get(str(event.get("event"))), event.get("attempt")
    return None if stage is None else MessageProgress(stage, attempt if isinstance(attempt, int) else None)


def _is_queued(event: Record) -> bool:
    return EVENT_STAGES.get(str(event.get("event"))) == Stage.QUEUED


def order_events(records: Iterable[Record]) -> Iterator[Record]:
    """Reorder *records*, which are sorted by timestamp, so that each message's events are in their true order.

    The order between messages is not kept.
    """
    buffered_events: OrderedDict[tuple[str, str], tuple[datetime, list[Record]]] = OrderedDict()
    for record in records:
        at = event_time(record)
        while buffered_events and at - next(iter(buffered_events.values()))[0] > MAX_CLOCK_SKEW:
            yield from order_message_events(buffered_events.popitem(last=False)[1][1])
        if record.get("event") == "message.accepted":  # it precedes the held events of all its recipients
            yield record
            continue
        key = str(record.get("message_id")), str(record.get("forward_path")).lower()
        _, events = buffered_events.pop(key, (at, []))
        events.append(record)
        buffered_events[key] = at, events
    for _, events in buffered_events.values():
        yield from order_message_events(events)
