"""Per-site delivery statistics and causes of delay."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence

from mtaq.console.formatting import format_duration, format_percent, pluralize, spell_count
from mtaq.console.mail.digest import HOLD_CAUSES, SiteBacklog
from mtaq.console.problems import parse_cursor
from mtaq.console.schemas.common import Chip, Headline, Tone
from mtaq.console.schemas.rules import RuleRow
from mtaq.console.schemas.traffic import LimitUse, ReplyGroup, SiteDetails, SiteList, SiteRow, SiteSource
from mtaq.console.snapshot import ConsoleState
from mtaq.console.stats.rates import HOUR_S, Span, build_rates
from mtaq.console.stats.replies import normalize_reply
from mtaq.console.stats.rings import TimeSeriesCounters
from mtaq.console.stats.site_names import abbreviate_hosts, display_name, provider_name
from mtaq.console.stats.site_order import SiteOrder, select_sites
from mtaq.console.stats.traffic import MAX_SITES, SITE_COUNTERS, ratio

PAGE_SIZE = 50
RANKING_TTL_S = 3

_HOLD_LABELS = {
    "throttle": "Limit",
    "full": "Busy",
    "pause": "Paused",
    "warm-up": "Warm-up",
    "scheduled": "Scheduled",
    "storage": "Message store",
    "source-ip": "Source IP",
    "database": "Database",
}
_EMPTY_COUNTS = TimeSeriesCounters(SITE_COUNTERS, ((60, 60), (144, 600)))


def rank_sites(state: ConsoleState, now: int) -> list[str]:
    """Return all site names, largest backlog first. The order is cached for a few seconds."""
    sorted_at, names = state.site_ranking
    if abs(now - sorted_at) >= RANKING_TTL_S:
        names = _sort_by_backlog(state, now)
        state.site_ranking = now, names
    return names


def _sort_by_backlog(state: ConsoleState, now: int) -> list[str]:
    backlogs = state.history.digest.sites

    def sort_key(site: str) -> tuple[int, int, str]:
        backlog, counts = backlogs.get(site), state.traffic.site(site)
        return (
            0 if backlog is None else -backlog.total,
            0 if counts is None else -counts.total("delivered", now, 60),
            site,
        )

    return sorted(filter(None, dict.fromkeys([*backlogs, *state.traffic.sites()])), key=sort_key)


def build_site_rows(state: ConsoleState, sites: Iterable[str], now: int) -> list[SiteRow]:
    """Return a table row for each site, with its delivery rate, backlog and main cause of delay."""
    return [_build_row(state, site, state.history.digest.sites.get(site), now) for site in sites]


def _build_row(state: ConsoleState, site: str, backlog: SiteBacklog | None, now: int) -> SiteRow:
    counts = state.traffic.site(site) or _EMPTY_COUNTS
    return SiteRow(
        site=site, name=provider_name(site), hosts=abbreviate_hosts(site),
        trend=list(counts.series("delivered", now, HOUR_S, 60)),
        per_minute=counts.total("delivered", now, 60),
        first_try=ratio(counts, "first_delivered", "first", now, HOUR_S),
        waiting=0 if backlog is None else backlog.total,
        oldest_s=None if backlog is None else int(now - backlog.oldest_at),
        holds=_find_main_delay_cause(backlog),
    )  # fmt: skip


def _find_main_delay_cause(backlog: SiteBacklog | None) -> Chip | None:
    """Return the most common reason that a site's mail is waiting."""
    if backlog is None or not backlog.total:
        return None
    cause = max(backlog.causes, key=lambda cause_name: backlog.causes[cause_name])
    if cause in _HOLD_LABELS:
        return Chip(text=_HOLD_LABELS[cause], tone="held" if cause in HOLD_CAUSES else "plain")
    return Chip(text=normalize_reply(backlog.reply) or "Retry", tone="later")


def list_sites(
    state: ConsoleState, now: int, cursor: str | None, search_text: str = "", order: SiteOrder = "queued"
) -> SiteList:
    """Return a page of sites. *cursor* is the previous page's ``next``.

    Raises:
        FieldError: The cursor is invalid.
    """
    names, backlogs = rank_sites(state, now), state.history.digest.sites
    waiting_site_count = len(backlogs)
    text = (
        f"Mail is queued for {pluralize(waiting_site_count, 'site')}."
        if waiting_site_count
        else "No mail is queued for any site."
    )
    top_site = next((name for name in names if name in backlogs), "")
    detail = (
        f"{display_name(top_site)} has the largest backlog: {pluralize(backlogs[top_site].total, 'message')}."
        if top_site
        else ""
    )
    if not names:
        text = "No mail has been sent yet."
    names = select_sites(state, names, search_text, order, now)
    start = parse_cursor(cursor) or 0  # an offset, so that paging ends even though the order keeps changing
    page, next_cursor = names[start : start + PAGE_SIZE], start + PAGE_SIZE
    return SiteList(
        headline=Headline(text=text, more=detail, tone="later" if waiting_site_count else "gone"),
        sites=build_site_rows(state, page, now),
        total=len(names),
        next=str(next_cursor) if next_cursor < len(names) else None,
    )


