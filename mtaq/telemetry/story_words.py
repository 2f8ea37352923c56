"""Human-readable summaries of a message's delivery status.

A summary never claims that a message reached an inbox; mtaq only knows that a server accepted it.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, NamedTuple

from mtaq.model.times import duration_text
from mtaq.telemetry.events import Record
from mtaq.telemetry.vocabulary import REPEATED

if TYPE_CHECKING:
    from mtaq.telemetry.story import Story

#: Plain-language explanations of enhanced status codes (RFC 3463 §3).
_PLAIN_WORDS = {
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
_LONGEST_REPLY = 300
#: Long enough to identify the message.
_LONGEST_SUBJECT = 80
_RECEIPT = re.compile(r"(?:queued(?: mail)? (?:as|for delivery:?)|\bid[=:]) ?<?([\w.+/=@-]{6,})", re.IGNORECASE)


def reply_of(event: Record) -> str:
    """Format the code and text of an event's SMTP reply."""
    parts = (event.get("reply_code"), event.get("enhanced_code"), event.get("reply_text"))
    return " ".join(str(part) for part in parts if part not in (None, "")) or "no response"


def headline_of(story: Story, last: Record | None) -> str:
    """Summarize the delivery status in a sentence. *last* is the latest attempt or hold event."""
    took = f", {duration_text((story.steps[-1].at - story.steps[0].at).total_seconds())} after it was received"
    if story.steps[0].event != "message.accepted":
        took = ""
    if story.outcome == "dropped":
        return "Accepted, then dropped by a hook."
    if last is None:
        return "Received, with no delivery attempt yet: the message is queued or being processed by your script."
    if last.get("event") == "delivery.parked":
        return f"Held until {when(last.get('next_attempt_at'))}."
    if last.get("event") == "outbox.dead":
        return f"Could not be processed and was moved to the queue {last.get('queue')}: {last.get('reason')}."
    number = last.get("attempt")
    attempts = number if isinstance(number, int) and number > 0 else 1
    ordinal = format_ordinal(attempts)
    if last.get("reason") == REPEATED:
        return "Duplicate of an earlier message; it was not sent twice."
    if story.outcome == "delivered":
        return f"Delivered on the {ordinal} attempt{took}."
    if story.outcome == "deferred":
        return (
            f"Deferred after {attempts} attempt{'s' * (attempts > 1)}; next retry on {when(last['next_attempt_at'])}."
        )
    return f"Failed on the {ordinal} attempt{took}; it will not be retried."


class Fate(NamedTuple):
    """The delivery status details needed for a customer reply.

    Attributes:
        outcome: ``delivered``, ``deferred``, ``failed``, ``refused`` (rejected by the SMTP server), ``dropped`` (by
            local policy), ``repeated`` (a duplicate), ``held``, ``dead`` (dead-lettered) or ``waiting`` (not attempted
            yet).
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


def fate_of(story: Story, last: Record | None) -> Fate:
    """Return the delivery status of a trace. *last* is the latest attempt or hold event."""
    began = Fate("waiting", story.recipient, story.subject, story.steps[0].at)
    if story.outcome == "dropped" or last is None:
        return began._replace(outcome="dropped" if story.outcome == "dropped" else "waiting")
    outcomes = {"delivery.parked": "held", "outbox.dead": "dead"}
    ended = REPEATED if last.get("reason") == REPEATED else story.outcome
    return began._replace(
        outcome=outcomes.get(str(last.get("event")), ended),
        at=moment_of(last),
        host=str(last.get("mx_host") or ""),
        site=str(last.get("site") or ""),
        reply_code=last.get("reply_code"),
        enhanced_code=str(last.get("enhanced_code") or ""),
        reply_text=str(last.get("reply_text") or ""),
        next_at=_time(last.get("next_attempt_at")),
    )


def answer_of(fate: Fate) -> str:
    """Explain a delivery status in non-technical language.

    The console, the API and ``mtaq trace`` all use this text.
    """
    nameless = "A message" if fate.outcome == "refused" else "The message"  # rejected messages are not stored
    subject = short_subject(fate.subject)
    what = f"“{subject}”" if subject else nameless
    what += to_whom(fate.recipient.lower())
    on, reply = when(fate.at), fate.reply_text[:_LONGEST_REPLY]
    match fate.outcome:
        case "dropped":
            return f"{what} was received on {on}, but was discarded by our mail policy."
        case "repeated":
            return f"{what} was submitted again on {on}; it was not sent twice."
        case "waiting":
            return f"{what} was received on {on} and is being processed."
        case "held":
            return f"{what} is queued and will be sent on or after {when(fate.next_at)}."
        case "dead":
            return f"{what} has not been sent because of a problem on our side. It is kept until the problem is fixed."
        case "refused":
            again = "" if str(fate.reply_code).startswith("5") else " The sender's system was asked to try again."
            return f"{what} was rejected by our server on {on}: {reply.rstrip('.')}.{again}"
        case "delivered":
            receipt = match[1].rstrip(".") if (match := _RECEIPT.search(reply)) else reply
            receipt = receipt if any(map(str.isdigit, receipt)) else ""
            shown = f" The server's reference is {receipt}." if receipt else ""
            give = "this reference" if receipt else "the delivery time"
            host = fate.host or fate.site or "the next mail server"  # may be the smarthost
            return (
                f"{what} was accepted by {host} on {on}.{shown} If you cannot find it, please check your spam "
                f"folder, or contact your mail provider and quote {give}."
            )
    code = fate.enhanced_code.partition(".")[2]
    plain = "our mail policy blocked it" if code == "7.1" and not fate.host else _PLAIN_WORDS.get(code)
    parts = (fate.reply_code, fate.enhanced_code, reply)
    said = " ".join(str(part) for part in parts if part not in (None, "")) or "no response"
    because = f"{plain} (“{said}”)" if plain else f"“{said}”"
    if fate.outcome == "deferred":
        return f"{what} is delayed and will be retried on {when(fate.next_at)}. Reason: {because}."
    return f"{what} could not be delivered on {on}: {because}."


def short_subject(subject: str) -> str:
    """Shorten a long subject with an ellipsis."""
    subject = subject.strip()
    return subject if len(subject) <= _LONGEST_SUBJECT else f"{subject[: _LONGEST_SUBJECT - 1].rstrip()}…"


def to_whom(recipient: str) -> str:
    """Return `` to <recipient>``, or an empty string if the recipient is unknown."""
    return f" to {recipient}" if recipient else ""


def listed(words: Sequence[str]) -> str:
    """Join *items* as ``a, b and c``."""
    return " and ".join(filter(None, (", ".join(words[:-1]), words[-1])))


def moment_of(record: Record) -> datetime:
    """Return the time of an event, or ``datetime.min`` if it has none."""
    return _time(record.get("at")) or datetime.min.replace(tzinfo=UTC)


def _time(value: object) -> datetime | None:
    if isinstance(value, str):
        try:
            value = datetime.fromisoformat(value)
        except ValueError:
            return None
    return value if isinstance(value, datetime) else None


def when(value: object) -> str:
    """Format a time as ``15 December at 14:02:14 UTC``."""
    moment = _time(value)
    return "an unknown date" if moment is None else f"{moment.day} {moment:%B at %H:%M:%S} UTC"


def format_ordinal(number: int) -> str:
    """Return "first", "second", "third", "4th", "21st" and so on for a positive *number*."""
    if number <= 3:
        return ("first", "second", "third")[number - 1]
    suffix = "th" if 11 <= number % 100 <= 13 else {1: "st", 2: "nd", 3: "rd"}.get(number % 10, "th")
    return f"{number}{suffix}"
