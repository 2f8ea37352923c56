"""Repair the headers of mail from the operator's own devices and scripts (``smtp-repair``).

Mail with a DKIM signature is never restructured, because that would break the signature.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from mtaq.model.address import address_parts
from mtaq.protocols.mime.received import build_missing_headers
from mtaq.protocols.mime.tidy import find_missing_blank_line, merge_recipient_headers
from mtaq.protocols.smtp.grammar import to_a_label_domain
from mtaq.receive.message import ReceivedMessage, SessionContext

_needs_no_quotes = re.compile(r'[^][\s"(),:;<>@\\]+|"(?:[^"\\]|\\.)*"').fullmatch


def insert_blank_line(message: ReceivedMessage, context: SessionContext, header_names: Sequence[bytes]) -> bool:
    """Insert the blank line between the headers and the body if it is missing, and return whether it was."""
    if not _may_restructure("blank-line", context, header_names):
        return False
    offset = find_missing_blank_line(message.content)
    if offset is None:
        return False
    if message.key is None:
        message.content = b"\r\n".join((message.content[:offset], memoryview(message.content)[offset:]))
    else:  # the rest is in the store, where it now counts as the body
        message.content, message.key = message.content[:offset] + b"\r\n", message.key._replace(header_bytes=offset)
    message.repaired += ("blank-line",)
    return True


def merge_repeated_recipients(message: ReceivedMessage, context: SessionContext, header_names: Sequence[bytes]) -> None:
    """Merge repeated To and Cc headers, which large mailbox providers reject."""
    if _may_restructure("to", context, header_names):
        message.content = merge_recipient_headers(message.content)
        message.repaired += ("to",)


def build_missing_from(message: ReceivedMessage, context: SessionContext, header_names: Sequence[bytes]) -> bytes:
    """Return a From header that names the envelope sender, or nothing if no header is to be added."""
    if b"from" in header_names or not _may_restructure("from", context, header_names):
        return b""
    sender = address_parts(message.envelope or "MAILER-DAEMON")
    local_part = sender["local"]
    if not _needs_no_quotes(local_part):
        local_part = '"' + local_part.replace("\\", "\\\\").replace('"', '\\"') + '"'
    return f"From: {local_part}@{to_a_label_domain(sender['domain'] or context.hostname)}\r\n".encode()


def add_missing_headers(message: ReceivedMessage, context: SessionContext, header_names: Sequence[bytes]) -> None:
    """Add missing From, Date and Message-ID headers (RFC 6409 §8), which large mailbox providers require."""
    if not _is_own_client(context):
        return
    message_id = f"{message.transaction_id}@{context.hostname}"
    missing_headers = {"from": build_missing_from(message, context, header_names)} | build_missing_headers(
        message.content, header_names, now=message.received_at, message_id=message_id
    )
    for name, line in missing_headers.items():
        if line and name in context.policy.options.smtp_repair:
            message.added_headers += line
            message.repaired += (name,)


def _may_restructure(repair: str, context: SessionContext, header_names: Sequence[bytes]) -> bool:
    is_enabled = repair in context.policy.options.smtp_repair
    return is_enabled and b"dkim-signature" not in header_names and _is_own_client(context)


def _is_own_client(context: SessionContext) -> bool:
    connection = context.connection
    return context.spool is not None or context.policy.is_internal_client(
        connection.remote_ip, authenticated=connection.user is not None
    )