def build_site_details(
    state: ConsoleState,
    site: str,
    limits: list[LimitUse],
    warm_ups: Mapping[str, float],
    now: int,
    span: Span = "hour",
    pauses: Sequence[RuleRow] = (),
) -> SiteDetails | None:
    """Return the details of a site, or ``None`` if it has had no mail.

    Args:
        warm_ups: The used fraction of today's warm-up cap, by source IP.
        span: The period over which the rates are calculated.
        pauses: The pauses that apply to all mail for the site.
    """
    counts, backlog = state.traffic.site(site), state.history.digest.sites.get(site)
    if counts is None and backlog is None:
        return None
    is_untracked = counts is None and len(state.traffic.by_site()) >= MAX_SITES
    counts = counts or _EMPTY_COUNTS
    row = _build_row(state, site, backlog, now)
    last_hour_counts = {
        name: float(counts.total_until_now(name, now, HOUR_S)) for name in ("delivered", "deferred", "failed")
    }
    figures: dict[str, float | None] = {
        **(dict.fromkeys(last_hour_counts) if is_untracked else last_hour_counts),
        "first_try": row.first_try,
    }
    return SiteDetails(
        headline=_build_headline(row, backlog, figures, limits, now, is_paused=bool(pauses)),
        row=row,
        rates=build_rates(counts, state, now, ("delivered", "deferred", "failed", "held"), span, site),
        hour=figures,
        limits=limits,
        replies=list_replies(state, site),
        sources=_build_source_rows(state, site, warm_ups, now),
        pauses=[*pauses],
    )


def _build_headline(
    row: SiteRow,
    backlog: SiteBacklog | None,
    last_hour_counts: dict[str, float | None],
    limits: list[LimitUse],
    now: int,
    *,
    is_paused: bool,
) -> Headline:
    name = display_name(row.site)
    attempt_count = sum(last_hour_counts[event] or 0 for event in ("delivered", "deferred", "failed"))
    detail = ""
    if backlog is not None and backlog.total:
        oldest_age_text = format_duration(now - backlog.oldest_at)
        detail = f"{spell_count(backlog.total, 'message is', 'messages are')} waiting (oldest: {oldest_age_text})."
    if is_paused:
        return Headline(text=f"Delivery to {name} is paused.", more=detail, tone="held")
    held_count = 0 if backlog is None else sum(count for cause, count in backlog.causes.items() if cause in HOLD_CAUSES)
    failure_rate = (last_hour_counts["failed"] or 0) / attempt_count if attempt_count else 0.0
    deferral_rate = (last_hour_counts["deferred"] or 0) / attempt_count if attempt_count else 0.0
    if backlog is not None and held_count * 2 > backlog.total:
        cause = max(HOLD_CAUSES & backlog.causes.keys(), key=lambda cause_name: backlog.causes[cause_name])
        hold_reasons = {
            "pause": "Delivery is paused",
            "warm-up": "The warm-up cap has been reached",
            "full": "The site's ready queue is full",
            "source-ip": "The host that has the source IP is down",
        }
        prefix = f"{name} is accepting mail. " if last_hour_counts["delivered"] else ""
        reached_limit = next((limit for limit in limits if limit.full), None)
        if reached_limit is not None:
            detail = f"{reached_limit.limit}: limited to {reached_limit.amount:,.12g}. {detail}"
        return Headline(
            text=f"{prefix}{hold_reasons.get(cause, 'A throttle is limiting delivery')}.", more=detail, tone="held"
        )
    if deferral_rate > 0.1:
        return Headline(text=f"{name} defers {format_percent(deferral_rate)} of attempts.", more=detail, tone="later")
    if failure_rate > 0.02:
        return Headline(text=f"{name} rejects {format_percent(failure_rate)} of attempts.", more=detail, tone="lost")
    if last_hour_counts["delivered"]:
        return Headline(text=f"{name} is accepting mail.", more=detail, tone="gone")
    if backlog is not None and backlog.total:
        return Headline(text=f"Mail is queued for {name}.", more=detail, tone="later")
    return Headline(text=f"No mail was sent to {name} in the last hour.", more=detail)


_TONES: dict[str, Tone] = {"delivered": "gone", "deferred": "later", "failed": "lost"}


def list_replies(state: ConsoleState, site: str) -> list[ReplyGroup]:
    """Return a site's SMTP replies in the last hour, most frequent first."""
    return [
        ReplyGroup(
            code=reply.code, enhanced=reply.enhanced, text=reply.text, tone=_TONES.get(reply.event, "plain"),
            meaning=reply.failure_scope, count=count,
        )
        for reply, count in state.history.replies.for_site(site, time.time()).items()
    ]  # fmt: skip


def _build_source_rows(state: ConsoleState, site: str, warm_ups: Mapping[str, float], now: int) -> list[SiteSource]:
    ehlo_names = {getattr(rule, "ip", ""): getattr(rule, "ehlo_name", "") for rule in state.rules.get("sources", ())}
    rows = []
    for source, counts in state.traffic.counts_by_source(site).items():
        is_rejected = _was_recently_rejected(state, site, source)
        rows.append(
            SiteSource(
                source=source, name=ehlo_names.get(source, ""), connections=None,
                per_minute=counts.total("delivered", now, 60),
                first_try=ratio(counts, "first_delivered", "first", now, HOUR_S),
                standing=Chip(text="Recently rejected", tone="later") if is_rejected else Chip(text="In use"),
                warm_up=warm_ups.get(source),
            )
        )  # fmt: skip
    return sorted(rows, key=lambda row: (-row.per_minute, row.source))


def _was_recently_rejected(state: ConsoleState, site: str, source: str) -> bool:
    """Return whether the site recently rejected an SMTP session from this source IP."""
    return any(
        event == "delivery.unwelcome" and fields.get("site") == site and fields.get("egress_source") == source
        for _, event, fields in state.traffic.events
    )
