"""The queue overview: depths, the retry schedule and dead letters."""

from __future__ import annotations

from collections import Counter
from datetime import UTC, datetime
from typing import Literal

from mtaq.console.answers import DeadGroup, DueBucket, Headline, QueueAnswer, QueueList, Tone
from mtaq.console.concerns import inbox_age
from mtaq.console.known import Known
from mtaq.console.mail_digest import HELD
from mtaq.console.now import waiting_messages
from mtaq.console.queue_watch import waiting
from mtaq.console.site_names import spoken
from mtaq.console.words import begin, count
from mtaq.model.parcel import Depth, Waiting

#: Bucket boundaries of the retry schedule. A final bucket holds everything later.
_DUE = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024)

#: The number of dead letters sampled for their reasons.
MOST_DEAD = 1000

Role = Literal["inbox", "outbox", "waiting", "results", "dead", "other"]


def answer_queues(known: Known, dead: list[DeadGroup], now: int) -> QueueList:
    """Return the status of all configured queues. *dead* holds the dead letters grouped by reason."""
    names = known.settings.queues
    rows: list[QueueAnswer] = []
    for name, depth in known.queues.depths.items():
        rows.append(_queue(known, name, depth, now))
        if name == names.rabbitmq_outbox:
            rows.append(_delayed(known, depth, now))
    order = ("inbox", "outbox", "waiting", "results", "other", "dead")
    rows.sort(key=lambda row: order.index(row.role))
    return QueueList(headline=_headline(known, rows), queues=rows, due=_due(known), dead=dead)


def _queue(known: Known, name: str, depth: Depth | None, now: int) -> QueueAnswer:
    names, growth = known.settings.queues, known.queues.growth(name)
    role, note = _role(known, name)
    total = known.traffic.all
    came_in = {
        "inbox": total.total("received", now, 60),
        "results": total.total("delivered", now, 60) + total.total("failed", now, 60),
    }.get(role)
    went_out = None if came_in is None or growth is None else max(0, came_in - growth)
    if role == "outbox":
        went_out = sum(total.total(event, now, 60) for event in ("delivered", "deferred", "failed", "held"))
        came_in = (
            None
            if growth is None
            else max(0, growth + total.total("delivered", now, 60) + total.total("failed", now, 60))
        )
    ready = None if depth is None else depth.ready
    tone: Tone = "plain"
    if role == "dead" and ready:
        tone = "lost"
    elif role == "inbox" and ready and depth is not None and not depth.consumers:
        tone, note = "lost", "No consumers"
    return QueueAnswer(
        name=name, role=role, note=note, messages=ready, in_per_minute=came_in, out_per_minute=went_out,
        oldest_s=inbox_age(known, now) if name == names.rabbitmq_inbox else None,
        readers=None if depth is None else depth.consumers, trend=known.queues.trend(name), tone=tone,
    )  # fmt: skip


def _role(known: Known, name: str) -> tuple[Role, str]:
    names = known.settings.queues
    if name == names.rabbitmq_outbox:
        return "outbox", "Consumed by delivery"
    if name == names.rabbitmq_inbox:
        return "inbox", "Consumed by your script"
    if name == names.rabbitmq_dead:
        return "dead", "No consumer required"
    if name == names.rabbitmq_results:
        return "results", "Consumed by your application"
    return "other", "Consumed by your application"


def _delayed(known: Known, depth: Depth | None, now: int) -> QueueAnswer:
    """Combine the outbox's delay queues into one row."""
    oldest = min((each.oldest_at for each in known.history.digest.sites.values() if each.total), default=None)
    number = waiting_messages(known)
    return QueueAnswer(
        name=f"{known.settings.queues.rabbitmq_outbox}, waiting", role="waiting", note="Retried automatically",
        messages=number, in_per_minute=None, out_per_minute=None,
        oldest_s=None if oldest is None or not number else int(now - oldest), readers=None, trend=[],
        tone="later" if number else "plain",
    )  # fmt: skip


def _headline(known: Known, rows: list[QueueAnswer]) -> Headline:
    if not rows:
        return Headline(text=f"{known.broker_name()} is unavailable.", more=known.queues.trouble, tone="lost")
    inbox = next((row for row in rows if row.role == "inbox"), None)
    number = waiting_messages(known) or 0
    later = f"{begin(number, 'message is', 'messages are')} queued for later."
    digest = known.history.digest
    most = max(digest.sites, key=lambda site: digest.sites[site].total, default="")
    more = f"The largest backlog is for {spoken(most)}." if most and number else ""
    if inbox is not None and inbox.tone == "lost":
        return Headline(
            text=f"{count(inbox.messages or 0, 'message')} in {inbox.name}, which has no consumer.", tone="lost"
        )
    if inbox is not None and (known.queues.growth(inbox.name) or 0) > 0 and (inbox.oldest_s or 0) > 30:
        return Headline(text="Your script is falling behind.", more=later, tone="later")
    return Headline(text=f"Your consumers are keeping up. {later if number else ''}".strip(), more=more, tone="gone")


def _due(known: Known) -> list[DueBucket]:
    """Group waiting messages by due time and by whether they are deferred, held or scheduled."""
    due = known.history.digest.due
    if not due:
        return []
    found, low = [], 0
    for high in (*_DUE, None):
        numbers: Counter[str] = Counter()
        for cause, minutes in due.items():
            kind = "held" if cause in HELD else "scheduled" if cause == "scheduled" else "later"
            numbers[kind] += sum(
                n for minute, n in minutes.items() if low <= minute and (high is None or minute < high)
            )
        found.append(
            DueBucket(within_s=None if high is None else high * 60, **{name: numbers[name] for name in _KINDS})
        )
        low = high or low
    return found


_KINDS = ("later", "held", "scheduled")


async def dead_letters(known: Known) -> list[DeadGroup]:
    """Group the messages in ``rabbitmq-dead`` by reason, most frequent first.

    Raises:
        BrokerError: The queue cannot be read.
    """
    name = known.settings.queues.rabbitmq_dead
    if not waiting(known.queues.depths.get(name)):
        return []
    reasons: Counter[str] = Counter()

    def look(message: Waiting) -> None:
        reasons[str(message.headers.get("reason") or "no reason is given")] += 1

    await known.queues.broker.scan(name, look, most=MOST_DEAD)
    since = {
        str(note.fields.get("reason")): note.at for note in reversed(known.traffic.notes) if note.event == "outbox.dead"
    }
    return [
        DeadGroup(
            reason=reason, messages=number,
            since=datetime.fromtimestamp(since[reason], UTC) if reason in since else None,
        )
        for reason, number in reasons.most_common()
    ]  # fmt: skip
