"""The live tail page. JavaScript streams the events into it."""

from __future__ import annotations

from urllib.parse import urlencode

from fastapi import APIRouter, Request
from fastapi.responses import Response

from mtaq.console.answers import Headline
from mtaq.console.pages.mail import meaningless, tokens
from mtaq.console.pages.view import back_to, link, page
from mtaq.model.times import utc_now
from mtaq.telemetry.query import QueryError, parse_query

router = APIRouter()


@router.get("/tail", name="page:tail")
async def tail(request: Request, query: str = "", kept: str = "") -> Response:
    """Show the live tail for a query."""
    if kept:
        return back_to(request, "tail", {"query": f"{kept} {query}".strip()})
    frame = await request.app.state.console.frame()
    try:
        words, told = tokens(request, query, "tail"), str(parse_query(query, now=utc_now()))
    except QueryError as error:
        return meaningless(request, frame, "tail", query, error)
    headline = Headline(text=f"Following {told}" if told else "Following all events", more="Newest first.")
    return page(
        request, "tail.html", frame, "tail",
        headline=headline, query=told, tokens=words, search_at=link(request, "tail"),
        search_for="add a filter; -word excludes", stream=f"/api/v1/tail?{urlencode({'query': told})}",
        filter=link(request, "tail", {"query": f"{told} "}) if told else f"{link(request, 'tail')}?query=",
    )  # fmt: skip
