"""The sentences about a message as a whole, and how times and replies are written in them.

A message is never "in the inbox" of somebody: all we know is that a host has accepted it.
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

#: What an enhanced code means for whoever wrote the message (RFC 3463 §3).
_PLAIN_WORDS = {
    "1.1": "the address does not exist there",
    "1.2": "the domain takes no mail",
    "1.10": "the domain takes no mail",
    "2.1": "the mailbox is switched off",
    "2.2": "the mailbox is full",
    "2.3": "the message is too large for that mailbox",
    "3.4": "the message is too large for their host",
    "7.1": "their host does not want this message",
    "7.26": "their host misses a proof of its sender (SPF or DKIM)",
}
#: More of a reply tells people outside nothing.
_LONGEST_REPLY = 300
#: Enough of a subject to know the message by.
_LONGEST_SUBJECT = 80
_RECEIPT = re.compile(r"(?:queued(?: mail)? (?:as|for delivery:?)|\bid[=:]) ?<?([\w.+/=@-]{6,})", re.IGNORECASE)


def reply_of(event: Record) -> str:
    """Return code and text of a reply."""
    parts = (event.get("reply_code"), event.get("enhanced_code"), event.get("reply_text"))
    return " ".join(str(part) for part in parts if part not in (None, "")) or "no answer"


def headline_of(story: Story, last: Record | None) -> str:
    """Return what became of a message; *last* is its last attempt or wait."""
    took = f", {duration_text((story.steps[-1].at - story.steps[0].at).total_seconds())} after it came in"
    if story.steps[0].event != "message.accepted":
        took = ""
    if story.outcome == "dropped":
        return "It was accepted and dropped, as a hook wanted it."
    if last is None:
        return "It has come in, and delivery has not had it: your script has it, or it waits in a queue."
    if last.get("event") == "delivery.parked":
        return f"We hold it until {when(last.get('next_attempt_at'))}."
    if last.get("event") == "outbox.dead":
        return f"Delivery cannot use it, and has put it into the queue {last.get('queue')}: {last.get('reason')}."
    number = last.get("attempt")
    attempts = number if isinstance(number, int) and number > 0 else 1
    ordinal = format_ordinal(attempts)
    if last.get("reason") == REPEATED:
        return "It had come before, and was not sent twice."
    if story.outcome == "delivered":
        return f"Delivered at the {ordinal} attempt{took}."
    if story.outcome == "deferred":
        return (
            f"Deferred after {attempts} attempt{'s' * (attempts > 1)}; the next is on {when(last['next_attempt_at'])}."
        )
    return f"Failed at the {ordinal} attempt{took}: it is not tried again."


class Fate(NamedTuple):
    """What became of a message, as far as people outside ask for it.

    Attributes:
        outcome: ``delivered``, ``deferred``, ``failed``; ``refused`` at our door; ``dropped`` by our own rules;
            ``repeated`` when it had come before; ``held`` by us; ``dead`` when delivery cannot use it; ``waiting``
            while nobody has tried.
        at: When that was.
        host: Who answered; empty when no mail host did.
        site: Where it went.
        reply_text: What was answered, or why we refused it.
        next_at: When it is tried again; ``None`` for never, or when that is not known.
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
    """Return what became of a message; *last* is its last attempt or wait."""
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
    """Return what to tell somebody who asks for the message, without a word of SMTP.

    Console, API and ``mtaq trace`` all say this.
    """
    nameless = "A message" if fate.outcome == "refused" else "The message"  # a stranger's, and not kept
    subject = short_subject(fate.subject)
    what = f"“{subject}”" if subject else nameless
    what += to_whom(fate.recipient.lower())
    on, reply = when(fate.at), fate.reply_text[:_LONGEST_REPLY]
    match fate.outcome:
        case "dropped":
            return f"{what} was received on {on}, and is not passed on by our own rules."
        case "repeated":
            return f"{what} was handed in a second time on {on}, and is not sent twice."
        case "waiting":
            return f"{what} was received on {on} and is being processed."
        case "held":
            return f"{what} waits here and is sent from {when(fate.next_at)} on."
        case "dead":
            return f"{what} has not been sent, because of a fault here. It is kept until that is corrected."
        case "refused":
            again = "" if str(fate.reply_code).startswith("5") else " The sender's system was asked to try again."
            return f"{what} was not accepted here on {on}: {reply.rstrip('.')}.{again}"
        case "delivered":
            receipt = match[1].rstrip(".") if (match := _RECEIPT.search(reply)) else reply
            receipt = receipt if any(map(str.isdigit, receipt)) else ""
            shown = f" Its receipt is {receipt}." if receipt else ""
            give = "this receipt" if receipt else "this time"
            host = fate.host or fate.site or "the next mail host"  # behind a smarthost not the recipient's
            return (
                f"{what} was accepted by {host} on {on}.{shown} If it cannot be found, "
                f"please look into the spam folder, or give {give} to the administrator of {host}."
            )
    code = fate.enhanced_code.partition(".")[2]
    plain = "we do not send it" if code == "7.1" and not fate.host else _PLAIN_WORDS.get(code)
    parts = (fate.reply_code, fate.enhanced_code, reply)
    said = " ".join(str(part) for part in parts if part not in (None, "")) or "no answer"
    because = f"{plain} (“{said}”)" if plain else f"“{said}”"
    if fate.outcome == "deferred":
        return f"{what} is on its way. It is tried again on {when(fate.next_at)}; until now: {because}."
    return f"{what} could not be delivered on {on}: {because}."


def short_subject(subject: str) -> str:
    """Return as much of a subject as names its message."""
    subject = subject.strip()
    return subject if len(subject) <= _LONGEST_SUBJECT else f"{subject[: _LONGEST_SUBJECT - 1].rstrip()}…"


def to_whom(recipient: str) -> str:
    """Return who gets it, for the middle of a sentence; nothing when nobody is known."""
    return f" to {recipient}" if recipient else ""


def listed(words: Sequence[str]) -> str:
    """``a, b and c``."""
    return " and ".join(filter(None, (", ".join(words[:-1]), words[-1])))


def moment_of(record: Record) -> datetime:
    """Return when an event happened; the beginning of time when it does not say."""
    return _time(record.get("at")) or datetime.min.replace(tzinfo=UTC)


def _time(value: object) -> datetime | None:
    if isinstance(value, str):
        try:
            value = datetime.fromisoformat(value)
        except ValueError:
            return None
    return value if isinstance(value, datetime) else None


def when(value: object) -> str:
    """Return a time for people: ``15 December at 14:02:14 UTC``."""
    moment = _time(value)
    return "a time that is not known" if moment is None else f"{moment.day} {moment:%B at %H:%M:%S} UTC"


def format_ordinal(number: int) -> str:
    """Return "first", "second", "third", "4th", "21st" and so on for a positive *number*."""
    if number <= 3:
        return ("first", "second", "third")[number - 1]
    suffix = "th" if 11 <= number % 100 <= 13 else {1: "st", 2: "nd", 3: "rd"}.get(number % 10, "th")
    return f"{number}{suffix}"
