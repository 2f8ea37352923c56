"""Response models for the page layout, dashboard, sites, queues and live events."""

from __future__ import annotations

from datetime import datetime
from typing import Any, Literal

from mtaq.console.schemas.common import Bar, Button, Chip, Headline, Rates, ResponseModel, Tone
from mtaq.console.schemas.rules import RuleRow


class InstanceState(ResponseModel):
    """One instance of mtaq."""

    name: str
    """The instance's `server-id`."""
    processes: int
    seen_at: datetime
    silent: bool
    """Whether the instance has not reported for several seconds."""


class Frame(ResponseModel):
    """The status and user information shown on every page."""

    node: str
    """The `server-id` of this instance."""
    at: datetime
    summary: str
    """A cluster summary, such as “2 hosts, 14 processes, healthy”."""
    tone: Tone
    instances: list[InstanceState]
    badges: dict[str, Chip]
    """Menu badges by page; pages without alerts are omitted."""
    user: str
    """The current user; empty when authentication is disabled."""
    role: Literal["view", "operate", "admin"]
    domains: list[str] | None
    """The domains that the user is restricted to; `None` if unrestricted."""
    trial_server: str | None = None
    """In trial mode, the test server that receives all mail: `smtp-sink-address`."""


class Alert(ResponseModel):
    """An alert that needs attention."""

    rule: str
    """Identifies the check and its subject; stable while the alert is active."""
    severity: Literal["error", "warning"]
    """`error` if mail has stopped."""
    tone: Tone
    title: str
    text: str
    fix: str
    """The next step, with commands in backticks."""
    since: datetime
    messages: int
    """The number of affected messages; 0 if unknown."""
    button: Button | None


class PipelineStage(ResponseModel):
    """One of the five stages of the mail pipeline."""

    name: Literal["received", "inbox", "script", "outbox", "delivered"]
    amount: int | None
    """`None` if unknown."""
    unit: Literal["a min", "wait"]
    note: str
    tone: Tone = "plain"


class SiteRow(ResponseModel):
    """A summary of a site (all domains that share a set of MX hosts)."""

    site: str
    """The site's MX hosts, or `@domain` until they are resolved."""
    name: str
    """The provider's name, if known."""
    hosts: str
    """The MX hosts in abbreviated form, such as `*.google.com`."""
    trend: list[int | None]
    """Messages delivered in each minute of the last hour."""
    per_minute: int
    first_try: float | None
    """The fraction of first attempts that succeeded in the last hour."""
    waiting: int | None
    oldest_s: int | None
    holds: Chip | None
    """The main cause of delays; `None` if no mail is waiting."""


class Dashboard(ResponseModel):
    """The dashboard: throughput, alerts and deferred mail."""

    at: datetime
    headline: Headline
    concerns: list[Alert]
    line: list[PipelineStage]
    rates: Rates
    waiting: int | None
    """The number of messages queued for a later attempt."""
    causes: list[Bar]
    """Waiting messages by cause. Those that the message history cannot explain are listed as `Unknown`."""
    due: list[Bar]
    """Waiting messages by time until the next attempt."""
    sites: list[SiteRow]
    """The sites with the most waiting messages."""
    sites_total: int


class SiteList(ResponseModel):
    """Sites with recent or waiting mail."""

    headline: Headline
    sites: list[SiteRow]
    total: int
    next: str | None
    """Cursor of the next page."""


class LimitUse(ResponseModel):
    """A delivery limit and its current usage."""

    limit: str
    used: float | None
    amount: float
    set_for: str
    """The scope of the throttle that sets the limit, or `every site` or `warm-up`."""
    source: str
    """The source IP with the highest usage; empty if unknown."""
    throttle: str
    """The throttle ID; empty if the limit does not come from a throttle."""
    full: bool


class ReplyGroup(ResponseModel):
    """SMTP replies that differ only in numbers and addresses."""

    code: int | None
    enhanced: str
    text: str
    tone: Tone
    meaning: str
    """The failure category; empty for successful replies."""
    count: int


class SiteSource(ResponseModel):
    """Delivery statistics for one source IP and site."""

    source: str
    name: str
    """The EHLO name; empty if the system hostname is used."""
    connections: int | None
    per_minute: int
    first_try: float | None
    standing: Chip
    warm_up: float | None
    """The fraction of today's warm-up cap that has been used; `None` without a warm-up."""


class SiteDetails(ResponseModel):
    """Delivery statistics, limits and pauses for one site."""

    headline: Headline
    row: SiteRow
    rates: Rates
    hour: dict[str, float | None]
    """Figures for the last hour: `delivered`, `deferred`, `failed` and `first_try`."""
    limits: list[LimitUse]
    replies: list[ReplyGroup]
    sources: list[SiteSource]
    pauses: list[RuleRow]
    """The pauses that apply to all mail for the site."""


class QueueSummary(ResponseModel):
    """The status of one queue."""

    name: str
    role: Literal["inbox", "outbox", "waiting", "results", "dead", "other"]
    note: str
    """A description of the queue's consumer."""
    messages: int | None
    in_per_minute: int | None
    out_per_minute: int | None
    oldest_s: int | None
    readers: int | None
    trend: list[int | None]
    tone: Tone = "plain"


class DueBucket(ResponseModel):
    """Waiting messages that are due in the same time range."""

    within_s: int | None
    """The end of the range in seconds from now; `None` for the last, open-ended range."""
    later: int
    held: int
    scheduled: int


class DeadLetterGroup(ResponseModel):
    """Dead letters with the same reason."""

    reason: str
    messages: int
    since: datetime | None


class QueueList(ResponseModel):
    """Queue depths, the retry schedule and dead letters."""

    headline: Headline
    queues: list[QueueSummary]
    due: list[DueBucket]
    dead: list[DeadLetterGroup]
    held: int
    """How many of the first 1,000 messages in the dead-letter queue are held by a script. `dead` leaves them out."""


class QueuedMessage(ResponseModel):
    """A preview of a queued message."""

    id: str
    """The message ID; empty if it has none."""
    subject: str
    facts: dict[str, str]
    """Details such as `from`, `to`, `received`, `why here` and `last` (the last attempt)."""
    text: str | None
    """The message body; `None` for read-only users."""
    properties: dict[str, Any] | None
    """The message's JSON without content and secrets; `None` for read-only users or if it is too large."""
    is_cut: bool
    """Whether the preview is truncated."""
    held_copy_id: str | None
    """The ID with which to release or reject the message, if a script holds it."""


class QueueMessages(ResponseModel):
    """A preview of the first messages in a queue."""

    queue: str
    headline: Headline
    messages: list[QueuedMessage]
    command: str
    """The equivalent CLI command."""


class TailBatch(ResponseModel):
    """One second of live events."""

    at: datetime
    lines: list[dict[str, Any]]
    """Up to 200 events, in the format of the log event reference."""
    matched: int
    """The number of events that matched the query."""
    seen: int
    """The total number of events."""
