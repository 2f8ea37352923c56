"""The human-readable part of a DSN (RFC 3464 §2.1).

It states what happened, why, and what the sender can do. Untrusted text is flattened to one line and truncated so that
it cannot be mistaken for text written by mtaq.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator, Sequence
from datetime import datetime

from mtaq.protocols.mime.words import decode_words
from mtaq.protocols.reports.dsn_input import DsnType, OriginalMessage, RecipientStatus
from mtaq.protocols.reports.fields import get_first_value, parse_group

_LINE_WIDTH = 72
_MAX_QUOTED_CHARS = 600
_MAX_SUBJECT_CHARS = 150

#: Whitespace, control characters, Unicode line separators, bidirectional overrides and lone surrogates.
_UNPRINTABLE_CHARS = re.compile("[\\s\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]+")

_SUBJECTS: dict[DsnType, str] = {
    "failure": "Your message could not be delivered",
    "delay": "Your message is delayed",
    "success": "Your message was delivered",
}

_INTRODUCTIONS: dict[DsnType, str] = {
    "failure": "Sorry, your message could not be delivered to {whom} below. This is a permanent failure; no "
    "further attempts will be made.",
    "delay": "Your message has not yet been delivered to {whom} below. This is only a warning: we will keep "
    "trying, and you do not need to resend it.",
    "success": "This is the delivery notification that you requested.",
}

#: Descriptions of enhanced status codes, without the class digit (RFC 3463 §3).
_STATUS_DESCRIPTIONS = {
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
_SUCCESS_TEXTS = {
    "delivered": "Delivered to the recipient's mailbox.",
    "relayed": "Relayed to {host}. You will not receive a confirmation of final delivery.",
    "expanded": "Forwarded to multiple addresses. You will not receive further confirmations.",
}


def format_dsn_subject(dsn_type: DsnType, recipients: Sequence[RecipientStatus]) -> str:
    """Return the subject, which says "delivered" only if the message reached every mailbox."""
    if dsn_type == "success" and any(recipient.action != "delivered" for recipient in recipients):
        return "Your message was relayed"
    return _SUBJECTS[dsn_type]


def sanitize_text(text: str, limit: int = _MAX_QUOTED_CHARS) -> str:
    """Flatten *text* to one line, remove invisible characters, and truncate it to *limit* characters."""
    line = _UNPRINTABLE_CHARS.sub(" ", text).strip()
    return line if len(line) <= limit else line[: limit - 1] + "…"


def format_dsn_text(
    dsn_type: DsnType, original: OriginalMessage, recipients: Sequence[RecipientStatus], hostname: str
) -> str:
    """Return the human-readable text, with LF line endings."""
    addressee = "the recipient" if len(recipients) == 1 else "the recipients"
    paragraphs = [
        _wrap(f"This is the mail system at {sanitize_text(hostname)}."),
        _wrap(_INTRODUCTIONS[dsn_type].format(whom=addressee)),
        *("\n".join(_format_recipient(recipient)) for recipient in recipients),
        "\n".join(_describe_original(original)),
    ]
    if dsn_type == "failure":
        paragraphs.append(_wrap("If you need help, forward this report to your email administrator."))
    return "\n\n".join(paragraph for paragraph in paragraphs if paragraph) + "\n"


def _format_recipient(recipient: RecipientStatus) -> Iterator[str]:
    yield f"  {sanitize_text(recipient.recipient)}"
    for text in _describe_status(recipient):
        yield _wrap(text, indent="      ")


def _describe_status(recipient: RecipientStatus) -> Iterator[str]:
    host = sanitize_text(recipient.remote_mta) if recipient.remote_mta else "the recipient's mail server"
    if recipient.action in _SUCCESS_TEXTS:
        yield _SUCCESS_TEXTS[recipient.action].format(host=host)
        return
    if meaning := _STATUS_DESCRIPTIONS.get(recipient.status.partition(".")[2]):
        yield meaning
    if recipient.explanation:
        yield f"Details: {sanitize_text(recipient.explanation)}"
    if recipient.diagnostic:
        yield f"{host} said: {sanitize_text(recipient.diagnostic)}"
    yield f"Status code: {sanitize_text(recipient.status)}"
    if recipient.action == "delayed" and recipient.will_retry_until is not None:
        yield f"We will keep trying until {_format_time(recipient.will_retry_until)}."


def _describe_original(original: OriginalMessage) -> Iterator[str]:
    """Identify the original message by the headers that its sender will recognize."""
    header = parse_group(original.content)
    labeled_headers = [("Subject", "subject"), ("Date", "date"), ("Message-ID", "message-id"), ("To", "to")]
    values = [(label, get_first_value(header, name)) for label, name in labeled_headers]
    lines = [f"  {label}: {sanitize_text(decode_words(value), _MAX_SUBJECT_CHARS)}" for label, value in values if value]
    if original.arrived_at is not None:
        lines.append(f"  Received: {_format_time(original.arrived_at)}")
    if lines:
        yield "Original message:"
        yield ""
        yield from lines


def _format_time(timestamp: datetime) -> str:
    return f"{timestamp:%Y-%m-%d %H:%M} {timestamp.tzname() or 'UTC'}"


def _wrap(text: str, indent: str = "") -> str:
    return textwrap.fill(
        text,
        _LINE_WIDTH,
        initial_indent=indent,
        subsequent_indent=indent,
        break_on_hyphens=False,
        break_long_words=True,
    )
