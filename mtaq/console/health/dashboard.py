"""The dashboard: overall status, pipeline stages, rates and backlog."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime

from mtaq.console.formatting import format_duration, format_time, pluralize, spell_count
from mtaq.console.health.alerts import estimate_inbox_age_s
from mtaq.console.schemas import Bar, Concern, Headline, Now, Station, Tone
from mtaq.console.snapshot import ConsoleState
from mtaq.console.stats.rates import Span, build_rates
from mtaq.console.stats.sites import build_site_rows, rank_sites

MAX_SITES = 8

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

_DUE_BUCKETS = ((10, "Within 10 min"), (60, "Within an hour"), (1440, "Within a day"), (None, "Later"))


def build_dashboard(state: ConsoleState, alerts: Sequence[Concern], now: int, span: Span = "hour") -> Now:
    """Build the dashboard, with rates for the period *span*."""
    digest = state.history.digest
    amount = count_delayed_messages(state)
    sites = rank_sites(state, now)
    return Now(
        at=datetime.fromtimestamp(now, UTC),
        headline=_headline(state, alerts, now),
        concerns=list(alerts),
        line=_build_pipeline(state, now),
        rates=build_rates(state.traffic.all, state, now, ("received", "delivered", "deferred", "failed"), span),
        waiting=amount,
        causes=cause_bars(scale_to_total(digest.causes, amount), digest.last_at),
        due=_due_bars(digest.due, amount),
        sites=build_site_rows(state, sites[:MAX_SITES], now),
        sites_total=len(sites),
    )


def count_delayed_messages(state: ConsoleState) -> int | None:
    """Return the number of delayed outbox messages, or ``None`` if unknown."""
    depth = state.queues.depths.get(state.settings.queues.rabbitmq_outbox)
    return None if depth is None else sum(depth.delayed.values())


def _headline(state: ConsoleState, alerts: Sequence[Concern], now: int) -> Headline:
    workers = state.workers(now)
    outages = [alert for alert in alerts if alert.rule.startswith("away")]
    if outages:
        since = format_time(outages[0].since, now=datetime.fromtimestamp(now, UTC))
        return Headline(
            text=f"Mail is not flowing. {outages[0].title} (since {since}).", more=outages[0].text, tone="lost"
        )
    if not workers:
        text = "The relay is not responding."
        return Headline(text=text, more="Start it with `mtaq run`, or see `mtaq status`.", tone="lost")
    delivered = state.traffic.all.total("delivered", now, 300)
    p50, p95 = state.history.digest.latency_s(0.5), state.history.digest.latency_s(0.95)
    detail = "" if p50 is None or p95 is None else (
        f"Delivery latency: p50 {format_duration(p50)}, p95 {format_duration(p95)}."
    )  # fmt: skip
    if not alerts:
        text = "Mail is flowing. Nothing needs attention." if delivered else "No problems. There is no mail to deliver."
        return Headline(text=text, more=detail, tone="gone")
    if any(alert.messages for alert in alerts):
        issues_text = spell_count(len(alerts), "issue is", "issues are")
        text = f"Mail is flowing. {issues_text} delaying some of it." if delivered else f"{issues_text} delaying mail."
    else:
        text = f"{'Mail is flowing.' if delivered else 'There is no mail to deliver.'} "
        text += f"{spell_count(len(alerts), 'issue needs', 'issues need')} attention."
    return Headline(text=text, more=detail)


def _build_pipeline(state: ConsoleState, now: int) -> list[Station]:
    """Return the stages of the mail pipeline, which show where a backlog is forming."""
    total, queues = state.traffic.all, state.settings.queues
    received, delivered = total.total("received", now, 60), total.total("delivered", now, 60)
    is_known = bool(state.traffic.since)
    inbox = state.queues.depths.get(queues.rabbitmq_inbox or "")
    outbox = state.queues.depths.get(queues.rabbitmq_outbox)
    age = estimate_inbox_age_s(state, now)
    script_rate = estimate_script_rate(state, now)
    consumers = 0 if inbox is None else inbox.consumers
    sessions = total.total("sessions", now, 60)
    return [
        Station(
            name="received", amount=received if is_known else None, unit="a min",
            note=f"{pluralize(sessions, 'session')} in the last minute",
        ),
        Station(
            name="inbox", amount=None if inbox is None else inbox.ready, unit="wait",
            note="" if inbox is None else "empty" if not inbox.ready
            else f"oldest: {format_duration(age)}" if age is not None else "",
            tone="lost" if inbox is not None and inbox.ready and not consumers else "plain",
        ),
        Station(
            name="script", amount=script_rate, unit="a min",
            note=pluralize(consumers, "consumer") if consumers else "no consumers",
            tone="plain" if consumers else "lost",
        ),
        Station(
            name="outbox", amount=None if outbox is None else outbox.ready, unit="wait",
            note="" if outbox is None else pluralize(outbox.consumers, "worker", "workers") + " connected",
        ),
        Station(
            name="delivered", amount=delivered if is_known else None, unit="a min",
            note=f"{pluralize(total.total('deferred', now, 60), 'deferral')} in the last minute", tone="gone",
        ),
    ]  # fmt: skip


def estimate_script_rate(state: ConsoleState, now: int) -> int | None:
    """Estimate the script's messages per minute as arrivals minus inbox growth."""
    inbox = state.settings.queues.rabbitmq_inbox
    growth = state.queues.growth(inbox) if inbox else None
    return None if growth is None else max(0, state.traffic.all.total("received", now, 60) - growth)


