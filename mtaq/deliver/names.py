"""Hostnames and queue names used by the delivery worker."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from mtaq.deliver import senders


@dataclass(frozen=True, slots=True, kw_only=True)
class DeliveryNames:
    """Hostnames and queue names for delivery; a disabled queue is ``None``.

    Attributes:
        ehlo_name: Returns the EHLO hostname for a local IP (RFC 5321 §4.1.1.1).
        authserv_id: Our ID in ARC sets (RFC 8601 §2.5); defaults to the host that received the message.
        outbox: The queue to consume; retries return to it.
        dead: Receives invalid messages.
        inbox: The queue that scripts read, unless they name another.
        results: Receives every final result.
        retry: Receives a copy of each transient result.
        dsn: Receives bounces and other DSNs.
        may_bounce: Returns whether to send DSNs for a message that names no DSN queue, given its properties.
        is_trusted: Returns whether a message may be signed with the stored DKIM keys, given its properties.
        server_id: Prefix of DSN message IDs.
        prefetch: Maximum number of messages in flight (``rabbitmq-qos``).
    """

    ehlo_name: Callable[[str | None], str]
    outbox: str
    dead: str
    inbox: str | None = None
    results: str | None = None
    success: str | None = None
    failure: str | None = None
    retry: str | None = None
    authserv_id: str | None = None
    dsn: str | None = None
    may_bounce: Callable[[Mapping[str, Any]], bool] = lambda properties: True
    is_trusted: Callable[[Mapping[str, Any]], bool] = senders.is_trusted
    server_id: str = "mtaq"
    prefetch: int = 1000
