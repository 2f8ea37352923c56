"""Inputs for composing a DSN: the original message and the status of its recipients.

ENVID and ORCPT are decoded. Values are untrusted; ``dsn_compose`` sanitizes them.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal

DsnType = Literal["failure", "delay", "success"]
"""DSN types, named after the NOTIFY keywords (RFC 3461 §4.1)."""

DsnAction = Literal["failed", "delayed", "delivered", "relayed", "expanded"]
"""Values of the Action field (RFC 3464 §2.3.3)."""

Ret = Literal["FULL", "HDRS"]
"""Values of the RET parameter (RFC 3461 §4.3)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OriginalMessage:
    """The message that a DSN reports on.

    Attributes:
        envelope: The envelope sender, who receives the DSN; never empty.
        content: The message content.
        ret: Whether to return the full message or only its headers.
        envelope_id: The decoded ENVID, if any.
        arrived_at: When the message was received; timezone-aware.
        received_from: The client's EHLO name, if known.
        smtputf8: Whether the sender used SMTPUTF8 and can receive an internationalized DSN.
    """

    envelope: str
    content: bytes = field(repr=False)
    ret: Ret = "HDRS"
    envelope_id: str | None = None
    arrived_at: datetime | None = None
    received_from: str | None = None
    smtputf8: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RecipientStatus:
    """The delivery status of one recipient.

    Attributes:
        recipient: The envelope recipient.
        action: The DSN action.
        status: An enhanced status code (RFC 3463) whose class matches the action.
        original_recipient: The decoded ORCPT with its type, such as ``rfc822;user@example.test``.
        diagnostic: The remote server's reply, if any.
        remote_mta: The remote server's hostname.
        explanation: Our own description of the failure, without a final period.
        last_attempt_at: When the last attempt ended; timezone-aware.
        will_retry_until: When a delayed message expires.
    """

    recipient: str
    action: DsnAction
    status: str
    original_recipient: str | None = None
    diagnostic: str | None = None
    remote_mta: str | None = None
    explanation: str | None = None
    last_attempt_at: datetime | None = None
    will_retry_until: datetime | None = None
