"""Build message traces from log events: a timeline, a status summary and an explanation for customers.

A trace never claims that a message reached an inbox; mtaq only knows that a server accepted it. This module does no
I/O, and missing event fields just shorten the text.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from mtaq.telemetry.copy_events import (
    choose_reported_copies,
    get_copy_id,
    group_by_copy,
    is_dead_letter_bounce,
    is_inbox_event,
)
from mtaq.telemetry.event_order import order_message_events
from mtaq.telemetry.events import Record
from mtaq.telemetry.status_text import (
    NOTE_OUTCOMES,
    build_customer_reply,
    build_headline,
    event_time,
    get_message_status,
)
from mtaq.telemetry.trace_steps import (
    TONES,
    build_event_step,
    build_inbound_step,
    build_rejection_trace,
    build_script_step,
    list_recipients,
)
from mtaq.telemetry.trace_types import MessageTrace
from mtaq.telemetry.transcript import Line, transcript_lines, unpack_transcript

_FINAL_OUTCOMES = ("delivered", "failed")
_TRANSACTION_EVENTS = ("hook.failed", "message.changed", "report.recognised")


def build_traces(records: Iterable[Record]) -> list[MessageTrace]:
    """Return a trace for each copy of a message in *records*, oldest first.

    Args:
        records: All history events of these messages.
    """
    inbound_records: dict[str, Record] = {}  # by transaction ID and by trace ID
    copy_records: list[Record] = []
    unverified_links: list[Record] = []
    events_by_transaction_id: dict[str, list[Record]] = {}
    rejection_records: list[Record] = []
    transcripts: dict[tuple[Any, Any], Sequence[Line]] = {}
    for record in records:
        name, message_id = record.get("event"), str(record.get("message_id") or "")
        if name is None:
            transcripts[get_copy_id(record), record.get("attempt")] = transcript_lines(
                unpack_transcript(record.get("pieces", ())), include_connection_setup=False
            )
        elif name in ("message.accepted", "message.dropped"):
            inbound_records[message_id] = record
            if trace := _get_trace_id(record):
                inbound_records.setdefault(trace, record)
        elif name in ("message.refused", "session.refused"):
            rejection_records.append(record)
        elif name == "report.linked" and not record.get("copy_id"):
            unverified_links += [] if record in unverified_links else [record]
        elif name in _TRANSACTION_EVENTS:
            events_by_transaction_id.setdefault(message_id, []).append(record)
        else:
            copy_records.append(record)
    traces = [build_rejection_trace(record) for record in rejection_records]
    untraced_recipients = {
        id(record): dict(enumerate(list_recipients(record), 1)) for record in inbound_records.values()
    }
    groups = group_by_copy(sorted(copy_records, key=event_time))
    for link, reported_groups in [(link, choose_reported_copies(groups, link)) for link in unverified_links]:
        for events in reported_groups:
            events.insert(-1, {"event": link["event"], "at": link["at"], "reason": _describe_unverified(link)})
    for events in groups:
        if not any(event.get("forward_path") or event.get("copy_id") for event in events):
            continue
        message_id = _find_first_value(events, "message_id")
        inbound_record = _find_inbound_record(inbound_records, events)
        if inbound_record is not None:
            _mark_traced(untraced_recipients[id(inbound_record)], message_id, str(events[-1].get("forward_path")))
        transaction_events = events_by_transaction_id.get(get_transaction_id(message_id), []) if message_id else []
        traces.append(_build_trace(message_id, inbound_record, [*transaction_events, *events], transcripts))
    for message_id, inbound_record in inbound_records.items():
        if message_id == inbound_record.get("message_id"):
            for recipient_number, address in untraced_recipients[id(inbound_record)].items():
                transaction_events = events_by_transaction_id.get(message_id, [])
                traces.append(
                    _build_trace(
                        f"{message_id}.{recipient_number}", inbound_record, transaction_events, {}, recipient=address
                    )
                )
    return sorted(traces, key=lambda message_trace: message_trace.steps[0].at)


def _describe_unverified(link: Record) -> str:
    recipients = f" about {link['forward_path']}" if link.get("forward_path") else ""
    return f"{link.get('reason')}. The report{recipients} has no valid token, so it may be forged"


def _find_inbound_record(inbound_records: Mapping[str, Record], events: Sequence[Record]) -> Record | None:
    """Return the event of the SMTP transaction that a copy comes from, even if a script changed its message ID."""
    ids = [
        get_transaction_id(_find_first_value(events, "message_id")),
        next(filter(None, map(_get_trace_id, events)), ""),
    ]
    if not _is_injected(events):  # the parent of a resent message is the original
        ids.append(get_transaction_id(_find_first_value(events, "parent_copy_id")))
    return next((inbound_records[id] for id in ids if id in inbound_records), None)


def _is_injected(events: Iterable[Record]) -> bool:
    return any(event.get("event") == "message.injected" for event in events)


def _mark_traced(untraced_recipients: dict[int, str], message_id: str, address: str) -> None:
    """Remove a message's recipient from the recipients that do not have a trace yet.

    The recipient number is tried before the address, because a consumer script may have changed the address.
    """
    recipient_number = message_id.rpartition(".")[2]
    if (
        get_transaction_id(message_id) != message_id
        and untraced_recipients.pop(int(recipient_number), None) is not None
    ):
        return
    for other_recipient_number, other_address in untraced_recipients.items():
        if other_address == address:
            del untraced_recipients[other_recipient_number]
            return


def get_transaction_id(message_id: str) -> str:
    """Return *message_id* without its recipient number suffix, if it has one."""
    prefix, _, recipient_number = message_id.rpartition(".")
    return prefix if prefix and recipient_number.isdecimal() else message_id


def _get_trace_id(record: Record) -> str:
    """Return the W3C trace ID, which is preserved when a script changes the message ID."""
    return str(record.get("traceparent") or "")[3:35]


def _build_trace(
    message_id: str,
    inbound_record: Record | None,
    events: Sequence[Record],
    transcripts: Mapping[tuple[Any, Any], Sequence[Line]],
    *,
    recipient: str = "",
) -> MessageTrace:
    events = order_message_events(events, inbound_record)
    steps = [] if inbound_record is None else [build_inbound_step(inbound_record)]
    is_dead = any(event.get("event") == "outbox.dead" for event in events)
    was_held = False  # a released message has not passed the script again
    for event in events:
        if (
            "shape" in event
            and not was_held
            and (script_step := build_script_step(event, inbound_record, _is_injected(events)))
        ):
            steps.append(script_step)
        was_held = was_held or event.get("event") == "message.held"
        if not (is_dead and event.get("event") == "message.consumed"):  # it left the inbox as a dead letter
            steps.append(build_event_step(event, transcripts))
    steps.sort(key=lambda step: step.at)
    # An inbox event may be recorded last, but has the envelope from before the script changed it.
    newest_first = events[::-1]
    source_records = [*sorted(newest_first, key=is_inbox_event), inbound_record or {}]
    last_event = _find_deciding_event(events)
    copy_id = _find_first_value(source_records, "copy_id") or message_id
    # Events leave the parent out if it is the received message.
    is_script_copy = inbound_record is not None and copy_id != message_id
    trace = MessageTrace(
        message_id=message_id,
        copy_id=copy_id,
        parent_copy_id=_find_first_value(events, "parent_copy_id") or (message_id if is_script_copy else ""),
        subject=_find_first_value(source_records, "subject"),
        sender=_find_first_value(source_records, "reverse_path"),
        recipient=recipient
        or _find_first_value([event for event in source_records if event is not inbound_record], "forward_path"),
        outcome=_get_outcome(last_event or {}),
        headline="",
        answer="",
        steps=steps,
    )
    if inbound_record is not None and inbound_record.get("event") == "message.dropped":
        trace = trace._replace(outcome="dropped")
    status = get_message_status(trace, last_event)
    return trace._replace(
        headline=build_headline(trace, last_event), answer=build_customer_reply(status), status=status.outcome
    )


def _find_deciding_event(events: Sequence[Record]) -> Record | None:
    """Return the event that determines a message's status, or ``None`` if nothing has happened to it yet."""
    bounce = next((event for event in events if event.get("event") == "feedback.bounce"), None)
    if bounce is not None:  # a fast bounce may be logged before the delivery
        return bounce | {"outcome": "failed"}
    last_event: Record | None = None
    for event in events:
        name, previous_name = event.get("event"), (last_event or {}).get("event")
        is_finished = last_event is not None and last_event.get("outcome") in _FINAL_OUTCOMES
        if name == "message.injected":  # the ID may have been used before
            last_event = None
        elif name in ("feedback.complaint", "feedback.unsubscribe"):  # the history may have lost the delivery
            last_event = last_event or event | {"outcome": "delivered", "reply_text": ""}
        elif name == "message.consumed":
            last_event = last_event or event
        elif name in NOTE_OUTCOMES or name in ("outbox.dead", "message.cancelled", "message.held", "message.released"):
            last_event = last_event if is_finished or previous_name == "message.purged" else event
        elif is_dead_letter_bounce(event):
            last_event = last_event if is_finished else event
        elif name == "delivery.duplicate":  # it lacks the details, so it decides only if the result was not recorded
            last_event = event if not is_finished and event.get("outcome") in _FINAL_OUTCOMES else last_event
        elif event.get("outcome") in TONES or name == "delivery.parked":
            is_cancelling = previous_name == "message.cancelled" and event.get("outcome") not in _FINAL_OUTCOMES
            last_event = last_event if is_cancelling else event
    return last_event


def _get_outcome(last_event: Record) -> str:
    return NOTE_OUTCOMES.get(str(last_event.get("event"))) or str(last_event.get("outcome") or "waiting")


def _find_first_value(records: Iterable[Record], name: str) -> str:
    return next((str(record[name]) for record in records if record.get(name) is not None), "")
