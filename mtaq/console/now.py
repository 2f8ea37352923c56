"""The dashboard: overall status, pipeline stages, rates and backlog."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime

from mtaq.console.answers import Bar, Concern, Headline, Now, Station, Tone
from mtaq.console.concerns import inbox_age
from mtaq.console.known import Known
from mtaq.console.rates import Span, rates_of
from mtaq.console.sites import busiest, site_rows
from mtaq.console.words import begin, clock, count, duration

MOST_SITES = 8

CAUSES: Mapping[str, tuple[str, Tone]] = {
    "retry": ("Retry", "later"),
    "throttle": ("Limit", "held"),
    "full": ("Busy site", "held"),
    "pause": ("Pause", "held"),
    "warm-up": ("Warm-up", "held"),
    "scheduled": ("Scheduled", "plain"),
    "other": ("Other", "plain"),
}
"""The label and display style of each cause of delay."""

_DUE = ((10, "Within 10 min"), (60, "Within an hour"), (1440, "Within a day"), (None, "Later"))


def answer_now(known: Known, concerns: Sequence[Concern], now: int, reach: Span = "hour") -> Now:
    """Build the dashboard, with rates for the period *span*."""
    digest = known.history.digest
    number = waiting_messages(known)
    sites = busiest(known, now)
    return Now(
        at=datetime.fromtimestamp(now, UTC),
        headline=_headline(known, concerns, now),
        concerns=list(concerns),
        line=_line(known, now),
        rates=rates_of(known.traffic.all, known, now, ("received", "delivered", "deferred", "failed"), reach),
        waiting=number,
        causes=cause_bars(shared_out(digest.causes, number), digest.last_at),
        due=_due_bars(digest.due, number),
        sites=site_rows(known, sites[:MOST_SITES], now),
        sites_total=len(sites),
    )


def waiting_messages(known: Known) -> int | None:
    """Return the number of delayed outbox messages, or ``None`` if unknown."""
    depth = known.queues.depths.get(known.settings.queues.rabbitmq_outbox)
    return None if depth is None else sum(depth.delayed.values())


def _headline(known: Known, concerns: Sequence[Concern], now: int) -> Headline:
    workers = known.workers(now)
    away = [concern for concern in concerns if concern.rule.startswith("away")]
    if away:
        since = clock(away[0].since, now=datetime.fromtimestamp(now, UTC))
        return Headline(text=f"Mail is not flowing. {away[0].title} (since {since}).", more=away[0].text, tone="lost")
    if not workers:
        text = "The relay is not responding."
        return Headline(text=text, more="Start it with `mtaq run`, or see `mtaq status`.", tone="lost")
    moved = known.traffic.all.total("delivered", now, 300)
    half, most = known.history.digest.within_s(0.5), known.history.digest.within_s(0.95)
    more = "" if half is None or most is None else (
        f"Delivery latency: p50 {duration(half)}, p95 {duration(most)}."
    )  # fmt: skip
    if not concerns:
        text = "Mail is flowing. Nothing needs attention." if moved else "No problems. There is no mail to deliver."
        return Headline(text=text, more=more, tone="gone")
    if any(concern.messages for concern in concerns):
        things = begin(len(concerns), "issue is", "issues are")
        text = f"Mail is flowing. {things} delaying some of it." if moved else f"{things} delaying mail."
    else:
        text = f"{'Mail is flowing.' if moved else 'There is no mail to deliver.'} "
        text += f"{begin(len(concerns), 'issue needs', 'issues need')} attention."
    return Headline(text=text, more=more)


def _line(known: Known, now: int) -> list[Station]:
    """Return the stages of the mail pipeline, which show where a backlog is forming."""
    total, queues = known.traffic.all, known.settings.queues
    received, delivered = total.total("received", now, 60), total.total("delivered", now, 60)
    is_known = bool(known.traffic.since)
    inbox = known.queues.depths.get(queues.rabbitmq_inbox or "")
    outbox = known.queues.depths.get(queues.rabbitmq_outbox)
    age = inbox_age(known, now)
    taken = taken_by_script(known, now)
    readers = 0 if inbox is None else inbox.consumers
    sessions = total.total("sessions", now, 60)
    return [
        Station(
            name="received", amount=received if is_known else None, unit="a min",
            note=f"{count(sessions, 'session')} in the last minute",
        ),
        Station(
            name="inbox", amount=None if inbox is None else inbox.ready, unit="wait",
            note="" if inbox is None else "empty" if not inbox.ready
            else f"oldest: {duration(age)}" if age is not None else "",
            tone="lost" if inbox is not None and inbox.ready and not readers else "plain",
        ),
        Station(
            name="script", amount=taken, unit="a min",
            note=count(readers, "consumer") if readers else "no consumers",
            tone="plain" if readers else "lost",
        ),
        Station(
            name="outbox", amount=None if outbox is None else outbox.ready, unit="wait",
            note="" if outbox is None else count(outbox.consumers, "worker", "workers") + " connected",
        ),
        Station(
            name="delivered", amount=delivered if is_known else None, unit="a min",
            note=f"{count(total.total('deferred', now, 60), 'deferral')} in the last minute", tone="gone",
        ),
    ]  # fmt: skip


def taken_by_script(known: Known, now: int) -> int | None:
    """Estimate the script's messages per minute as arrivals minus inbox growth."""
    inbox = known.settings.queues.rabbitmq_inbox
    growth = known.queues.growth(inbox) if inbox else None
    return None if growth is None else max(0, known.traffic.all.total("received", now, 60) - growth)


def cause_bars(causes: Mapping[str, int], last_at: Mapping[str, float]) -> list[Bar]:
    """Return a bar for each cause of delay, largest first."""
    return [
        Bar(
            name=CAUSES.get(cause, (cause, "plain"))[0], amount=number, tone=CAUSES.get(cause, (cause, "plain"))[1],
            until=datetime.fromtimestamp(last_at[cause], UTC) if cause in last_at else None,
        )
        for cause, number in sorted(causes.items(), key=lambda each: -each[1])
    ]  # fmt: skip


def shared_out(parts: Mapping[str, int], total: int | None) -> dict[str, int]:
    """Adjust *parts*, from the history, so that they add up to the broker's *total*.

    The two are sampled seconds apart, so small differences are distributed proportionally. A large surplus, such as
    other hosts' messages, is counted as ``other``.
    """
    known = sum(parts.values())
    if total is None or known == total:
        return dict(parts)
    rest = total - known
    if not known or rest > max(_APART, total * _APART_SHARE):
        return {**parts, "other": parts.get("other", 0) + rest} if rest > 0 else {}
    found = {name: number * total // known for name, number in parts.items()}
    left = total - sum(found.values())
    for name in sorted(parts, key=lambda name: -(parts[name] * total % known))[:left]:
        found[name] += 1
    return {name: number for name, number in found.items() if number}


_APART, _APART_SHARE = 10, 0.05


def _due_bars(due: Mapping[str, Mapping[int, int]], total: int | None) -> list[Bar]:
    """Group the *total* waiting messages by time until their next attempt."""
    found, low = {}, 0
    for high, name in _DUE:
        found[name] = sum(
            number
            for minutes in due.values()
            for minute, number in minutes.items()
            if low <= minute and (high is None or minute < high)
        )
        low = high or low
    shared = shared_out(found, total)
    names = [*found, *(("other",) if "other" in shared else ())]
    return [Bar(name=_UNKNOWN if name == "other" else name, amount=shared.get(name, 0)) for name in names if shared]


_UNKNOWN = "Not known"
