"""Build message traces from log events: a timeline, a status summary and a reply for the customer.

A trace never claims that a message reached an inbox; mtaq only knows that a server accepted it. This module does no
I/O, and missing event fields just shorten the text.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, NamedTuple

from mtaq.model.times import duration_text
from mtaq.telemetry.dialogue import Line, lines_of, unpacked
from mtaq.telemetry.events import Record
from mtaq.telemetry.shape import Difference, differences
from mtaq.telemetry.story_words import (
    Fate,
    answer_of,
    fate_of,
    headline_of,
    listed,
    moment_of,
    reply_of,
    when,
)
from mtaq.telemetry.vocabulary import EVENTS

Tone = Literal["", "gone", "later", "held", "lost"]
"""The display style of a step: neutral, delivered, deferred by the remote server, held by mtaq, or failed."""

_TONES: Mapping[object, Tone] = {"delivered": "gone", "deferred": "later", "failed": "lost"}
_ENDS = ("delivered", "failed")
_MEANINGS = {event.name: event.meaning for event in EVENTS}
_CHECKS = ("spf", "dkim", "dmarc", "arc", "iprev", "spam")
_AFTER = {
    "connect": "while connecting", "intro": "at the greeting", "ehlo": "after EHLO", "starttls": "during STARTTLS",
    "auth": "during AUTH", "mailfrom": "after MAIL", "rcptto": "after RCPT", "data": "after DATA",
    "message": "after the message data",
}  # fmt: skip
_HELD = {
    "throttle": "a delivery limit was reached",
    "full": "other messages are queued for the same site",
    "pause": "delivery is paused",
    "warm-up": "today's warm-up cap was reached",
    "scheduled": "the sender scheduled it for later",
}


class Step(NamedTuple):
    """One step in a message trace.

    Attributes:
        event: The log event name, or ``script`` for processing by the consumer script.
        title: A short heading.
        text: Details in full sentences; may be empty.
        attempt: The attempt number, for delivery attempts.
        dialogue: The SMTP transcript, if recorded.
        changed: The changes made by the consumer script.
    """

    at: datetime
    event: str
    title: str
    text: str = ""
    tone: Tone = ""
    attempt: int | None = None
    dialogue: Sequence[Line] = ()
    changed: Sequence[Difference] = ()


class Story(NamedTuple):
    """The history of a message to one recipient.

    Attributes:
        message_id: Empty for a rejected message.
        outcome: ``delivered``, ``deferred``, ``failed``, ``refused``, ``dropped`` or ``waiting``.
        headline: The delivery status in one sentence.
        answer: The status as a reply that can be sent to the sender or recipient.
        steps: The steps in chronological order.
    """

    message_id: str
    subject: str
    sender: str
    recipient: str
    outcome: str
    headline: str
    answer: str
    steps: Sequence[Step]


def tell(records: Iterable[Record]) -> list[Story]:
    """Return a trace for each message in *records*, oldest first.

    Args:
        records: All history events of these messages.
    """
    accepted: dict[str, Record] = {}  # by transaction ID and by trace ID
    messages: dict[str, list[Record]] = {}
    refused: list[Record] = []
    nameless: list[Record] = []  # without a message ID, each attempt gets its own trace
    dialogues: dict[tuple[Any, Any], Sequence[Line]] = {}
    for record in records:
        name, message_id = record.get("event"), str(record.get("message_id") or "")
        if name is None:
            dialogues[message_id, record.get("attempt")] = lines_of(unpacked(record.get("pieces", ())), whole=False)
        elif name in ("message.accepted", "message.dropped"):
            accepted[message_id] = record
            if trace := _trace_of(record):
                accepted.setdefault(trace, record)
        elif name in ("message.refused", "session.refused"):
            refused.append(record)
        elif message_id:
            messages.setdefault(message_id, []).append(record)
        elif record.get("forward_path"):
            nameless.append(record)
    found = [_refusal(record) for record in refused]
    found += [_story("", None, [record], {}) for record in nameless]
    untold = {id(record): dict(enumerate(_recipients(record), 1)) for record in accepted.values()}
    for message_id, events in messages.items():
        if not any(event.get("forward_path") for event in events):
            continue  # transaction-level events, such as those of hooks
        reception = accepted.get(transaction_of(message_id)) or accepted.get(_trace_of(events[0]))
        if reception is not None:
            _cross_off(untold[id(reception)], message_id, str(events[-1].get("forward_path")))
        common = messages.get(transaction_of(message_id), []) if message_id != transaction_of(message_id) else []
        found.append(_story(message_id, reception, [*common, *events], dialogues))
    for message_id, reception in accepted.items():
        if message_id == reception.get("message_id"):
            for number, address in untold[id(reception)].items():
                common = messages.get(message_id, [])
                found.append(_story(f"{message_id}.{number}", reception, common, {}, recipient=address))
    return sorted(found, key=lambda story: story.steps[0].at)


def _cross_off(untold: dict[int, str], message_id: str, address: str) -> None:
    """Remove a message's recipient from *untraced*, by number if possible, since a script may change the address."""
    number = message_id.rpartition(".")[2]
    if transaction_of(message_id) != message_id and untold.pop(int(number), None) is not None:
        return
    for number_there, address_there in untold.items():
        if address_there == address:
            del untold[number_there]
            return


