"""Response models for message search and traces."""

from __future__ import annotations

from datetime import datetime
from typing import Any, Literal

from mtaq.console.schemas.common import Headline, ResponseModel, Tone


class Token(ResponseModel):
    """A parsed search term."""

    word: Literal["to", "from", "site", "tag", "event", "code", "since", "id", "subject", "text"]
    value: str
    hides: bool = False


class MessageRow(ResponseModel):
    """A message to one recipient, with its delivery status."""

    id: str
    """The message ID, based on the ID in the 250 reply."""
    recipient: str
    at: datetime
    """When the message was received or first attempted."""
    subject: str | None
    sender: str
    site: str
    outcome: Literal["delivered", "waiting", "failed", "refused"]
    answer: str
    """A short status, such as “Accepted by mx1.example.com” or “Rejected: mailbox full”."""
    tone: Tone
    duration_s: float | None
    """Seconds between the first and the latest event."""
    attempts: int
    tags: list[str]
    size_bytes: int | None
    client_ip: str
    for_whoever_asks: str
    """A non-technical explanation to send to the customer."""


class MessageList(ResponseModel):
    """Messages that match a query, newest first."""

    headline: Headline
    query: str
    tokens: list[Token]
    counts: dict[str, int]
    """Message counts for `all`, `delivered`, `waiting`, `failed` and `refused`."""
    rows: list[MessageRow]
    next: str | None
    took_s: float
    kept_since: datetime | None
    """The time of the oldest message in the history; `None` if it is empty."""
    hints: list[str]
    """Suggested queries, if there were no matches."""


class TimeSpan(ResponseModel):
    """The time that a message spent in one stage."""

    text: str
    seconds: float
    tone: Tone = "plain"


class StoryStep(ResponseModel):
    """One step in a message trace."""

    at: datetime
    title: str
    text: str
    tone: Tone = "plain"
    attempt: int | None = None
    """The attempt number, which can be used to fetch the SMTP transcript."""
    changes: dict[str, Any] | None = None
    """The new values of properties changed by the consumer script."""


class MessageStory(ResponseModel):
    """The full trace of a message."""

    headline: Headline
    message: MessageRow
    spans: list[TimeSpan]
    steps: list[StoryStep]


class DialogueLine(ResponseModel):
    """A line of an SMTP session."""

    ms: int
    """Milliseconds since the attempt began."""
    side: Literal["theirs", "ours", "note"]
    text: str


class Dialogue(ResponseModel):
    """The SMTP transcript of one delivery attempt."""

    id: str
    attempt: int
    lines: list[DialogueLine]
    """Empty if the transcript was not retained; `note` explains why."""
    note: str = ""
