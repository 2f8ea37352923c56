"""Sort history events by the copy of a message that they belong to.

Events of mtaq 0.2 have no ``copy_id``, and a retry that it published gets a new one. Such events are matched by message
ID and recipient.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from mtaq.model.identity import parse_id_time
from mtaq.telemetry.events import Record
from mtaq.telemetry.query import split_recipients

_FINAL_EVENTS = ("delivery.delivered", "delivery.failed", "message.purged", "message.discarded")


def get_copy_id(record: Mapping[str, Any]) -> str:
    """Return an event's copy ID, or its message ID if it has none."""
    return str(record.get("copy_id") or record.get("message_id") or "")


def group_by_copy(records: Iterable[Record]) -> list[list[Record]]:
    """Return the events of each copy, given events in chronological order."""
    groups: list[list[Record]] = []
    by_copy_id: dict[str, list[Record]] = {}
    by_envelope: dict[tuple[Any, str], list[list[Record]]] = {}
    for record in records:
        copy_id, message_id = record.get("copy_id"), record.get("message_id")
        candidates = by_envelope.setdefault((message_id, str(record.get("forward_path")).lower()), [])
        group = by_copy_id.get(copy_id) if copy_id else None
        if group is None and message_id:
            group = _find_group(candidates, record)
        if group is None:
            groups.append(group := [])
            candidates.append(group)
        group.append(record)
        if copy_id:
            by_copy_id[copy_id] = group
    return _share_inbox_events(groups)


def _find_group(candidates: list[list[Record]], record: Record) -> list[Record] | None:
    """Return the group that an event without a known copy ID continues, among those with its envelope."""
    unfinished = [group for group in candidates if not any(event.get("event") in _FINAL_EVENTS for event in group)]
    if not record.get("copy_id"):
        return next(reversed(unfinished or candidates), None)
    if record.get("event") == "message.injected":
        return None
    return next((group for group in unfinished if not group[-1].get("copy_id") and not _is_inbox_group(group)), None)


def _is_inbox_group(group: list[Record]) -> bool:
    """Return whether the events concern a received message before a script made its copies."""
    return all(map(is_inbox_event, group))


def is_dead_letter_bounce(event: Mapping[str, Any]) -> bool:
    """Return whether an event says that a dead letter has expired and bounced."""
    return event.get("event") == "message.returned" and event.get("reason") == "dead"


def is_inbox_event(event: Record) -> bool:
    """Return whether an event concerns a received message, rather than one of the copies that a script made."""
    name, message_id = event.get("event"), event.get("message_id")
    if event.get("copy_id"):
        may_precede_script = name in ("message.cancelled", "message.consumed") or is_dead_letter_bounce(event)
        return may_precede_script and event["copy_id"] == message_id
    if name == "message.injected":  # an ID that the application chose may belong to several messages
        return parse_id_time(str(message_id)) is not None
    return "attempt" not in event and name != "delivery.parked"


def _share_inbox_events(groups: list[list[Record]]) -> list[list[Record]]:
    """Add the events from before the script to each of the script's copies."""
    copies = [group for group in groups if not _is_inbox_group(group)]
    by_message_id: dict[Any, list[list[Record]]] = {}
    for group in copies:
        by_message_id.setdefault(group[0].get("message_id"), []).append(group)
    for group in list(filter(_is_inbox_group, groups)):
        message_id = group[0].get("message_id")
        if message_id and message_id in by_message_id:
            for copy in by_message_id[message_id]:
                copy[:0] = group
        else:
            copies.append(group)
            by_message_id[message_id] = [group]
    return copies


def is_quoted(event: Record, link: Record) -> bool:
    """Return whether an event belongs to the message that an unverified ``report.linked`` event quotes."""
    is_same_transaction = str(event.get("message_id")).rpartition(".")[0] == link.get("original_id")
    return is_same_transaction or (bool(link.get("header_id")) and event.get("header_id") == link["header_id"])


def choose_reported_copies(groups: Iterable[list[Record]], link: Record) -> list[list[Record]]:
    """Return the copies that an unverified report is about: those to the recipients that it names, or the only one."""
    quoted = [group for group in groups if any(is_quoted(event, link) for event in group)]
    recipients = split_recipients(link)
    named = [group for group in quoted if str(group[-1].get("forward_path")).lower() in recipients]
    return named or (quoted if len(quoted) == 1 else [])
