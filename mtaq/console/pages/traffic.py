"""The dashboard, site and queue pages."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated

from fastapi import APIRouter, Form, Request
from fastapi.responses import HTMLResponse, Response

from mtaq.console import formatting
from mtaq.console.pages import charts
from mtaq.console.pages.forms import parse_rule_form
from mtaq.console.pages.undo import change_rules_with_undo, redirect_with_flash
from mtaq.console.pages.view import link, render_page
from mtaq.console.rules.editing import build_rule
from mtaq.console.schemas.rules import Effect, RuleRow
from mtaq.console.stats.rates import Span
from mtaq.console.stats.site_order import SiteOrder
from mtaq.rules.types import RULE_TYPES

router = APIRouter()

STAGE_LABELS = {
    "received": "Received",
    "inbox": "Inbox",
    "script": "Your script",
    "outbox": "Outbox",
    "delivered": "Delivered",
}


@router.get("/", name="page:now")
async def now(request: Request, span: Span = "hour") -> HTMLResponse:
    """Show the dashboard."""
    console = request.app.state.console
    dashboard = await console.dashboard(span)
    return render_page(
        request,
        "now.html",
        await console.frame(),
        "now",
        now=dashboard,
        chart=charts.build_traffic_chart(dashboard.rates),
        stations=STAGE_LABELS,
        spans=_build_period_links(request, span, "now"),
    )


def _build_period_links(request: Request, selected_span: Span, route: str, **parts: str) -> list[tuple[str, str, bool]]:
    """Return the chart's period selector as (label, URL, is selected) tuples."""
    span_labels: dict[Span, str] = {"hour": "Hour", "day": "Day"}
    return [
        (
            name,
            link(request, route, {} if span_key == "hour" else {"span": span_key}, **parts),
            span_key == selected_span,
        )
        for span_key, name in span_labels.items()
    ]


SITE_ORDERS: dict[SiteOrder, str] = {
    "queued": "largest backlog",
    "rate": "highest rate",
    "success": "lowest success",
    "name": "name",
}


@router.get("/sites", name="page:sites")
async def sites(request: Request, find: str = "", sort: SiteOrder = "queued", cursor: str = "") -> HTMLResponse:
    """List the sites that match the search text."""
    console = request.app.state.console
    listing = await console.sites(cursor or None, find, sort)
    return render_page(
        request, "sites.html", await console.frame(), "sites",
        listing=listing, find=find, sort=sort, orders=SITE_ORDERS,
        next_href=link(request, "sites", {"find": find, "sort": sort, "cursor": listing.next}),
    )  # fmt: skip


@router.get("/queues", name="page:queues")
async def queues(request: Request) -> HTMLResponse:
    """Show queue depths, the retry schedule and dead letters."""
    console = request.app.state.console
    queue_list = await console.queues()
    queue_names_by_role = {queue.role: queue.name for queue in queue_list.queues}
    return render_page(
        request, "queues.html", await console.frame(), "queues",
        answer=queue_list, due=charts.build_due_columns(queue_list.due),
        dead_queue=queue_names_by_role.get("dead", ""), waits_for=queue_names_by_role.get("outbox", ""),
    )  # fmt: skip


PAUSE_DURATIONS = (
    ("10 minutes", "10m"),
    ("1 hour", "1h"),
    ("4 hours", "4h"),
    ("1 day", "1d"),
    ("an indefinite period", ""),
)
"""The label and form value of each pause duration."""


