"""Build message traces from log events: a timeline, a status summary and an explanation for customers.

A trace never claims that a message reached an inbox; mtaq only knows that a server accepted it. This module does no
I/O, and missing event fields just shorten the text.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from mtaq.model.times import humanize_duration
from mtaq.telemetry.copy_events import choose_reported_copies, get_copy_id, group_by_copy, is_inbox_event
from mtaq.telemetry.event_order import order_message_events
from mtaq.telemetry.event_types import EVENTS
from mtaq.telemetry.events import Record
from mtaq.telemetry.query import split_recipients
from mtaq.telemetry.shape import Difference, diff_shapes
from mtaq.telemetry.status_text import (
    NOTE_OUTCOMES,
    MessageStatus,
    build_customer_reply,
    build_headline,
    event_time,
    format_reply,
    format_timestamp,
    get_message_status,
    join_with_and,
)
from mtaq.telemetry.trace_types import MessageTrace, Tone, TraceStep
from mtaq.telemetry.transcript import Line, transcript_lines, unpack_transcript

_TONES: Mapping[object, Tone] = {"delivered": "gone", "deferred": "later", "failed": "lost"}
_FINAL_OUTCOMES = ("delivered", "failed")
_TRANSACTION_EVENTS = ("hook.failed", "message.changed", "report.recognised")
_EVENT_DESCRIPTIONS = {event.name: event.description for event in EVENTS}
_CHECKS = ("spf", "dkim", "dmarc", "arc", "iprev", "spam")
_STAGE_PHRASES = {
    "connect": "while connecting", "intro": "at the greeting", "ehlo": "after EHLO", "starttls": "during STARTTLS",
    "auth": "during AUTH", "mailfrom": "after MAIL", "rcptto": "after RCPT", "data": "after DATA",
    "message": "after the message data",
}  # fmt: skip
_HOLD_REASONS = {
    "throttle": "a delivery limit was reached",
    "full": "other messages are queued for the same site",
    "pause": "delivery is paused, and `mtaq pause list` shows why",
    "warm-up": "today's warm-up cap was reached",
    "storage": "the message store is unavailable",
    "source-ip": "the host that has its source IP is down",
    "database": "the database is unavailable",
    "scheduled": "the sender scheduled it for later",
}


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
    traces = [_build_rejection_trace(record) for record in rejection_records]
    untraced_recipients = {
        id(record): dict(enumerate(_list_recipients(record), 1)) for record in inbound_records.values()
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


def _list_recipients(record: Record) -> list[str]:
    return list(dict.fromkeys(split_recipients(record)))


def _build_trace(
    message_id: str,
    inbound_record: Record | None,
    events: Sequence[Record],
    transcripts: Mapping[tuple[Any, Any], Sequence[Line]],
    *,
    recipient: str = "",
) -> MessageTrace:
    events = order_message_events(events, inbound_record)
    steps = [] if inbound_record is None else [_build_inbound_step(inbound_record)]
    is_dead = any(event.get("event") == "outbox.dead" for event in events)
    for event in events:
        if "shape" in event and (script_step := _build_script_step(event, inbound_record, _is_injected(events))):
            steps.append(script_step)
        if not (is_dead and event.get("event") == "message.consumed"):  # it left the inbox as a dead letter
            steps.append(_build_event_step(event, transcripts))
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
        elif name in NOTE_OUTCOMES or name in ("outbox.dead", "message.cancelled"):
            last_event = last_event if is_finished or previous_name == "message.purged" else event
        elif name == "delivery.duplicate":  # it lacks the details, so it decides only if the result was not recorded
            last_event = event if not is_finished and event.get("outcome") in _FINAL_OUTCOMES else last_event
        elif event.get("outcome") in _TONES or name == "delivery.parked":
            is_cancelling = previous_name == "message.cancelled" and event.get("outcome") not in _FINAL_OUTCOMES
            last_event = last_event if is_cancelling else event
    return last_event


def _get_outcome(last_event: Record) -> str:
    return NOTE_OUTCOMES.get(str(last_event.get("event"))) or str(last_event.get("outcome") or "waiting")


def _find_first_value(records: Iterable[Record], name: str) -> str:
    return next((str(record[name]) for record in records if record.get(name) is not None), "")


# Steps.


def _build_inbound_step(record: Record) -> TraceStep:
    client = ", ".join(str(record[name]) for name in ("helo", "peer_ip") if record.get(name))
    auth_text = f", authenticated as {record['user']}" if record.get("user") else ""
    parts = [f"From {client}{auth_text}." if client else "From a file."]
    results: dict[str, list[str]] = {}
    for check in _CHECKS:
        if record.get(check):
            results.setdefault(str(record[check]), []).append("spam filter" if check == "spam" else check.upper())
    parts += [f"{join_with_and(checks)}: {result}." for result, checks in results.items()]
    if record.get("event") == "message.dropped":
        return TraceStep(
            event_time(record), "message.dropped", "Dropped", f"{' '.join(parts)} {record.get('hook')} dropped it."
        )
    duration_ms = record.get("duration_ms")
    duration_text = f" after {humanize_duration(duration_ms / 1000)}" if isinstance(duration_ms, int | float) else ""
    parts.append(
        f"Queued in {record['queue']}{duration_text}." if record.get("queue") else "Discarded: no queue is configured."
    )
    return TraceStep(event_time(record), "message.accepted", "Received", " ".join(parts))


def _build_script_step(event: Record, inbound_record: Record | None, is_injected: bool) -> TraceStep | None:
    """Describe the consumer script's processing, or return ``None`` if there is no sign of a script."""
    started_ms, _, finished_ms = str(event.get("script") or "").partition("-")
    started_at = event_time(event) - timedelta(milliseconds=float(event.get("duration_ms") or 0))
    changed: list[Difference] = []
    if inbound_record is not None and "shape" in inbound_record:
        changed = diff_shapes(inbound_record["shape"], event["shape"])
        if str(event.get("forward_path")).lower() not in map(str.lower, _list_recipients(inbound_record)):
            original = _find_original_recipient(event, inbound_record)
            changed.insert(0, Difference("recipient", original, str(event.get("forward_path")), "changed"))
    if started_ms.isdecimal() and finished_ms.isdecimal():
        at, text = (
            datetime.fromtimestamp(int(finished_ms) / 1000, UTC),
            f"Took {humanize_duration((int(finished_ms) - int(started_ms)) / 1000)}.",
        )
        title = "Processed by your script" if inbound_record is not None or is_injected else "Created by your script"
    elif changed:
        at, text, title = started_at, "", "Processed by your script"
    else:
        return None
    if inbound_record is not None:
        # A fast script can finish before the acceptance is logged, and its host's clock may differ.
        at = max(min(at, event_time(event)), event_time(inbound_record))
        # Header changes also alter the content size.
        has_header_changes = any(change.name.startswith("header ") for change in changed)
        parts = [
            _describe_change(change) for change in changed if not (has_header_changes and change.name == "content")
        ]
        author = "It"
        if parts and event.get("imported"):
            title, author = "Changed before it was imported", "A script or an edit of the export"
        text = f"{text} {author} {join_with_and(parts) if parts else 'changed nothing'}.".strip()
    return TraceStep(at, "script", title, text, changed=changed)


