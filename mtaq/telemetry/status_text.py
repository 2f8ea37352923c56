"""Human-readable summaries of a message's delivery status.

A summary never claims that a message reached an inbox; mtaq only knows that a server accepted it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple

from mtaq.model.times import humanize_duration
from mtaq.telemetry.event_types import CANCELLED, REJECTED, REPEATED
from mtaq.telemetry.events import Record
from mtaq.telemetry.trace_types import MessageTrace

#: The outcomes of messages that left their queue without a delivery result, by event.
NOTE_OUTCOMES = {
    "message.purged": "purged",
    "message.discarded": "discarded",
    "message.consumed": "consumed",
    "message.missing": "unknown",
}
#: The cause of a failure due to the suppression list.
SUPPRESSED = "suppressed"
#: The cause of a failure that a script decided, or an operator for held mail.
REJECTED_BY_SCRIPT = "rejected_by_script"

_HEADLINES = {
    "dropped": "Accepted, then dropped by a hook.",
    "purged": "Deleted from the queue by an operator.",
    "consumed": "Consumed by your script, and no delivery attempt was recorded.",
    "unknown": "Unknown: the message left its queue, but no result was recorded.",
    "cancelling": "Cancelled; the message will not be sent, and its result is pending.",
    "paused": "On hold: delivery is paused.",
    CANCELLED: "Cancelled by an operator.",
    SUPPRESSED: "Not sent: the recipient is on the suppression list.",
    REPEATED: "Duplicate of an earlier message; it was not sent twice.",
}
#: The headlines that end with a script's reason.
_DECISION_HEADLINES = {
    "awaiting_release": "Held by your script until an operator releases it",
    "discarded": "Discarded by your script",
    REJECTED_BY_SCRIPT: "Rejected without a delivery attempt",
}
#: Plain-language explanations of enhanced status codes (RFC 3463 §3).
_STATUS_EXPLANATIONS = {
    "1.1": "the address does not exist",
    "1.2": "the domain does not accept mail",
    "1.10": "the domain does not accept mail",
    "2.1": "the mailbox is disabled",
    "2.2": "the mailbox is full",
    "2.3": "the message is too large for that mailbox",
    "3.4": "the message is too large for the recipient's server",
    "7.1": "the recipient's server rejected the message for policy reasons",
    "7.26": "the recipient's server could not authenticate the sender with SPF or DKIM",
}
#: Longer replies are truncated in text meant for customers.
_MAX_REPLY_CHARS = 300
#: Long enough to identify the message.
_MAX_SUBJECT_CHARS = 80
_REMOTE_QUEUE_ID = re.compile(r"(?:queued(?: mail)? (?:as|for delivery:?)|\bid[=:]) ?<?([\w.+/=@-]{6,})", re.IGNORECASE)


def format_reply(event: Record) -> str:
    """Format the code and text of an event's SMTP reply."""
    parts = (event.get("reply_code"), event.get("enhanced_code"), event.get("reply_text"))
    return " ".join(str(part) for part in parts if part not in (None, "")) or "no response"


def build_headline(trace: MessageTrace, last_event: Record | None) -> str:
    """Summarize the delivery status in a sentence. *last_event* is the latest attempt or hold event."""
    if last_event is not None and last_event.get("event") == "feedback.bounce":
        return f"Accepted by the remote server, but bounced later: {format_reply(last_event)}."
    steps = [step for step in trace.steps if not step.event.startswith(("feedback.", "report."))] or trace.steps
    elapsed_text = f", {humanize_duration((steps[-1].at - trace.steps[0].at).total_seconds())} after it was received"
    if trace.steps[0].event != "message.accepted":
        elapsed_text = ""
    outcome = get_message_status(trace, last_event).outcome
    if (headline := _HEADLINES.get(outcome)) is not None:
        return headline
    if last_event is not None and outcome in _DECISION_HEADLINES:
        reason = last_event.get("reply_text" if outcome == REJECTED_BY_SCRIPT else "reason")
        return add_reason(_DECISION_HEADLINES[outcome], reason)
    if last_event is not None and last_event.get("event") == "message.released":
        return "No longer held, and queued in the outbox."
    if last_event is None and trace.steps[0].event == "message.injected":
        return "Queued, with no delivery attempt yet."
    if last_event is None:
        return (
            "Received, with no delivery attempt yet: the message is queued or being processed by your script. "
            "If the script keeps failing, mtaq trace --queues shows its exception."
        )
    if last_event.get("event") == "delivery.parked":
        label = "Scheduled for" if last_event.get("reason") == "scheduled" else "Held until"
        return f"{label} {format_timestamp(last_event.get('next_attempt_at'))}."
    if last_event.get("event") == "message.returned":
        return "Could not be processed in time. The sender got a bounce, and the dead letter is kept."
    if last_event.get("event") == "outbox.dead":
        return (
            f"Could not be processed and was moved to the queue {last_event.get('queue')}: {last_event.get('reason')}."
        )
    attempt_number = last_event.get("attempt")
    attempt_count = attempt_number if isinstance(attempt_number, int) and attempt_number > 0 else 1
    ordinal = format_ordinal(attempt_count)
    if trace.outcome == "delivered":
        return f"Delivered on the {ordinal} attempt{elapsed_text}."
    if trace.outcome == "deferred":
        return (
            f"Deferred after {attempt_count} attempt{'s' * (attempt_count > 1)}; "
            f"next retry on {format_timestamp(last_event['next_attempt_at'])}."
        )
    return f"Failed on the {ordinal} attempt{elapsed_text}; it will not be retried."


