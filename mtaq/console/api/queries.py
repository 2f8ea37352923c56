"""Read-only API routes, which delegate to ``Console``."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Annotated, Any, Literal

from fastapi import APIRouter, Depends, HTTPException, Query, Request
from fastapi.responses import StreamingResponse

from mtaq.console.console import Console
from mtaq.console.schemas.rules import ChangeList, ReportTable, RuleList, SettingList
from mtaq.console.schemas.traffic import Dashboard, Frame, QueueList, QueueMessages, ReplyGroup, SiteDetails, SiteList
from mtaq.console.stats.rates import Span
from mtaq.rules.rule import RuleType
from mtaq.rules.types import RULE_TYPES

router = APIRouter()


async def get_console(request: Request) -> Console:
    """Return the ``Console``. This is ``async`` so that FastAPI does not run it in a thread."""
    console: Console = request.app.state.console
    return console


ConsoleDep = Annotated[Console, Depends(get_console)]


@router.get("/frame")
async def frame(console: ConsoleDep) -> Frame:
    """Get the instance status, the current user and the menu badges."""
    return await console.frame()


@router.get("/now")
async def now(console: ConsoleDep, span: Span = "hour") -> Dashboard:
    """Get the dashboard: alerts, waiting mail, and rates for the last hour or day."""
    return await console.dashboard(span)


_STREAM_RESPONSES: dict[int | str, dict[str, Any]] = {
    200: {"content": {"text/event-stream": {"schema": {"type": "string"}}}, "description": "Server-sent events"}
}


async def _stream(request: Request, events: AsyncIterator[bytes]) -> StreamingResponse:
    """Stream events until the client loses access. An invalid query raises before the response starts."""
    first_event = await anext(events)

    async def generate() -> AsyncIterator[bytes]:
        yield first_event
        async for event in events:
            if not request.state.has_access():
                return
            yield event

    return StreamingResponse(generate(), media_type="text/event-stream", headers={"Cache-Control": "no-store"})


@router.get("/live", response_class=StreamingResponse, responses=_STREAM_RESPONSES)
async def live(request: Request, console: ConsoleDep) -> StreamingResponse:
    """Stream the dashboard (`GET now`) once a second, as server-sent events."""
    return await _stream(request, console.live())


@router.get("/tail", response_class=StreamingResponse, responses=_STREAM_RESPONSES)
async def tail(request: Request, console: ConsoleDep, query: str = "") -> StreamingResponse:
    """Stream the events that match a query, in one batch per second."""
    return await _stream(request, console.tail(query))


@router.get("/sites")
async def sites(console: ConsoleDep, cursor: str | None = None) -> SiteList:
    """List sites, ordered by the number of waiting messages."""
    return await console.sites(cursor)


@router.get("/sites/{site:path}/replies")
async def replies(console: ConsoleDep, site: str) -> list[ReplyGroup]:
    """List a site's SMTP replies in the last hour, grouped and ordered by frequency."""
    return await console.replies(site)


@router.get("/sites/{site:path}")
async def site(console: ConsoleDep, site: str, span: Span = "hour") -> SiteDetails:
    """Get a site's limits, pauses and rates: per minute for an hour, or per ten minutes for a day."""
    if (result := await console.site(site, span)) is None:
        raise HTTPException(404, f"No mail was sent to {site} recently.")
    return result


@router.get("/queues")
async def queues(console: ConsoleDep) -> QueueList:
    """Get queue depths, the retry schedule and dead-letter reasons."""
    return await console.queues()


Limit = Annotated[int, Query(ge=1, le=100, description="The maximum number of messages to return.")]
Delayed = Annotated[bool, Query(description="Show delayed messages instead of ready ones.")]
Held = Annotated[bool, Query(description="Show only the mail that a script holds, which is in the dead-letter queue.")]


@router.get("/queues/{name:path}/messages")
async def queue(
    console: ConsoleDep, name: str, delayed: Delayed = False, held: Held = False, limit: Limit = 10
) -> QueueMessages:
    """Preview the first messages in a queue without removing them. Bodies require the `operate` scope."""
    if (result := await console.queue(name, delayed=delayed, held=held, limit=limit)) is None:
        raise HTTPException(404, f"Queue {name} is not configured.")
    return result


@router.get("/reports/{kind}")
async def report(console: ConsoleDep, kind: Literal["failures", "sites", "feedback", "dmarc", "tls"]) -> ReportTable:
    """Get a report that compares the last 24 hours with the previous week's daily average.

    `failures`, `sites` and `feedback` cover outbound mail; `dmarc` and `tls` summarize aggregate reports.
    """
    return await console.report(kind)


@router.get("/settings")
async def settings(console: ConsoleDep) -> SettingList:
    """List all configuration keys with their values and origins."""
    return await console.settings()


@router.get("/changes")
async def changes(console: ConsoleDep, cursor: str = "") -> ChangeList:
    """Get the audit log of console, API and command-line changes, newest first."""
    return await console.changes.list(cursor)


def _add_list_route(rule_type: RuleType) -> None:
    @router.get(
        f"/{rule_type.name.replace('_', '-')}",
        name=rule_type.name,
        summary=f"List the rules managed by `mtaq {rule_type.command}`",
    )
    async def entries(console: ConsoleDep) -> RuleList:
        return await console.list_rules(rule_type.name)


for _rule_type in RULE_TYPES.values():
    _add_list_route(_rule_type)
