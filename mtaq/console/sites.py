"""Per-site delivery statistics and causes of delay."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime

from mtaq.console.answers import (
    Chip,
    EntryRow,
    Headline,
    LimitUse,
    ReplyGroup,
    SiteAnswer,
    SiteList,
    SiteRow,
    SiteSource,
    Tone,
)
from mtaq.console.known import Known
from mtaq.console.mail_digest import HELD, WaitingAtSite
from mtaq.console.problems import place_of
from mtaq.console.rates import HOUR_S, Span, rates_of
from mtaq.console.rings import Counts
from mtaq.console.site_names import name_of, short, spoken
from mtaq.console.traffic import SITE_NAMES, share
from mtaq.console.words import begin, count, duration, percent

PAGE = 50
SORTED_EVERY_S = 3

_HOLDS = {"throttle": "Limit", "full": "Busy", "pause": "Paused", "warm-up": "Warm-up", "scheduled": "Scheduled"}
_NOTHING = Counts(SITE_NAMES, ((60, 60), (144, 600)))


def busiest(known: Known, now: int) -> list[str]:
    """Return all site names, largest backlog first. The order is cached for a few seconds."""
    sorted_at, names = known.busiest
    if abs(now - sorted_at) >= SORTED_EVERY_S:
        names = _busiest(known, now)
        known.busiest = now, names
    return names


def _busiest(known: Known, now: int) -> list[str]:
    waiting = known.history.digest.sites

    def place(site: str) -> tuple[int, int, str]:
        there, counts = waiting.get(site), known.traffic.site(site)
        return (
            0 if there is None else -there.total,
            0 if counts is None else -counts.total("delivered", now, 60),
            site,
        )

    return sorted(filter(None, dict.fromkeys([*waiting, *known.traffic.sites()])), key=place)


def site_rows(known: Known, sites: Iterable[str], now: int) -> list[SiteRow]:
    """Return a row for each of *sites*."""
    return [_row(known, site, known.history.digest.sites.get(site), now) for site in sites]


def _row(known: Known, site: str, there: WaitingAtSite | None, now: int) -> SiteRow:
    counts = known.traffic.site(site) or _NOTHING
    return SiteRow(
        site=site, name=name_of(site), hosts=short(site),
        trend=list(counts.series("delivered", now, HOUR_S, 60)),
        per_minute=counts.total("delivered", now, 60),
        first_try=share(counts, "first_delivered", "first", now, HOUR_S),
        waiting=0 if there is None else there.total,
        oldest_s=None if there is None else int(now - there.oldest_at),
        holds=_holds(known, site, there),
    )  # fmt: skip


def _holds(known: Known, site: str, there: WaitingAtSite | None) -> Chip | None:
    """Return the most common reason that a site's mail is waiting."""
    if there is None or not there.total:
        return None
    cause = max(there.causes, key=lambda each: there.causes[each])
    if cause in _HOLDS:
        return Chip(text=_HOLDS[cause], tone="held" if cause in HELD else "plain")
    answers = [kind for kind in known.history.replies.of(site) if kind.event == "deferred"]
    return Chip(text=(answers[0].text if answers else "") or "Retry", tone="later")


def list_sites(known: Known, now: int, cursor: str | None) -> SiteList:
    """Return a page of sites. *cursor* is the previous page's ``next``.

    Raises:
        FieldError: The cursor is invalid.
    """
    names, there = busiest(known, now), known.history.digest.sites
    waiting = len(there)
    text = f"Mail is queued for {count(waiting, 'site')}." if waiting else "No mail is queued for any site."
    most = next((name for name in names if name in there), "")
    more = f"{spoken(most)} has the largest backlog: {count(there[most].total, 'message')}." if most else ""
    if not names:
        text = "No mail has been sent yet."
    start = place_of(cursor) or 0  # an offset, so that paging ends even though the order keeps changing
    page, following = names[start : start + PAGE], start + PAGE
    return SiteList(
        headline=Headline(text=text, more=more, tone="later" if waiting else "gone"),
        sites=site_rows(known, page, now), total=len(names), next=str(following) if following < len(names) else None,
    )  # fmt: skip