def add_reason(text: str, reason: object) -> str:
    """Complete a sentence with a script's or an operator's reason, if there is one."""
    return f"{text}: {str(reason).rstrip('.')}." if reason else f"{text}."


class MessageStatus(NamedTuple):
    """A message's delivery status, with the details needed to explain it to a customer.

    Attributes:
        outcome: ``delivered``, ``deferred``, ``failed``, ``refused`` (rejected by the SMTP server), ``dropped`` (by
            local policy), ``repeated`` (a duplicate), ``held``, ``paused``, ``dead`` (dead-lettered), ``cancelling``,
            ``cancelled``, ``suppressed``, ``awaiting_release`` (held by a script), ``rejected_by_script``, a value of
            ``NOTE_OUTCOMES``, or ``waiting`` (not attempted yet).
        at: The time of the outcome.
        host: The remote server that replied, if any.
        site: The destination site.
        reply_text: The remote server's reply, or the reason for rejection.
        next_at: The time of the next retry, or ``None`` if there is none or it is unknown.
    """

    outcome: str
    recipient: str
    subject: str
    at: datetime
    host: str = ""
    site: str = ""
    reply_code: int | None = None
    enhanced_code: str = ""
    reply_text: str = ""
    next_at: datetime | None = None


def get_message_status(trace: MessageTrace, last_event: Record | None) -> MessageStatus:
    """Return the delivery status of a trace. *last_event* is the latest attempt or hold event."""
    initial_status = MessageStatus("waiting", trace.recipient, trace.subject, trace.steps[0].at)
    if trace.outcome == "dropped" or last_event is None:
        return initial_status._replace(outcome="dropped" if trace.outcome == "dropped" else "waiting")
    hold_label = "paused" if last_event.get("reason") == "pause" else "held"
    outcomes = {
        "delivery.parked": hold_label,
        "outbox.dead": "dead",
        "message.returned": "dead",
        "message.cancelled": "cancelling",
        "message.held": "awaiting_release",
    }
    final_outcome = failure_cause(last_event) or trace.outcome
    return initial_status._replace(
        outcome=outcomes.get(str(last_event.get("event")), final_outcome),
        at=event_time(last_event),
        host=str(last_event.get("mx_host") or ""),
        site=str(last_event.get("site") or ""),
        reply_code=last_event.get("reply_code"),
        enhanced_code=str(last_event.get("enhanced_code") or ""),
        reply_text=str(last_event.get("reply_text") or ""),
        next_at=_parse_time(last_event.get("next_attempt_at")),
    )


def failure_cause(event: Mapping[str, Any]) -> str:
    """Return why mtaq chose not to send a message (cancelled, duplicate, rejected or suppressed), if it did."""
    if event.get("event") == "delivery.failed" and event.get("reason") == REJECTED:
        return REJECTED_BY_SCRIPT
    if event.get("state") == "suppression":
        return SUPPRESSED
    return str(event["reason"]) if event.get("reason") in (CANCELLED, REPEATED) else ""