@router.get("/sites/{site:path}", name="page:site")
async def site(request: Request, site: str, span: Span = "hour") -> HTMLResponse:
    """Show delivery statistics, limits and pauses for one site."""
    console = request.app.state.console
    site_details = await console.site(site, span)
    frame = await console.frame()
    if site_details is None:
        return render_page(
            request, "not_found.html", frame, "sites", 404, what=f"No mail was sent to {site} in the last hour."
        )
    new_limit_query = {
        "new": "1",
        "to": site.removeprefix("@"),
        "to_what": "domain" if site.startswith("@") else "site",
    }
    throttle_id = next(
        (
            site_limit.throttle
            for site_limit in site_details.limits
            if site_limit.throttle and site_limit.set_for != "everything"
        ),
        None,
    )
    return render_page(
        request,
        "site.html",
        frame,
        "sites",
        site=site_details,
        chart=charts.build_site_traffic_chart(site_details.rates),
        spans=_build_period_links(request, span, "site", site=site),
        hour=_format_hour_figures(site_details.hour),
        durations=PAUSE_DURATIONS,
        pauses=[_describe_pause(row) for row in site_details.pauses],
        messages_href=link(request, "messages", {"query": f"to:{site}" if site.startswith("@") else f"site:{site}"}),
        limit_href=link(request, "limits", new_limit_query if throttle_id is None else {"edit": throttle_id}),
    )


def _describe_pause(pause: RuleRow) -> dict[str, str]:
    """Describe a pause's expiry and reason."""
    expiry_text = (
        "until resumed" if pause.expires_at is None else f"until {formatting.format_time(pause.expires_at)} UTC"
    )
    return {"id": pause.id, "title": f"Paused {expiry_text}", "text": pause.reason or "No reason was given."}


@router.post("/sites/{site:path}/pause", name="page:pause_site")
async def pause_site(
    request: Request,
    site: str,
    source: Annotated[str, Form()] = "",
    length: Annotated[str, Form(alias="for")] = "1h",
    reason: Annotated[str, Form(max_length=500)] = "",
) -> Response:
    """Pause delivery to a site."""
    form = {"from": source, "to": site.removeprefix("@"), "to_what": "domain" if site.startswith("@") else "site"}
    rule_type = RULE_TYPES["pauses"]
    parsed = parse_rule_form(rule_type, form | {"expires_at": length, "reason": reason})
    parsed.raise_first_error()
    text, return_url = "Paused delivery to this site.", link(request, "site", site=site)
    return await change_rules_with_undo(
        request, rule_type.name, text, return_url, [build_rule(rule_type, parsed.values)]
    )


@router.post("/sites/{site:path}/resume", name="page:resume_site")
async def resume_site(request: Request, site: str, id: Annotated[str, Form()]) -> Response:
    """Resume delivery to a site."""
    return_url = link(request, "site", site=site)
    return await change_rules_with_undo(
        request, "pauses", "Resumed. Queued messages will be delivered.", return_url, remove=[id]
    )


@router.post("/sites/{site:path}/flush", name="page:flush_site")
async def flush_site(request: Request, site: str) -> Response:
    """Retry a site's deferred messages now."""
    effect = await request.app.state.console.flush(site=site)
    return redirect_with_flash(request, join_sentences(effect), None, link(request, "site", site=site))


def join_sentences(effect: Effect) -> str:
    """Join the sentences that describe an action's result into one message."""
    return " ".join(sentence.text for sentence in effect.sentences)


def _format_hour_figures(figures: dict[str, float | None]) -> list[tuple[str, str]]:
    """Format the last hour's figures, omitting unknown ones."""
    return [(name, formatter(figures[key])) for key, name, formatter in _FIGURE_COLUMNS if figures.get(key) is not None]


_FIGURE_COLUMNS: tuple[tuple[str, str, Callable[[float | None], str]], ...] = (
    ("delivered", "Delivered", formatting.format_number),
    ("first_try", "Delivered on first attempt", formatting.format_percent),
    ("deferred", "Deferred", formatting.format_number),
    ("failed", "Failed", formatting.format_number),
)


@router.post("/resume/{id}", name="page:resume")
async def resume(request: Request, id: str) -> Response:
    """Remove the pause that a dashboard alert refers to."""
    return_url = link(request, "now")
    return await change_rules_with_undo(
        request, "pauses", "Resumed. Queued messages will be delivered.", return_url, remove=[id]
    )
