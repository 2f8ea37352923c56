"""The live tail page. JavaScript streams the events into it."""

from __future__ import annotations

import asyncio
from pathlib import Path
from urllib.parse import urlencode

from fastapi import APIRouter, Request
from fastapi.responses import Response

from mtaq.console.auth.viewer import viewer
from mtaq.console.live import read_recent_events
from mtaq.console.pages.mail import build_token_links, render_query_error
from mtaq.console.pages.view import link, redirect_to, render_page
from mtaq.console.proxy import public_path
from mtaq.console.schemas.common import Headline
from mtaq.model.times import utc_now
from mtaq.storage import catalogue
from mtaq.telemetry.query import QueryError, parse_query

router = APIRouter()


@router.get("/tail", name="page:tail")
async def tail(request: Request, query: str = "", kept: str = "") -> Response:
    """Show the live tail for a query."""
    if kept:
        return redirect_to(request, "tail", {"query": f"{kept} {query}".strip()})
    frame = await request.app.state.console.frame()
    try:
        token_links, parsed_query = build_token_links(request, query, "tail"), parse_query(query, now=utc_now())
    except QueryError as error:
        return render_query_error(request, frame, "tail", query, error)
    normalized_query = str(parsed_query)
    history_directory = Path(request.app.state.console.settings_now.process.data_directory) / catalogue.HISTORY
    recent_events = await asyncio.to_thread(read_recent_events, history_directory, parsed_query, viewer.get().domains)
    headline = Headline(
        text=f"Following {normalized_query}" if normalized_query else "Following all events", more="Newest first."
    )
    return render_page(
        request,
        "tail.html",
        frame,
        "tail",
        headline=headline,
        query=normalized_query,
        tokens=token_links,
        recent_events=recent_events,
        search_at=link(request, "tail"),
        search_for="add a filter; -word excludes",
        stream=public_path(request, f"/api/v1/tail?{urlencode({'query': normalized_query})}"),
        filter=link(request, "tail", {"query": f"{normalized_query} "})
        if normalized_query
        else f"{link(request, 'tail')}?query=",
    )