def build_customer_reply(status: MessageStatus) -> str:
    """Explain a delivery status in non-technical language.

    The console, the API and ``mtaq trace`` all use this text.
    """
    # Rejected messages are not stored.
    generic_description = "A message" if status.outcome == "refused" else "The message"
    subject = shorten_subject(status.subject)
    description = f"“{subject}”" if subject else generic_description
    description += format_recipient(status.recipient.lower())
    timestamp, reply = format_timestamp(status.at), status.reply_text[:_MAX_REPLY_CHARS]
    match status.outcome:
        case "dropped" | "discarded":
            return f"{description} was received on {timestamp}, but was discarded by our mail policy."
        case "repeated":
            return f"{description} was submitted again on {timestamp}; it was not sent twice."
        case "waiting":
            return f"{description} was received on {timestamp} and is being processed."
        case "held":
            return f"{description} is queued and will be sent on or after {format_timestamp(status.next_at)}."
        case "paused" | "awaiting_release":
            return f"{description} is on hold and has not been sent yet."
        case "cancelling" | "cancelled" | "purged":
            return f"{description} was cancelled on {timestamp} and will not be delivered."
        case "suppressed":  # the reply text is the operator's internal note
            return f"{description} was not sent because the address is on our suppression list."
        case "consumed":
            return f"{description} was received and handed over to our application."
        case "unknown":
            return f"{description} has left our queue, but we have no record of its delivery."
        case "dead":
            return (
                f"{description} has not been sent because of a problem on our side. "
                "It is kept until the problem is fixed."
            )
        case "refused":
            retry_note = (
                "" if str(status.reply_code).startswith("5") else " The sender's system was asked to try again."
            )
            return f"{description} was rejected by our server on {timestamp}: {reply.rstrip('.')}.{retry_note}"
        case "delivered":
            queue_id = match[1].rstrip(".") if (match := _REMOTE_QUEUE_ID.search(reply)) else reply
            queue_id = queue_id if any(map(str.isdigit, queue_id)) else ""
            reference_note = f" The server's reference is {queue_id}." if queue_id else ""
            reference_phrase = "this reference" if queue_id else "the delivery time"
            host = status.host or status.site or "the next mail server"  # may be the smarthost
            return (
                f"{description} was accepted by {host} on {timestamp}.{reference_note} If you cannot find it, "
                "please check your spam "
                f"folder, or contact your mail provider and quote {reference_phrase}."
            )
    status_suffix = status.enhanced_code.partition(".")[2]
    explanation = (
        "our mail policy blocked it"
        if status_suffix == "7.1" and not status.host
        else _STATUS_EXPLANATIONS.get(status_suffix)
    )
    parts = (status.reply_code, status.enhanced_code, reply)
    full_reply = " ".join(str(part) for part in parts if part not in (None, "")) or "no response"
    reason = f"{explanation} (“{full_reply}”)" if explanation else f"“{full_reply}”"
    if status_suffix == "3.5" and status.reply_code is None:  # the text describes a source IP or its proxy
        reason = "a technical problem on our side"
    if status.outcome == "deferred":
        return f"{description} is delayed and will be retried on {format_timestamp(status.next_at)}. Reason: {reason}."
    return f"{description} could not be delivered on {timestamp}: {reason}."


def shorten_subject(subject: str) -> str:
    """Shorten a long subject with an ellipsis."""
    subject = subject.strip()
    return subject if len(subject) <= _MAX_SUBJECT_CHARS else f"{subject[: _MAX_SUBJECT_CHARS - 1].rstrip()}…"


def format_recipient(recipient: str) -> str:
    """Return `` to <recipient>``, or an empty string if the recipient is unknown."""
    return f" to {recipient}" if recipient else ""


def join_with_and(items: Sequence[str]) -> str:
    """Join *items* as ``a, b and c``."""
    return " and ".join(filter(None, (", ".join(items[:-1]), items[-1])))


def event_time(record: Mapping[str, Any]) -> datetime:
    """Return the time of an event, or ``datetime.min`` if it has none."""
    return _parse_time(record.get("at")) or datetime.min.replace(tzinfo=UTC)


def _parse_time(value: object) -> datetime | None:
    if isinstance(value, str):
        try:
            value = datetime.fromisoformat(value)
        except ValueError:
            return None
    return value if isinstance(value, datetime) else None


def format_timestamp(value: object) -> str:
    """Format a time as ``15 December at 14:02:14 UTC``."""
    timestamp = _parse_time(value)
    return "an unknown date" if timestamp is None else f"{timestamp.day} {timestamp:%B at %H:%M:%S} UTC"


def format_ordinal(number: int) -> str:
    """Return "first", "second", "third", "4th", "21st" and so on for a positive *number*."""
    if number <= 3:
        return ("first", "second", "third")[number - 1]
    suffix = "th" if 11 <= number % 100 <= 13 else {1: "st", 2: "nd", 3: "rd"}.get(number % 10, "th")
    return f"{number}{suffix}"
