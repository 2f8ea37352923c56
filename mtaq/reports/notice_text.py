"""The human-readable part of a DSN (RFC 3464 §2.1).

It states what happened, why, and what the sender can do. Untrusted text is flattened to one line and truncated so that
it cannot pass for our own.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator, Sequence
from datetime import datetime

from mtaq.mime.words import decode_words
from mtaq.reports.fields import first, group_of
from mtaq.reports.notice import Kind, Original, RecipientStatus

_WIDTH = 72
_QUOTED_MAX = 600
_SUBJECT_MAX = 150

#: Whitespace, control characters, Unicode line separators, bidirectional overrides and lone surrogates.
_UNSHOWN = re.compile("[\\s\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]+")

_SUBJECTS: dict[Kind, str] = {
    "failure": "Your message could not be delivered",
    "delay": "Your message is delayed",
    "success": "Your message was delivered",
}

_BEGIN: dict[Kind, str] = {
    "failure": "Sorry, your message could not be delivered to {whom} below. This is a permanent failure; no "
    "further attempts will be made.",
    "delay": "Your message has not yet been delivered to {whom} below. This is only a warning: we will keep "
    "trying, and you do not need to resend it.",
    "success": "This is the delivery notification that you requested.",
}

#: Descriptions of enhanced status codes, without the class digit (RFC 3463 §3).
_MEANINGS = {
    "1.1": "This mailbox does not exist. Check the address for typos.",
    "1.2": "This domain could not be found. Check the address for typos.",
    "1.3": "This is not a valid email address.",
    "1.6": "This mailbox has moved. Ask the recipient for their new address.",
    "1.10": "This domain does not accept email.",
    "2.1": "The recipient's mailbox is disabled.",
    "2.2": "The recipient's mailbox is full.",
    "2.3": "The message is too large for the recipient's mailbox.",
    "3.4": "The message is too large. Try removing attachments.",
    "4.1": "The recipient's mail server is not responding.",
    "4.2": "The connection to the recipient's mail server was interrupted.",
    "4.4": "No mail server could be found for this domain.",
    "4.6": "The message was caught in a mail loop.",
    "4.7": "The message could not be delivered within the time limit.",
    "6.7": "The recipient's mail server does not support internationalized addresses (SMTPUTF8).",
    "7.1": "The message was blocked by a delivery policy.",
    "7.10": "The recipient's mail server does not provide the required encryption.",
}
_DONE = {
    "delivered": "Delivered to the recipient's mailbox.",
    "relayed": "Relayed to {host}. You will not receive a confirmation of final delivery.",
    "expanded": "Forwarded to multiple addresses. You will not receive further confirmations.",
}


def notice_subject(kind: Kind, recipients: Sequence[RecipientStatus]) -> str:
    """Return the subject, which says "delivered" only if the message reached every mailbox."""
    if kind == "success" and any(one.action != "delivered" for one in recipients):
        return "Your message was relayed"
    return _SUBJECTS[kind]


def shown(text: str, limit: int = _QUOTED_MAX) -> str:
    """Flatten *text* to one line, remove invisible characters, and truncate it to *limit*."""
    line = _UNSHOWN.sub(" ", text).strip()
    return line if len(line) <= limit else line[: limit - 1] + "…"


def notice_text(kind: Kind, original: Original, recipients: Sequence[RecipientStatus], hostname: str) -> str:
    """Return the human-readable text, with LF line endings."""
    whom = "the recipient" if len(recipients) == 1 else "the recipients"
    paragraphs = [
        _filled(f"This is the mail system at {shown(hostname)}."),
        _filled(_BEGIN[kind].format(whom=whom)),
        *("\n".join(_about(recipient)) for recipient in recipients),
        "\n".join(_message(original)),
    ]
    if kind == "failure":
        paragraphs.append(_filled("If you need help, forward this report to your email administrator."))
    return "\n\n".join(paragraph for paragraph in paragraphs if paragraph) + "\n"


def _about(recipient: RecipientStatus) -> Iterator[str]:
    yield f"  {shown(recipient.recipient)}"
    for text in _what(recipient):
        yield _filled(text, indent="      ")


def _what(recipient: RecipientStatus) -> Iterator[str]:
    host = shown(recipient.remote_mta) if recipient.remote_mta else "the recipient's mail server"
    if recipient.action in _DONE:
        yield _DONE[recipient.action].format(host=host)
        return
    if meaning := _MEANINGS.get(recipient.status.partition(".")[2]):
        yield meaning
    if recipient.explanation:
        yield f"Details: {shown(recipient.explanation)}"
    if recipient.diagnostic:
        yield f"{host} said: {shown(recipient.diagnostic)}"
    yield f"Status code: {shown(recipient.status)}"
    if recipient.action == "delayed" and recipient.will_retry_until is not None:
        yield f"We will keep trying until {_time(recipient.will_retry_until)}."


def _message(original: Original) -> Iterator[str]:
    """Identify the original message by the headers that its sender will recognize."""
    header = group_of(original.content)
    rows = [("Subject", "subject"), ("Date", "date"), ("Message-ID", "message-id"), ("To", "to")]
    found = [(label, first(header, name)) for label, name in rows]
    lines = [f"  {label}: {shown(decode_words(value), _SUBJECT_MAX)}" for label, value in found if value]
    if original.arrived_at is not None:
        lines.append(f"  Received: {_time(original.arrived_at)}")
    if lines:
        yield "Original message:"
        yield ""
        yield from lines


def _time(at: datetime) -> str:
    return f"{at:%Y-%m-%d %H:%M} {at.tzname() or 'UTC'}"


def _filled(text: str, indent: str = "") -> str:
    return textwrap.fill(
        text, _WIDTH, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False, break_long_words=True
    )
