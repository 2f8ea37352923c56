"""Response models for inbound SMTP clients."""

from __future__ import annotations

from datetime import datetime

from mtaq.console.schemas.common import Headline, ResponseModel


class OpenSession(ResponseModel):
    """An open inbound SMTP session."""

    client: str
    helo: str
    """The client's HELO name; empty if not sent yet."""
    since: datetime
    messages: int
    """The number of messages accepted in this session."""
    state: str
    """`idle`, `busy`, or `content` while message data is being received."""
    tls: str | None


class RejectedClient(ResponseModel):
    """A client that was rejected in the last hour."""

    client: str
    """The client's IP address; empty if there were too many clients to track individually."""
    reason: str
    times: int
    last_at: datetime
    block: str | None
    """The ID of the block that applies to the client, if any."""


class ClientList(ResponseModel):
    """Connected and recently rejected clients."""

    headline: Headline
    sessions: list[OpenSession] | None
    """The sessions with the most messages; `None` if the relay is not responding."""
    sessions_total: int | None
    refused: list[RejectedClient]
    refused_total: int
