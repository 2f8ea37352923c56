"""The message search page."""

from __future__ import annotations

from itertools import groupby
from typing import NamedTuple

from fastapi import APIRouter, Request
from fastapi.responses import Response, StreamingResponse

from mtaq.console import formatting
from mtaq.console.pages.view import link, redirect_to, render_page
from mtaq.console.schemas.common import Headline
from mtaq.console.schemas.traffic import Frame
from mtaq.model.times import utc_now
from mtaq.telemetry.query import QueryError, parse_query

router = APIRouter()

OUTCOMES = (
    ("all", "All", ""),
    ("delivered", "Delivered", "gone"),
    ("waiting", "Queued", "later"),
    ("failed", "Failed", "lost"),
    ("refused", "Rejected", "lost"),
    ("consumed", "Consumed", "plain"),
    ("unknown", "Unknown", "plain"),
)


class TokenLink(NamedTuple):
    """A search term, with a link to the same search without it."""

    name: str
    value: str
    without: str


@router.get("/messages", name="page:messages")
async def messages(
    request: Request, query: str = "", kept: str = "", outcome: str = "all", chosen: str = "", cursor: str = ""
) -> Response:
    """Show search results, and explain the selected message's status in plain language for customers."""
    if kept:  # merge the existing terms with the new input
        return redirect_to(request, "messages", {"query": f"{kept} {query}".strip()})
    console = request.app.state.console
    frame, now = await console.frame(), utc_now()
    try:
        message_list = await console.messages(query, outcome=outcome, cursor=cursor or None)
    except QueryError as error:
        return render_query_error(request, frame, "messages", query, error)
    days = [
        (day, list(rows))
        for day, rows in groupby(message_list.rows, lambda row: formatting.format_day(row.at, now=now))
    ]
    selected_row = next(
        (row for row in message_list.rows if chosen in (row.copy_id, row.id)), next(iter(message_list.rows), None)
    )

    def link_to(**changes: str) -> str:
        params = {"query": query, "outcome": "" if outcome == "all" else outcome, "cursor": cursor}
        return link(request, "messages", params | changes)

    return render_page(
        request, "messages.html", frame, "messages",
        answer=message_list, days=days, chosen=selected_row, outcome=outcome, outcomes=OUTCOMES, link_to=link_to,
        is_one_recipient=len({row.recipient for row in message_list.rows}) == 1,
        query=query, tokens=build_token_links(request, query), is_first=not cursor, is_chosen=bool(chosen),
        actions={action for row in message_list.rows for action in row.actions},
    )  # fmt: skip


@router.get("/messages.csv", name="page:messages_csv")
async def export_messages(request: Request, query: str = "", outcome: str = "all") -> Response:
    """Download all results of a search."""
    chunks = request.app.state.console.message_queries.export_csv(query, outcome)
    headers = {"Content-Disposition": 'attachment; filename="messages.csv"'}
    return StreamingResponse(chunks, media_type="text/csv", headers=headers)


def render_query_error(request: Request, frame: Frame, menu_key: str, query: str, error: QueryError) -> Response:
    """Show a query error, keeping the query in the search field."""
    return render_page(
        request, "query_error.html", frame, menu_key, 422,
        headline=headline_from_error(error), searched=query, search_at=link(request, menu_key),
    )  # fmt: skip


def headline_from_error(error: Exception) -> Headline:
    """Use an error's first sentence as the headline and the rest as its detail."""
    summary, _, advice = str(error).removesuffix(".").partition(". ")
    return Headline(text=f"{summary}.", more=f"{advice}." if advice else "", tone="lost")


def build_token_links(request: Request, query: str, route: str = "messages") -> list[TokenLink]:
    """Return the parsed terms of *query*, each with a link that removes it."""
    terms = parse_query(query, now=utc_now()).terms
    return [
        TokenLink(
            f"{'not ' if term.negated else ''}{_TERM_LABELS.get(term.kind, term.kind)}",
            term.value,
            link(
                request, route, {"query": " ".join(str(other_term) for other_term in terms if other_term is not term)}
            ),
        )
        for term in terms
    ]


_TERM_LABELS = {"address": "to or from", "text": "with", "ip": "address"}