def transaction_of(message_id: str) -> str:
    """Return *message_id* without its recipient number suffix, if it has one."""
    before, _, number = message_id.rpartition(".")
    return before if before and number.isdecimal() else message_id


def _trace_of(record: Record) -> str:
    """Return the W3C trace ID, which is preserved when a script changes the message ID."""
    return str(record.get("traceparent") or "")[3:35]


def _recipients(record: Record) -> list[str]:
    return list(dict.fromkeys(str(record.get("forward_path") or "").split()))


def _story(
    message_id: str,
    reception: Record | None,
    events: Sequence[Record],
    dialogues: Mapping[tuple[Any, Any], Sequence[Line]],
    *,
    recipient: str = "",
) -> Story:
    events = sorted(events, key=moment_of)
    steps = [] if reception is None else [_came_in(reception)]
    for event in events:
        if "shape" in event and (returned := _returned(event, reception)) is not None:
            steps.append(returned)
        steps.append(_step(event, dialogues))
    steps.sort(key=lambda step: step.at)
    sources = [*reversed(events), reception or {}]
    last = next((event for event in reversed(events) if event.get("outcome") in _TONES), None)
    held = next((event for event in reversed(events) if event.get("event") == "delivery.parked"), None)
    if held is not None and (last is None or moment_of(held) > moment_of(last)):
        last = held
    dead = next((event for event in reversed(events) if event.get("event") == "outbox.dead"), None)
    if dead is not None and (last is None or (last.get("outcome") not in _ENDS and moment_of(dead) >= moment_of(last))):
        last = dead
    story = Story(
        message_id=message_id,
        subject=_first(sources, "subject"),
        sender=_first(sources, "reverse_path"),
        recipient=recipient or _first([event for event in sources if event is not reception], "forward_path"),
        outcome="waiting" if last is None else str(last.get("outcome") or "waiting"),
        headline="",
        answer="",
        steps=steps,
    )
    if reception is not None and reception.get("event") == "message.dropped":
        story = story._replace(outcome="dropped")
    return story._replace(headline=headline_of(story, last), answer=answer_of(fate_of(story, last)))


def _first(records: Iterable[Record], name: str) -> str:
    return next((str(record[name]) for record in records if record.get(name) is not None), "")


# Steps.


def _came_in(record: Record) -> Step:
    who = ", ".join(str(record[name]) for name in ("helo", "peer_ip") if record.get(name))
    login = f", authenticated as {record['user']}" if record.get("user") else ""
    told = [f"From {who}{login}." if who else "From a file."]
    results: dict[str, list[str]] = {}
    for check in _CHECKS:
        if record.get(check):
            results.setdefault(str(record[check]), []).append("spam filter" if check == "spam" else check.upper())
    told += [f"{listed(checks)}: {word}." for word, checks in results.items()]
    if record.get("event") == "message.dropped":
        return Step(
            moment_of(record), "message.dropped", "Dropped", f"{' '.join(told)} {record.get('hook')} dropped it."
        )
    took_ms = record.get("duration_ms")
    after = f" after {duration_text(took_ms / 1000)}" if isinstance(took_ms, int | float) else ""
    told.append(f"Queued in {record['queue']}{after}." if record.get("queue") else "Discarded: no queue is configured.")
    return Step(moment_of(record), "message.accepted", "Received", " ".join(told))


