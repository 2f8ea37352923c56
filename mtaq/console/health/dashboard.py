"""The dashboard: overall status, pipeline stages, rates and backlog."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime

from mtaq.console.formatting import format_duration, format_time, pluralize, spell_count
from mtaq.console.schemas.common import Bar, Headline, Tone
from mtaq.console.schemas.traffic import Alert, Dashboard, PipelineStage
from mtaq.console.snapshot import ConsoleState
from mtaq.console.stats.flow import (
    compute_inbox_in_rate,
    compute_out_rate,
    count_delayed_messages,
    estimate_inbox_age_s,
    get_current_depth,
)
from mtaq.console.stats.rates import Span, build_rates
from mtaq.console.stats.sites import build_site_rows, rank_sites

MAX_SITES = 8
#: The history and the broker are sampled seconds apart, so they may differ by this much while mail is flowing.
_MAX_DRIFT_FRACTION = 0.05

CAUSES: Mapping[str, tuple[str, Tone]] = {
    "retry": ("Retry", "later"),
    "throttle": ("Limit", "held"),
    "full": ("Busy site", "held"),
    "pause": ("Pause", "held"),
    "warm-up": ("Warm-up", "held"),
    "scheduled": ("Scheduled", "plain"),
    "storage": ("Message store", "later"),
    "source-ip": ("Source IP", "held"),
    "database": ("Database", "later"),
    "other": ("Other", "plain"),
    "unknown": ("Unknown", "plain"),
}
"""The label and display style of each cause of delay."""

_DUE_BUCKETS = ((10, "Within 10 min"), (60, "Within an hour"), (1440, "Within a day"), (None, "Later"))


def build_dashboard(state: ConsoleState, alerts: Sequence[Alert] | None, now: int, span: Span = "hour") -> Dashboard:
    """Build the dashboard, with rates for the last hour or day. *alerts* is ``None`` if the health is unknown."""
    digest = state.history.digest
    delayed_count = count_delayed_messages(state)
    sites = rank_sites(state, now)
    return Dashboard(
        at=datetime.fromtimestamp(now, UTC),
        headline=_build_headline(state, alerts, now),
        concerns=list(alerts or ()),
        line=_build_pipeline(state, now),
        rates=build_rates(state.traffic.all, state, now, ("received", "delivered", "deferred", "failed"), span),
        waiting=delayed_count,
        causes=build_cause_bars(reconcile(digest.causes, delayed_count), digest.last_at),
        due=_build_due_bars(digest.due, delayed_count),
        sites=build_site_rows(state, sites[:MAX_SITES], now),
        sites_total=len(sites),
    )


def _build_headline(state: ConsoleState, alerts: Sequence[Alert] | None, now: int) -> Headline:
    if alerts is None:
        return Headline(text="Checking the relay…")
    if alerts and alerts[0].severity == "error":
        since_text = format_time(alerts[0].since, now=datetime.fromtimestamp(now, UTC))
        return Headline(text=f"{alerts[0].title}.", more=f"Since {since_text} UTC. {alerts[0].fix}", tone="lost")
    is_flowing = bool(state.traffic.all.total_until_now("delivered", now, 300))
    delayed_count = count_delayed_messages(state)
    details = [f"{spell_count(delayed_count, 'message is', 'messages are')} queued for later."] if delayed_count else []
    p50, p95 = state.history.digest.latency_s(0.5), state.history.digest.latency_s(0.95)
    if not is_flowing:
        details.append("Nothing was delivered in the last five minutes.")
    elif p50 is not None and p95 is not None:
        details.append(f"Delivery latency: p50 {format_duration(p50)}, p95 {format_duration(p95)}.")
    flow_text = "Mail is flowing."
    if _lacks_script(state):
        details.insert(0, f"Mail received over SMTP waits in {state.settings.queues.rabbitmq_inbox} for a script.")
        flow_text = "No consumer script is connected."
        if not state.traffic.all.total_until_now("received", now, 86_400):  # it may only send through the API or AMQP
            flow_text = "The outbox is being delivered."
        elif not alerts:
            return Headline(text=flow_text, more=" ".join(details), tone="later")
    if not alerts:
        text = f"{flow_text} Nothing needs attention." if is_flowing else "No problems found."
        return Headline(text=text, more=" ".join(details), tone="gone")
    if len(alerts) == 1 and not is_flowing:
        return Headline(text=f"{alerts[0].title}.", more=" ".join(details), tone="later")
    text = f"{spell_count(len(alerts), 'issue needs', 'issues need')} attention."
    return Headline(text=f"{flow_text} {text}" if is_flowing else text, more=" ".join(details), tone="later")


def _lacks_script(state: ConsoleState) -> bool:
    """Return whether received mail needs a consumer script, and none is connected."""
    queues = state.settings.queues
    depth = get_current_depth(state, queues.rabbitmq_inbox)
    return queues.rabbitmq_inbox != queues.rabbitmq_outbox and depth is not None and not depth.consumers


def _build_pipeline(state: ConsoleState, now: int) -> list[PipelineStage]:
    """Return the stages of the mail pipeline, which show where a backlog is forming."""
    traffic_counts, queues = state.traffic.all, state.settings.queues
    received_count, delivered_count = (
        traffic_counts.total("received", now, 60),
        traffic_counts.total("delivered", now, 60),
    )
    has_traffic_data = bool(state.traffic.since)
    inbox_depth = get_current_depth(state, queues.rabbitmq_inbox)
    outbox_depth = get_current_depth(state, queues.rabbitmq_outbox)
    age_s = estimate_inbox_age_s(state, now)
    has_script = queues.rabbitmq_inbox not in (None, queues.rabbitmq_outbox)
    script_rate = (
        compute_out_rate(state, queues.rabbitmq_inbox, compute_inbox_in_rate(state, now)) if has_script else None
    )
    consumer_count = 0 if inbox_depth is None else inbox_depth.consumers
    session_count = traffic_counts.total("sessions", now, 60)
    return [
        PipelineStage(
            name="received", amount=received_count if has_traffic_data else None, unit="a min",
            note=f"{pluralize(session_count, 'session')} in the last minute",
        ),
        PipelineStage(
            name="inbox", amount=None if inbox_depth is None else inbox_depth.queued, unit="wait",
            note="" if inbox_depth is None
            else "unacknowledged mail is not counted" if has_script and inbox_depth.unacked is None and not age_s
            else "empty" if not inbox_depth.queued
            else f"oldest: about {format_duration(age_s)}" if age_s is not None else "",
            tone="lost" if inbox_depth is not None and inbox_depth.ready and not consumer_count else "plain",
        ),
        PipelineStage(
            name="script", amount=script_rate, unit="a min",
            note="not used" if not has_script else "" if inbox_depth is None
            else pluralize(consumer_count, "consumer") if consumer_count else "no consumers",
            tone="lost" if has_script and inbox_depth and inbox_depth.ready and not consumer_count else "plain",
        ),
        PipelineStage(
            name="outbox", amount=None if outbox_depth is None else outbox_depth.ready, unit="wait",
            note="" if outbox_depth is None else pluralize(outbox_depth.consumers, "worker", "workers") + " connected",
        ),
        PipelineStage(
            name="delivered", amount=delivered_count if has_traffic_data else None, unit="a min",
            note=f"{pluralize(traffic_counts.total('deferred', now, 60), 'deferral')} in the last minute", tone="gone",
        ),
    ]  # fmt: skip


def build_cause_bars(causes: Mapping[str, int], last_at: Mapping[str, float]) -> list[Bar]:
    """Return a bar for each cause of delay, largest first."""
    return [
        Bar(
            name=CAUSES.get(cause, (cause, "plain"))[0], amount=amount, tone=CAUSES.get(cause, (cause, "plain"))[1],
            until=datetime.fromtimestamp(last_at[cause], UTC) if cause in last_at else None,
        )
        for cause, amount in sorted(causes.items(), key=lambda item: -item[1])
    ]  # fmt: skip


def reconcile(parts: Mapping[str, int], total: int | None) -> dict[str, int]:
    """Reconcile a breakdown of waiting messages, taken from the history, with the total that the broker reports.

    Counts are never scaled. Messages that only the broker knows of, such as those from other hosts, are added as
    ``unknown``. If the history counts clearly more messages than the broker, it has missed messages leaving the queue
    and cannot be trusted, so the whole total is reported as ``unknown``.
    """
    if total is None:
        return dict(parts)
    unexplained_count = total - sum(parts.values())
    if unexplained_count < -total * _MAX_DRIFT_FRACTION:
        return {"unknown": total} if total else {}
    return {**parts, "unknown": unexplained_count} if unexplained_count > 0 else dict(parts)


def _build_due_bars(due_counts: Mapping[str, Mapping[int, int]], total: int | None) -> list[Bar]:
    """Group the waiting messages by the time until their next delivery attempt."""
    buckets, start_minute = {}, 0
    for end_minute, name in _DUE_BUCKETS:
        buckets[name] = sum(
            amount
            for counts_by_minute in due_counts.values()
            for minute, amount in counts_by_minute.items()
            if start_minute <= minute and (end_minute is None or minute < end_minute)
        )
        start_minute = end_minute or start_minute
    counts = reconcile(buckets, total) if total != 0 else {}
    return [Bar(name="Unknown" if name == "unknown" else name, amount=amount) for name, amount in counts.items()]