def answer_site(
    known: Known, site: str, limits: list[LimitUse], warm_ups: Mapping[str, float], now: int, reach: Span = "hour",
    pauses: Sequence[EntryRow] = (),
) -> SiteAnswer | None:  # fmt: skip
    """Return the details of a site, or ``None`` if it has had no mail.

    Args:
        warm_ups: The used fraction of today's warm-up cap, by source IP.
        span: The period of the rates.
        pauses: The pauses that apply to all mail for the site.
    """
    counts, there = known.traffic.site(site), known.history.digest.sites.get(site)
    if counts is None and there is None:
        return None
    counts = counts or _NOTHING
    row = _row(known, site, there, now)
    hour = {name: float(counts.until_now(name, now, HOUR_S)) for name in ("delivered", "deferred", "failed")}
    figures: dict[str, float | None] = {**hour, "first_try": row.first_try}
    return SiteAnswer(
        headline=_headline(known, row, there, figures, limits, now, is_paused=bool(pauses)),
        row=row,
        rates=rates_of(counts, known, now, ("delivered", "deferred", "failed", "held"), reach, site),
        hour=figures,
        limits=limits,
        replies=list_replies(known, site),
        sources=_sources(known, site, warm_ups, now),
        pauses=[*pauses],
    )


def _headline(
    known: Known, row: SiteRow, there: WaitingAtSite | None, hour: dict[str, float | None], limits: list[LimitUse],
    now: int, *, is_paused: bool,
) -> Headline:  # fmt: skip
    name = spoken(row.site)
    tried = sum(hour[event] or 0 for event in ("delivered", "deferred", "failed"))
    more = ""
    if there is not None and there.total:
        oldest = duration(now - there.oldest_at)
        more = f"{begin(there.total, 'message is', 'messages are')} waiting, the oldest for {oldest}."
    if is_paused:
        return Headline(text=f"Delivery to {name} is paused.", more=more, tone="held")
    held = 0 if there is None else sum(number for cause, number in there.causes.items() if cause in HELD)
    refused = (hour["failed"] or 0) / tried if tried else 0.0
    later = (hour["deferred"] or 0) / tried if tried else 0.0
    if there is not None and held * 2 > there.total:
        cause = max(HELD & there.causes.keys(), key=lambda each: there.causes[each])
        ours = {
            "pause": "Delivery is paused",
            "warm-up": "The warm-up cap has been reached",
            "full": "The site's ready queue is full",
        }
        begins = f"{name} is accepting mail. " if hour["delivered"] else ""
        full = next((limit for limit in limits if limit.full), None)
        if full is not None:
            more = f"{full.limit}: {full.amount:,.12g} at most. {more}"
        return Headline(text=f"{begins}{ours.get(cause, 'A throttle is limiting delivery')}.", more=more, tone="held")
    if later > 0.1:
        return Headline(text=f"{name} defers {percent(later)} of attempts.", more=more, tone="later")
    if refused > 0.02:
        return Headline(text=f"{name} rejects {percent(refused)} of attempts.", more=more, tone="lost")
    if hour["delivered"]:
        return Headline(text=f"{name} is accepting mail.", more=more, tone="gone")
    if there is not None and there.total:
        return Headline(text=f"Mail is queued for {name}.", more=more, tone="later")
    return Headline(text=f"No mail went to {name} in the last hour.", more=more)


_TONES: dict[str, Tone] = {"delivered": "gone", "deferred": "later", "failed": "lost"}


def list_replies(known: Known, site: str) -> list[ReplyGroup]:
    """Return a site's SMTP replies in the last hour, most frequent first."""
    return [
        ReplyGroup(
            code=kind.code, enhanced=kind.enhanced, text=kind.text, tone=_TONES.get(kind.event, "plain"),
            meaning=kind.concerns, count=number,
        )
        for kind, number in known.history.replies.of(site).items()
    ]  # fmt: skip


def _sources(known: Known, site: str, warm_ups: Mapping[str, float], now: int) -> list[SiteSource]:
    names = {getattr(entry, "ip", ""): getattr(entry, "ehlo_name", "") for entry in known.entries.get("sources", ())}
    found = []
    for source, counts in known.traffic.sources_of(site).items():
        refused = _refused_at(known, site, source)
        found.append(
            SiteSource(
                source=source, name=names.get(source, ""), connections=None,
                per_minute=counts.total("delivered", now, 60),
                first_try=share(counts, "first_delivered", "first", now, HOUR_S),
                standing=Chip(text="Recently rejected", tone="later") if refused else Chip(text="In use"),
                warm_up=warm_ups.get(source),
            )
        )  # fmt: skip
    return sorted(found, key=lambda each: (-each.per_minute, each.source))


def _refused_at(known: Known, site: str, source: str) -> datetime | None:
    """Return when *site* last rejected a session from *source*, if that was logged recently."""
    for note in reversed(known.traffic.notes):
        fields = note.fields
        if note.event == "delivery.unwelcome" and fields.get("site") == site and fields.get("egress_source") == source:
            return datetime.fromtimestamp(note.at, UTC)
    return None