def _returned(event: Record, reception: Record | None) -> Step | None:
    """Describe the consumer script's processing, or return ``None`` if there is no sign of a script."""
    taken, _, back = str(event.get("script") or "").partition("-")
    begun = moment_of(event) - timedelta(milliseconds=float(event.get("duration_ms") or 0))
    changed: list[Difference] = []
    if reception is not None and "shape" in reception:
        changed = differences(reception["shape"], event["shape"])
        if str(event.get("forward_path")).lower() not in map(str.lower, _recipients(reception)):
            changed.insert(
                0,
                Difference("recipient", str(reception.get("forward_path")), str(event.get("forward_path")), "changed"),
            )
    if taken.isdecimal() and back.isdecimal():
        at, text = (
            datetime.fromtimestamp(int(back) / 1000, UTC),
            f"Took {duration_text((int(back) - int(taken)) / 1000)}.",
        )
        title = "Processed by your script" if reception is not None else "Created by your script"
    elif changed:
        at, text, title = begun, "", "Processed by your script"
    else:
        return None
    if reception is not None:
        fields = any(each.name.startswith("header ") for each in changed)  # header changes also alter the content size
        told = [_told(each) for each in changed if not (fields and each.name == "content")]
        text = f"{text} It {listed(told) if told else 'changed nothing'}.".strip()
    return Step(at, "script", title, text, changed=changed)


def _told(change: Difference) -> str:
    name = change.name.removeprefix("header ") if change.name.startswith("header ") else change.name
    if change.what == "removed":
        return f"removed {name}"
    if change.what == "changed" and change.after is None:
        return f"changed {name}"
    if change.after is None:
        return f"added {name}"
    return f"set {name} to {change.after}" if change.name != "content" else f"changed the content to {change.after}"


def _step(event: Record, dialogues: Mapping[tuple[Any, Any], Sequence[Line]]) -> Step:
    at, name = moment_of(event), str(event.get("event"))
    if event.get("outcome") in _TONES and "state" in event:
        number = event.get("attempt")
        dialogue = event.get("dialogue") or dialogues.get((str(event.get("message_id")), number), ())
        title = f"Attempt {number}: {event['outcome']}"
        return Step(at, name, title, _attempt(event), _TONES[event["outcome"]], number, dialogue)
    if name == "delivery.parked":
        why = _HELD.get(str(event.get("reason")), str(event.get("reason")))
        return Step(at, name, "Held", f"Until {when(event.get('next_attempt_at'))}: {why}.", "held")
    reason = f" {event['reason']}." if event.get("reason") else ""
    if name == "message.returned":
        return Step(
            at,
            name,
            "DSN sent to the sender",
            f"The message {_NOTICES.get(str(event.get('notice')), 'was processed')}.",
        )
    title = name.partition(".")[2].replace("_", " ").capitalize()
    return Step(at, name, title, f"{_MEANINGS.get(name, '')}{reason}".strip())


_NOTICES = {"failure": "could not be delivered", "delay": "is delayed", "success": "was delivered"}


def _attempt(event: Record) -> str:
    host = event.get("mx_host") or event.get("site") or "Local result"
    address = f" [{event['remote_ip']}]" if event.get("remote_ip") not in (None, host) else ""
    way = f" from {event['egress_source']}" if event.get("egress_source") else ""
    where = _AFTER.get(str(event.get("state")), "")
    told = f"{host}{address}{way}{f', {where}' if where else ''}: {reply_of(event)}"
    if event.get("tls_version"):
        told += f" ({event['tls_version']})"
    if event.get("next_attempt_at"):
        told += f". Next attempt: {when(event['next_attempt_at'])}"
    return f"{told}."


def _refusal(record: Record) -> Story:
    """Build the single-step trace of a rejected message, which has no ID."""
    who = ", ".join(str(record[name]) for name in ("helo", "peer_ip") if record.get(name))
    reason = f" {record['reason']}." if record.get("reason") not in (None, record.get("reply_text")) else ""
    code = " ".join(str(record[name]) for name in ("reply_code", "enhanced_code") if record.get(name))
    step = Step(moment_of(record), str(record.get("event")), f"Rejected with {code}", f"From {who}.{reason}", "lost")
    recipient, sender = str(record.get("forward_path") or ""), str(record.get("reverse_path") or "")
    subject, why = str(record.get("subject") or ""), str(record.get("reason") or record.get("reply_text") or "")
    answer = answer_of(
        Fate("refused", recipient, subject, step.at, reply_code=record.get("reply_code"), reply_text=why)
    )
    headline = f"Rejected with {code}: {record.get('reason')}."
    return Story("", subject, sender, recipient, "refused", headline, answer, [step])
