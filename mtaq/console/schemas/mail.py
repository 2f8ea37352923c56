"""Response models for message search and traces."""

from __future__ import annotations

from datetime import datetime
from typing import Any, Literal

from pydantic import Field

from mtaq.console.schemas.common import DEPRECATED, Headline, ResponseModel, Tone
from mtaq.console.schemas.rules import Effect

Status = Literal[
    "awaiting_script", "queued", "scheduled", "held", "deferred", "cancelling", "delivered", "failed", "suppressed",
    "duplicate", "dropped", "dead_letter", "cancelled", "purged", "rejected", "consumed", "unknown", "awaiting_release",
    "discarded", "rejected_by_script",
]  # fmt: skip
MessageAction = Literal["retry", "cancel", "resend", "suppress"]


class Token(ResponseModel):
    """A parsed search term."""

    word: Literal[
        "to", "from", "site", "tag", "event", "code", "since", "until", "id", "message-id", "subject", "user", "text"
    ]
    value: str
    hides: bool = False


class MessageRow(ResponseModel):
    """One copy of a message, with its delivery status."""

    id: str
    """The message ID, based on the ID in the 250 reply. A script's copies share it."""
    copy_id: str
    """The ID of this copy, which works wherever a message ID does."""
    parent_copy_id: str | None
    """The copy that a script or a resend made this one from."""
    recipient: str
    at: datetime
    """When the message was received or first attempted."""
    subject: str | None
    sender: str
    site: str
    outcome: Literal["delivered", "waiting", "failed", "refused", "consumed", "unknown"]
    """The group that `status` belongs to."""
    status: Status
    feedback: list[Literal["bounce", "complaint", "unsubscribe"]]
    """Verified feedback that arrived after delivery. A late bounce also changes `status` to `failed`."""
    hold_reason: str | None
    """Why a `held` message is waiting: `pause`, `throttle`, `full`, `warm-up`, `storage`, `database` or `source-ip`."""
    updated_at: datetime
    """When the status last changed."""
    next_attempt_at: datetime | None
    """`None` if no attempt is planned, as during a pause."""
    reply_code: int | None
    """The SMTP code of the latest attempt or rejection."""
    enhanced_code: str | None
    reply_text: str | None
    mx_host: str | None
    source_ip: str | None
    header_message_id: str | None
    """The `Message-ID` header, without angle brackets."""
    actions: list[MessageAction]
    """The actions that apply to the message now."""
    answer: str
    """A short status, such as “Accepted by mx1.example.com” or “Rejected: mailbox full”."""
    tone: Tone
    duration_s: float | None
    """Seconds between the first and the latest event."""
    attempts: int
    tags: list[str]
    size_bytes: int | None
    client_ip: str
    customer_reply: str
    """A non-technical explanation to send to the customer."""
    for_whoever_asks: str = Field(json_schema_extra=DEPRECATED)
    """Deprecated; use `customer_reply`."""


class MessageList(ResponseModel):
    """Messages that match a query, newest first."""

    headline: Headline
    query: str
    tokens: list[Token]
    counts: dict[str, int]
    """Message counts for `all`, `delivered`, `waiting`, `failed`, `refused` and, if any, `consumed` and `unknown`."""
    truncated_counts: list[str]
    """The keys of `counts` that are lower bounds, because counting stopped early."""
    rows: list[MessageRow]
    next: str | None
    """The `cursor` of the next page. Follow it until it is `None`, even if a page is empty."""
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


class TraceRow(ResponseModel):
    """One step in a message trace."""

    at: datetime
    title: str
    text: str
    tone: Tone = "plain"
    attempt: int | None = None
    """The attempt number, which can be used to fetch the SMTP transcript."""
    changes: dict[str, Any] | None = None
    """The new values of properties changed by the consumer script."""


class TraceDetails(ResponseModel):
    """The full trace of a message."""

    headline: Headline
    message: MessageRow
    spans: list[TimeSpan]
    steps: list[TraceRow]


class TranscriptLine(ResponseModel):
    """A line of an SMTP session."""

    ms: int
    """Milliseconds since the attempt began."""
    side: Literal["theirs", "ours", "note"]
    text: str
    is_deciding: bool = False
    """Whether this line decided the attempt."""


class Transcript(ResponseModel):
    """The SMTP transcript of one delivery attempt."""

    id: str
    attempt: int
    lines: list[TranscriptLine]
    """Empty if the transcript was not retained; `note` explains why."""
    note: str = ""


class MessageHeader(ResponseModel):
    """A header field, unfolded and decoded."""

    name: str
    value: str


class MessageHeaders(ResponseModel):
    """The headers of a queued message."""

    id: str
    queue: str
    headers: list[MessageHeader]


class CancelResult(ResponseModel):
    """What a cancel request did, or would do, to one message."""

    id: str
    recipient: str
    result: Literal["cancelled", "deleted", "consumed", "unconfirmed", "not_queued"]
    """`deleted`: a dead letter. `consumed`: a script took it. `unconfirmed`: it is in no queue. These two are cancelled
    unless an attempt has begun."""
    copy_id: str


class ResendEffect(Effect):
    """The result of a resend, or its preview."""

    skipped: int
    """How many messages were left out because a script did not pass them, or an operator stopped them."""


class CancelEffect(Effect):
    """The result of a cancel request, or its preview in a dry run."""

    count: int
    """The number of messages cancelled or deleted."""
    results: list[CancelResult]
    cutoff: datetime
    """Mail that arrived later is not affected. Pass on the cutoff of a dry run to cancel only what it counted."""
    may_match_more: bool
    """Whether workers or scripts may be holding further messages, which are cancelled but could not be counted."""