def cause_bars(causes: Mapping[str, int], last_at: Mapping[str, float]) -> list[Bar]:
    """Return a bar for each cause of delay, largest first."""
    return [
        Bar(
            name=CAUSES.get(cause, (cause, "plain"))[0], amount=amount, tone=CAUSES.get(cause, (cause, "plain"))[1],
            until=datetime.fromtimestamp(last_at[cause], UTC) if cause in last_at else None,
        )
        for cause, amount in sorted(causes.items(), key=lambda each: -each[1])
    ]  # fmt: skip


def scale_to_total(parts: Mapping[str, int], total: int | None) -> dict[str, int]:
    """Adjust *parts*, from the history, so that they add up to the broker's *total*.

    The two are sampled seconds apart, so small differences are distributed proportionally. A large surplus, such as
    other hosts' messages, is counted as ``other``.
    """
    parts_total = sum(parts.values())
    if total is None or parts_total == total:
        return dict(parts)
    surplus = total - parts_total
    if not parts_total or surplus > max(_MAX_DRIFT, total * _MAX_DRIFT_FRACTION):
        return {**parts, "other": parts.get("other", 0) + surplus} if surplus > 0 else {}
    scaled = {name: amount * total // parts_total for name, amount in parts.items()}
    remainder = total - sum(scaled.values())
    for name in sorted(parts, key=lambda name: -(parts[name] * total % parts_total))[:remainder]:
        scaled[name] += 1
    return {name: amount for name, amount in scaled.items() if amount}


_MAX_DRIFT, _MAX_DRIFT_FRACTION = 10, 0.05


def _due_bars(due: Mapping[str, Mapping[int, int]], total: int | None) -> list[Bar]:
    """Group the *total* waiting messages by time until their next attempt."""
    buckets, low = {}, 0
    for high, name in _DUE_BUCKETS:
        buckets[name] = sum(
            amount
            for minutes in due.values()
            for minute, amount in minutes.items()
            if low <= minute and (high is None or minute < high)
        )
        low = high or low
    scaled = scale_to_total(buckets, total)
    names = [*buckets, *(("other",) if "other" in scaled else ())]
    return [Bar(name=_UNKNOWN if name == "other" else name, amount=scaled.get(name, 0)) for name in names if scaled]


_UNKNOWN = "Not known"
