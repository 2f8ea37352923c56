"""The queue overview: depths, the retry schedule and dead letters."""

from __future__ import annotations

from collections import Counter
from datetime import UTC, datetime
from typing import Literal, NamedTuple

from mtaq.admin.diagnostics.health.scripts import MAX_INBOX_AGE_S
from mtaq.console.formatting import pluralize, spell_count
from mtaq.console.mail.digest import HOLD_CAUSES
from mtaq.console.queues.monitor import total_depth
from mtaq.console.schemas.common import Headline, Tone
from mtaq.console.schemas.traffic import DeadLetterGroup, DueBucket, QueueList, QueueSummary
from mtaq.console.snapshot import ConsoleState
from mtaq.console.stats.flow import (
    compute_inbox_in_rate,
    compute_out_rate,
    count_delayed_messages,
    estimate_inbox_age_s,
    get_oldest_age_s,
)
from mtaq.console.stats.site_names import display_name
from mtaq.model.amqp_headers import DEAD_REASON_HEADER
from mtaq.model.queue_message import QueueDepth, ScannedMessage, is_outbox_subqueue
from mtaq.model.script_decision import is_held

#: Bucket boundaries of the retry schedule. A final bucket holds everything later.
_DUE_MINUTES = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024)

#: The number of dead letters sampled for their reasons.
MAX_DEAD_LETTERS_SAMPLED = 1000

#: A consumer is falling behind if its queue grows by this much in a minute.
MIN_GROWTH = 100

QueueRole = Literal["inbox", "outbox", "waiting", "results", "dead", "other"]


class DeadLetterSample(NamedTuple):
    """The first messages in ``rabbitmq-dead``: the dead letters by reason, and the number of held messages."""

    groups: tuple[DeadLetterGroup, ...] = ()
    held_count: int = 0


def build_queue_list(state: ConsoleState, sample: DeadLetterSample, now: int) -> QueueList:
    """Return the status of all known queues."""
    queue_options = state.settings.queues
    rows: list[QueueSummary] = []
    for name, depth in state.queues.depths.items() if state.queues.unavailable_since is None else ():
        rows.append(row := _build_queue_row(state, name, depth, now))
        if row.role == "dead" and sample.held_count and not sample.groups:
            rows[-1] = row.model_copy(update={"tone": "held", "note": "Mail that your script holds"})
        if name == queue_options.rabbitmq_outbox:
            rows.append(_build_delayed_row(state, now))
    role_order = ("inbox", "outbox", "waiting", "results", "other", "dead")
    rows.sort(key=lambda row: role_order.index(row.role))
    return QueueList(
        headline=_build_headline(state, rows),
        queues=rows,
        due=_build_due_buckets(state),
        dead=list(sample.groups),
        held=sample.held_count,
    )


def _build_queue_row(state: ConsoleState, name: str, depth: QueueDepth | None, now: int) -> QueueSummary:
    queue_options, traffic_totals = state.settings.queues, state.traffic.all
    role, note = _describe_role(state, name)
    in_rate = compute_inbox_in_rate(state, now) if name == queue_options.rabbitmq_inbox and role == "inbox" else None
    if role == "results" and state.traffic.since:
        in_rate = traffic_totals.total("delivered", now, 60) + traffic_totals.total("failed", now, 60)
    outgoing_rate = compute_out_rate(state, name, in_rate)
    if role == "outbox" and state.traffic.since:
        outgoing_rate = sum(
            traffic_totals.total(event, now, 60) for event in ("delivered", "deferred", "failed", "held")
        )
    count = None if depth is None else depth.queued
    tone: Tone = "plain"
    if role == "dead" and count:
        tone = "lost"
    elif depth is not None and depth.ready and not depth.consumers:
        tone, note = "lost" if role in ("inbox", "outbox") else "later", "No consumers"
    elif depth is not None and depth.unacked:
        note += f", which holds {depth.unacked:,}"
    elif role == "inbox" and _is_opaque(depth):
        note += "; mtaq cannot tell how many it holds"
    is_inbox = name == queue_options.rabbitmq_inbox
    return QueueSummary(
        name=name, role=role, note=note, messages=count, in_per_minute=in_rate, out_per_minute=outgoing_rate,
        oldest_s=estimate_inbox_age_s(state, now) if is_inbox else get_oldest_age_s(depth, now),
        readers=None if depth is None else depth.consumers, trend=state.queues.trend(name), tone=tone,
    )  # fmt: skip


def _is_opaque(depth: QueueDepth | None) -> bool:
    return depth is not None and depth.unacked is None


def _describe_role(state: ConsoleState, name: str) -> tuple[QueueRole, str]:
    queue_options = state.settings.queues
    if name == queue_options.rabbitmq_outbox:
        return "outbox", "Consumed by delivery"
    if is_outbox_subqueue(name, queue_options.rabbitmq_outbox):
        return "other", "Consumed by delivery"
    if name == queue_options.rabbitmq_inbox:
        return "inbox", "Consumed by your script"
    if name == queue_options.rabbitmq_dead:
        return "dead", "No consumer required"
    if name == queue_options.rabbitmq_results:
        return "results", "Consumed by your application"
    return "other", "Consumed by your application"