def _find_original_recipient(event: Record, inbound_record: Record) -> str:
    """Return the recipient that a copy's message ID was issued for, or all of the transaction's if that is unknown."""
    transaction_id, recipients = inbound_record.get("message_id"), enumerate(_list_recipients(inbound_record), 1)
    by_message_id = {f"{transaction_id}.{number}": address for number, address in recipients}
    return by_message_id.get(str(event.get("message_id")), str(inbound_record.get("forward_path")))


def _describe_change(change: Difference) -> str:
    name = change.name.removeprefix("header ") if change.name.startswith("header ") else change.name
    if change.what == "removed":
        return f"removed {name}"
    if change.what == "changed" and change.after is None:
        return f"changed {name}"
    if change.after is None:
        return f"added {name}"
    return f"set {name} to {change.after}" if change.name != "content" else f"changed the content to {change.after}"


def _build_event_step(event: Record, transcripts: Mapping[tuple[Any, Any], Sequence[Line]]) -> TraceStep:
    at, name = event_time(event), str(event.get("event"))
    if event.get("outcome") in _TONES and "state" in event:
        attempt_number = event.get("attempt")
        transcript = event.get("dialogue") or transcripts.get((get_copy_id(event), attempt_number), ())
        title = f"Attempt {attempt_number}: {event['outcome']}"
        return TraceStep(
            at, name, title, _describe_attempt(event), _TONES[event["outcome"]], attempt_number, transcript
        )
    if name == "delivery.parked":
        explanation = _HOLD_REASONS.get(str(event.get("reason")), str(event.get("reason")))
        until_text = f"Until {format_timestamp(event.get('next_attempt_at'))}"
        if event.get("reason") == "pause":  # its time is only that of the next check
            until_text = "Until the pause expires or is lifted"
        title = "Scheduled" if event.get("reason") == "scheduled" else "Held"
        return TraceStep(at, name, title, f"{until_text}: {explanation}.", "held")
    if name in _FEEDBACK_TITLES:
        title = _FEEDBACK_TITLES[name] if event.get("copy_id") else "Unverified report"
        text = format_reply(event) if "reply_text" in event else str(event.get("reason"))
        return TraceStep(at, name, title, f"{text[:1].upper()}{text[1:]}.", "lost" if name == "feedback.bounce" else "")
    if name in _STEP_TEXTS_BY_EVENT:
        title, text = _STEP_TEXTS_BY_EVENT[name]
        user_suffix = f" by {event['user']}" if event.get("user") else ""
        return TraceStep(at, name, title, text.format(by=user_suffix, queue=event.get("queue")))
    reason = f" {event['reason']}." if event.get("reason") else ""
    if name == "outbox.dead":
        return TraceStep(at, name, "Dead", f"Moved to the dead-letter queue.{reason}")
    if name == "message.returned":
        return TraceStep(
            at,
            name,
            "DSN sent to the sender",
            f"The message {_DSN_PHRASES.get(str(event.get('notice')), 'was processed')}.",
        )
    title = name.partition(".")[2].replace("_", " ").capitalize()
    return TraceStep(at, name, title, f"{_EVENT_DESCRIPTIONS.get(name, '')}{reason}".strip())


