"""Our names, and those of the queues that delivery uses."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from mtaq.deliver import senders


@dataclass(frozen=True, slots=True, kw_only=True)
class DeliveryNames:
    """Our name, and the queues that delivery uses; ``None`` where the operator wants none.

    Attributes:
        ehlo_name: Gives our name for EHLO on a connection from this local IP (RFC 5321 §4.1.1.1).
        authserv_id: Our name in what ARC sets say (RFC 8601 §2.5); ``None`` for the one that took the message.
        outbox: Consumed; retries go back to it.
        dead: What cannot be understood.
        results: Every final result.
        retry: A copy of each transient result.
        dsn: Notices to senders.
        may_tell: Does the sender of a message with these properties get notices, where it names no queue for them?
        is_trusted: Whether a message with these properties may be signed with the stored DKIM keys.
        server_id: First part of the ids of notices.
        prefetch: Messages in flight at once (``rabbitmq-qos``).
    """

    ehlo_name: Callable[[str | None], str]
    outbox: str
    dead: str
    results: str | None = None
    success: str | None = None
    failure: str | None = None
    retry: str | None = None
    authserv_id: str | None = None
    dsn: str | None = None
    may_tell: Callable[[Mapping[str, Any]], bool] = lambda properties: True
    is_trusted: Callable[[Mapping[str, Any]], bool] = senders.is_trusted
    server_id: str = "mtaq"
    prefetch: int = 1000
