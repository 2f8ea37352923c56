"""Strict extraction of recipients from ``To``, ``Cc`` and ``Bcc``, for sending (RFC 5322 §3.6.3).

Unlike ``mtaq.protocols.mime.addresses``, this raises an error rather than skip anything, since a skipped recipient
would silently lose mail. The caller validates the addresses.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from mtaq.protocols.mime.addresses import ADDRESS_TOKEN
from mtaq.protocols.mime.headers import Field, iter_fields
from mtaq.protocols.mime.words import decode_header_bytes

RECIPIENT_FIELDS = (b"to", b"cc", b"bcc")
_RESENT_PREFIX = b"resent-"

_is_complete_quoted_string = re.compile(r'"(?:[^"\\]++|\\.)*+"', re.DOTALL).fullmatch
_is_address_like = re.compile(r"[^\s@]+@[^\s@]+").fullmatch


def extract_recipients(content: bytes) -> list[str]:
    """Return all recipients in ``To``, ``Cc`` and ``Bcc``, or in the ``Resent-`` headers if there are any.

    Raises:
        ValueError: A header is ambiguous.
    """
    headers = list(iter_fields(content, unlimited=True))
    resent_fields = [field for field in headers if field.name.lower().startswith(_RESENT_PREFIX)]
    return recipients_from_headers(
        [field._replace(name=field.name[len(_RESENT_PREFIX) :]) for field in resent_fields] or headers
    )


def recipients_from_headers(headers: Iterable[Field]) -> list[str]:
    """Return the recipients in *headers*, without display names, comments or group names.

    Raises:
        ValueError: A quote or comment is not closed.
    """
    return [
        recipient
        for field in headers
        if field.name.lower() in RECIPIENT_FIELDS
        for recipient in parse_mailboxes(decode_header_bytes(field.value))
    ]


def parse_mailboxes(value: str) -> list[str]:
    """Return the mailboxes in an address header, including those without a domain.

    Raises:
        ValueError: A quote or comment is not closed.
    """
    mailboxes: list[str] = []
    text, angle_addresses, comment_depth = "", list[str](), 0
    for match in ADDRESS_TOKEN.finditer(value):
        kind = match.lastgroup
        if kind == "open" or kind == "close":
            comment_depth = max(0, comment_depth + (1 if kind == "open" else -1))
        elif comment_depth:
            continue
        elif kind == "angle":
            angle_addresses.append(match[0][1:-1].strip())
        elif kind == "group":
            if _is_address_like(text.strip()):  # a stray colon, not a group name
                mailboxes.append(text.strip())
            text = ""
        elif kind == "end":
            mailboxes += angle_addresses or [text.strip()]
            text, angle_addresses = "", []
        elif kind == "quoted" and not _is_complete_quoted_string(match[0]):
            raise ValueError(f"a quoted string is not closed: {match[0][:80]!r}")
        else:
            text += match[0]
    if comment_depth:
        raise ValueError(f"a parenthesized comment is not closed: {value[:80]!r}")
    mailboxes += angle_addresses or [text.strip()]
    return [mailbox for mailbox in mailboxes if mailbox]
