"""The client and envelope details that message checks need."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from mtaq.model.address import Address


@dataclass(frozen=True, slots=True, kw_only=True)
class Origin:
    """The client and envelope of a received message.

    Attributes:
        client_ip: The client's IP; ``None`` for spooled mail.
        client_name: The client's forward-confirmed reverse DNS name; empty if unknown.
        helo: The client's EHLO or HELO name.
        envelope: The envelope sender; ``None`` for the null sender.
        recipients: The envelope recipients.
        user: The authenticated user, if any.
        receiver: Our hostname in the session.
        queue_id: The message's ID in logs and queues.
        received_at: When the content was complete; timezone-aware.
    """

    client_ip: str | None
    client_name: str = ""
    helo: str
    envelope: Address | None
    recipients: tuple[str, ...] = ()
    user: str | None = None
    receiver: str
    queue_id: str = ""
    received_at: datetime