_STEP_TEXTS_BY_EVENT = {
    "message.injected": ("Injected", "Queued in {queue}{by}."),
    "message.cancelled": ("Cancelled", "Cancellation was requested{by}."),
    "message.purged": ("Purged", "Deleted from {queue}{by}."),
    "message.consumed": ("Consumed", "A script took it from {queue}."),
    "message.missing": ("Missing", "It is no longer in its queue, and no result was recorded."),
}
_FEEDBACK_TITLES = {
    "feedback.bounce": "Bounced after delivery",
    "feedback.complaint": "Complaint",
    "feedback.unsubscribe": "Unsubscribed",
    "feedback.suppressed": "Recipient suppressed",
    "report.linked": "Message to the return path",
}
_DSN_PHRASES = {"failure": "could not be delivered", "delay": "is delayed", "success": "was delivered"}


def _describe_attempt(event: Record) -> str:
    host = event.get("mx_host") or event.get("site") or "Local result"
    address = f" [{event['remote_ip']}]" if event.get("remote_ip") not in (None, host) else ""
    source = f" from {event['egress_source']}" if event.get("egress_source") else ""
    stage = _STAGE_PHRASES.get(str(event.get("state")), "")
    text = f"{host}{address}{source}{f', {stage}' if stage else ''}: {format_reply(event)}"
    if event.get("tls_version"):
        text += f" ({event['tls_version']})"
    if event.get("next_attempt_at"):
        text += f". Next attempt: {format_timestamp(event['next_attempt_at'])}"
    return f"{text}."


def _build_rejection_trace(record: Record) -> MessageTrace:
    """Build the single-step trace of a rejected message, which has no ID."""
    client = ", ".join(str(record[name]) for name in ("helo", "peer_ip") if record.get(name))
    reason = f" {record['reason']}." if record.get("reason") not in (None, record.get("reply_text")) else ""
    code = " ".join(str(record[name]) for name in ("reply_code", "enhanced_code") if record.get(name))
    step = TraceStep(
        event_time(record), str(record.get("event")), f"Rejected with {code}", f"From {client}.{reason}", "lost"
    )
    recipient, sender = str(record.get("forward_path") or ""), str(record.get("reverse_path") or "")
    subject, explanation = str(record.get("subject") or ""), str(record.get("reason") or record.get("reply_text") or "")
    answer = build_customer_reply(
        MessageStatus(
            "refused", recipient, subject, step.at, reply_code=record.get("reply_code"), reply_text=explanation
        )
    )
    headline = f"Rejected with {code}: {record.get('reason')}."
    return MessageTrace("", subject, sender, recipient, "refused", headline, answer, [step])