def _build_delayed_row(state: ConsoleState, now: int) -> QueueSummary:
    """Combine the outbox's delay queues into one row."""
    oldest_at = min((site.oldest_at for site in state.history.digest.sites.values() if site.total), default=None)
    count = count_delayed_messages(state)
    return QueueSummary(
        name=f"{state.settings.queues.rabbitmq_outbox}, waiting", role="waiting", note="Retried automatically",
        messages=count, in_per_minute=None, out_per_minute=None,
        oldest_s=None if oldest_at is None or not count else int(now - oldest_at), readers=None, trend=[],
        tone="later" if count else "plain",
    )  # fmt: skip


def _build_headline(state: ConsoleState, rows: list[QueueSummary]) -> Headline:
    if not rows:
        return Headline(text=f"{state.broker_name()} is unavailable.", more=state.queues.last_error, tone="lost")
    count = count_delayed_messages(state) or 0
    delayed_text = f"{spell_count(count, 'message is', 'messages are')} queued for later delivery."
    digest = state.history.digest
    top_site = max(digest.sites, key=lambda site: digest.sites[site].total, default="")
    detail = f"The largest backlog is for {display_name(top_site)}." if top_site and count else ""
    for row in rows:
        if row.role != "dead" and row.messages and row.readers == 0:
            text = f"{pluralize(row.messages, 'message is', 'messages are')} in {row.name}, which has no consumer."
            return Headline(text=text, more=delayed_text if count else "", tone=row.tone)
    for row in rows:
        if row.role == "inbox" and (row.oldest_s or 0) > MAX_INBOX_AGE_S:
            return Headline(text="Your script is falling behind.", more=delayed_text, tone="later")
        is_growing = row.messages and (state.queues.growth(row.name) or 0) >= MIN_GROWTH
        if row.role in ("results", "other") and (is_growing or (row.oldest_s or 0) > MAX_INBOX_AGE_S):
            return Headline(text=f"The consumer of {row.name} is falling behind.", more=delayed_text, tone="later")
    if any(row.role == "inbox" and _is_opaque(state.queues.depths.get(row.name)) for row in rows):
        return Headline(
            text="mtaq cannot tell whether your script is keeping up.",
            more="It needs RabbitMQ's management API, or a script that uses mtaq.client.",
        )
    return Headline(
        text=f"Your consumers are keeping up. {delayed_text if count else ''}".strip(), more=detail, tone="gone"
    )


def _build_due_buckets(state: ConsoleState) -> list[DueBucket]:
    """Group waiting messages by due time and by whether they are deferred, held or scheduled."""
    due_counts = state.history.digest.due
    if not due_counts:
        return []
    buckets, start_minute = [], 0
    for end_minute in (*_DUE_MINUTES, None):
        counts: Counter[str] = Counter()
        for cause, counts_by_minute in due_counts.items():
            category = "held" if cause in HOLD_CAUSES else "scheduled" if cause == "scheduled" else "later"
            counts[category] += sum(
                minute_count
                for minute, minute_count in counts_by_minute.items()
                if start_minute <= minute and (end_minute is None or minute < end_minute)
            )
        buckets.append(
            DueBucket(
                within_s=None if end_minute is None else end_minute * 60,
                **{name: counts[name] for name in _DUE_CATEGORIES},
            )
        )
        start_minute = end_minute or start_minute
    return buckets


_DUE_CATEGORIES = ("later", "held", "scheduled")


async def group_dead_letters(state: ConsoleState) -> DeadLetterSample:
    """Group the messages in ``rabbitmq-dead`` by reason, most frequent first.

    Raises:
        BrokerError: The queue cannot be read.
    """
    name = state.settings.queues.rabbitmq_dead
    if not total_depth(state.queues.depths.get(name)):
        return DeadLetterSample()
    reason_counts: Counter[str] = Counter()
    held_count = 0

    def count_reason(message: ScannedMessage) -> None:
        nonlocal held_count
        if is_held(message.body):
            held_count += 1
        else:
            reason_counts[DEAD_REASON_HEADER.read_or(message.headers, "no reason is given")] += 1

    await state.queues.broker.scan(name, count_reason, limit=MAX_DEAD_LETTERS_SAMPLED)
    first_seen_by_reason = {
        str(note.fields.get("reason")): note.at
        for note in reversed(state.traffic.events)
        if note.event == "outbox.dead"
    }
    groups = tuple(
        DeadLetterGroup(
            reason=reason, messages=count,
            since=datetime.fromtimestamp(first_seen_by_reason[reason], UTC) if reason in first_seen_by_reason else None,
        )
        for reason, count in reason_counts.most_common()
    )  # fmt: skip
    return DeadLetterSample(groups, held_count)
