"""Describe log events as the steps of a message trace. Missing event fields just shorten the text."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from mtaq.model.times import humanize_duration
from mtaq.telemetry.copy_events import get_copy_id, is_dead_letter_bounce
from mtaq.telemetry.event_types import EVENTS
from mtaq.telemetry.events import Record
from mtaq.telemetry.query import split_recipients
from mtaq.telemetry.shape import Difference, diff_shapes
from mtaq.telemetry.status_text import (
    REJECTED_BY_SCRIPT,
    MessageStatus,
    add_reason,
    build_customer_reply,
    event_time,
    failure_cause,
    format_reply,
    format_timestamp,
    join_with_and,
)
from mtaq.telemetry.trace_types import MessageTrace, Tone, TraceStep
from mtaq.telemetry.transcript import Line

TONES: Mapping[object, Tone] = {"delivered": "gone", "deferred": "later", "failed": "lost"}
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


def list_recipients(record: Record) -> list[str]:
    """Return the recipients of an inbound event, in order and without repeats."""
    return list(dict.fromkeys(split_recipients(record)))


def build_inbound_step(record: Record) -> TraceStep:
    """Describe how the message was received, with the results of its checks."""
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


def build_script_step(event: Record, inbound_record: Record | None, is_injected: bool) -> TraceStep | None:
    """Describe the consumer script's processing, or return ``None`` if there is no sign of a script."""
    started_ms, _, finished_ms = str(event.get("script") or "").partition("-")
    started_at = event_time(event) - timedelta(milliseconds=float(event.get("duration_ms") or 0))
    changed: list[Difference] = []
    if inbound_record is not None and "shape" in inbound_record:
        changed = diff_shapes(inbound_record["shape"], event["shape"])
        if str(event.get("forward_path")).lower() not in map(str.lower, list_recipients(inbound_record)):
            original = _find_original_recipient(event, inbound_record)
            changed.insert(0, Difference("recipient", original, str(event.get("forward_path")), "changed"))
    notes = event["shape"].get("notes", ())
    if started_ms.isdecimal() and finished_ms.isdecimal():
        at, text = (
            datetime.fromtimestamp(int(finished_ms) / 1000, UTC),
            f"Took {humanize_duration((int(finished_ms) - int(started_ms)) / 1000)}.",
        )
        title = "Processed by your script" if inbound_record is not None or is_injected else "Created by your script"
    elif changed or notes:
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
    text = " ".join([text, *(add_reason("Note", note) for note in notes)]).strip()
    return TraceStep(at, "script", title, text, changed=changed)


def _find_original_recipient(event: Record, inbound_record: Record) -> str:
    """Return the recipient that a copy's message ID was issued for, or all of the transaction's if that is unknown."""
    transaction_id, recipients = inbound_record.get("message_id"), enumerate(list_recipients(inbound_record), 1)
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


def build_event_step(event: Record, transcripts: Mapping[tuple[Any, Any], Sequence[Line]]) -> TraceStep:
    """Describe an attempt, or any other event after the message was queued."""
    at, name = event_time(event), str(event.get("event"))
    if (decision_step := _build_decision_step(event)) is not None:
        return decision_step
    if event.get("outcome") in TONES and "state" in event:
        attempt_number = event.get("attempt")
        transcript = event.get("dialogue") or transcripts.get((get_copy_id(event), attempt_number), ())
        title = f"Attempt {attempt_number}: {event['outcome']}"
        return TraceStep(at, name, title, _describe_attempt(event), TONES[event["outcome"]], attempt_number, transcript)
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
    if is_dead_letter_bounce(event):
        return TraceStep(at, name, "DSN sent to the sender", "The message expired in the dead-letter queue.")
    if name == "message.returned":
        return TraceStep(
            at,
            name,
            "DSN sent to the sender",
            f"The message {_DSN_PHRASES.get(str(event.get('notice')), 'was processed')}.",
        )
    title = name.partition(".")[2].replace("_", " ").capitalize()
    return TraceStep(at, name, title, f"{_EVENT_DESCRIPTIONS.get(name, '')}{reason}".strip())


def _build_decision_step(event: Record) -> TraceStep | None:
    """Describe a script's decision, or an operator's about held mail; ``None`` for any other event."""
    at, name, reason = event_time(event), str(event.get("event")), event.get("reason")
    if failure_cause(event) == REJECTED_BY_SCRIPT:
        return TraceStep(at, name, "Rejected", add_reason("No delivery was attempted", format_reply(event)), "lost")
    if name == "message.discarded":
        return TraceStep(at, name, "Discarded", add_reason("Your script discarded it", reason))
    if name == "message.held":
        return TraceStep(at, name, "Held", add_reason("Your script held it", reason), "held")
    if name == "message.released":
        operator = event.get("user") or "An operator"
        return TraceStep(
            at, name, "Reviewed", add_reason(f"{operator} {'rejected' if reason else 'released'} it", reason)
        )
    return None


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


def build_rejection_trace(record: Record) -> MessageTrace:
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
