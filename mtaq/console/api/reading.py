"""Read-only API routes, which delegate to ``Console``."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Annotated, Any, Literal

from fastapi import APIRouter, Depends, HTTPException, Query, Request
from fastapi.responses import StreamingResponse

from mtaq.console.answers import (
    ChangeList,
    Dialogue,
    EntryList,
    Frame,
    MessageList,
    MessageStory,
    Now,
    QueueList,
    QueueMessages,
    ReplyGroup,
    ReportAnswer,
    SettingList,
    SiteAnswer,
    SiteList,
)
from mtaq.console.console import Console
from mtaq.console.rates import Span
from mtaq.state.entry import Kind
from mtaq.state.kinds import KINDS

router = APIRouter()


async def asked(request: Request) -> Console:
    """Return the ``Console``. This is ``async`` so that FastAPI does not run it in a thread."""
    console: Console = request.app.state.console
    return console


Asked = Annotated[Console, Depends(asked)]
Outcome = Literal["all", "delivered", "waiting", "failed", "refused"]


@router.get("/frame")
async def frame(console: Asked) -> Frame:
    """Get the instance status, the current user and the menu badges."""
    return await console.frame()


@router.get("/now")
async def now(console: Asked, span: Span = "hour") -> Now:
    """Get the dashboard: alerts, waiting mail, and rates for the last hour or day."""
    return await console.now(span)


_STREAM: dict[int | str, dict[str, Any]] = {
    200: {"content": {"text/event-stream": {"schema": {"type": "string"}}}, "description": "Server-sent events"}
}


async def _stream(request: Request, told: AsyncIterator[bytes]) -> StreamingResponse:
    """Stream events until the client loses access. An invalid query raises before the response starts."""
    first = await anext(told)

    async def all_of_it() -> AsyncIterator[bytes]:
        yield first
        async for each in told:
            if not request.state.has_access():
                return
            yield each

    return StreamingResponse(all_of_it(), media_type="text/event-stream", headers={"Cache-Control": "no-store"})


@router.get("/live", response_class=StreamingResponse, responses=_STREAM)
async def live(request: Request, console: Asked) -> StreamingResponse:
    """Stream the response of `now` once a second, as server-sent events."""
    return await _stream(request, console.live())


@router.get("/tail", response_class=StreamingResponse, responses=_STREAM)
async def tail(request: Request, console: Asked, query: str = "") -> StreamingResponse:
    """Stream the events that match a query, in one batch per second."""
    return await _stream(request, console.tail(query))


@router.get("/sites")
async def sites(console: Asked, cursor: str | None = None) -> SiteList:
    """List sites, ordered by the number of waiting messages."""
    return await console.sites(cursor)


@router.get("/sites/{site:path}/replies")
async def replies(console: Asked, site: str) -> list[ReplyGroup]:
    """List a site's SMTP replies in the last hour, grouped and ordered by frequency."""
    return await console.replies(site)


@router.get("/sites/{site:path}")
async def site(console: Asked, site: str, span: Span = "hour") -> SiteAnswer:
    """Get a site's limits, pauses and rates: per minute for an hour, or per ten minutes for a day."""
    if (answer := await console.site(site, span)) is None:
        raise HTTPException(404, f"no recent mail for {site}")
    return answer


@router.get("/messages")
async def messages(console: Asked, query: str = "", outcome: Outcome = "all", cursor: str | None = None) -> MessageList:
    """Search messages and their delivery status, newest first."""
    return await console.messages(query, outcome=outcome, cursor=cursor)


@router.get("/messages/{id}")
async def message(console: Asked, id: str) -> MessageStory:
    """Get the trace of a message by the ID from its 250 reply."""
    if (answer := await console.message(id)) is None:
        raise HTTPException(404, f"Message {id} was not found.")
    return answer


@router.get("/messages/{id}/attempts/{attempt}/dialogue")
async def dialogue(console: Asked, id: str, attempt: int) -> Dialogue:
    """Get the SMTP transcript of one delivery attempt."""
    if (answer := await console.dialogue(id, attempt)) is None:
        raise HTTPException(404, f"Attempt {attempt} of message {id} was not found.")
    return answer


@router.get("/queues")
async def queues(console: Asked) -> QueueList:
    """Get queue depths, the retry schedule and dead-letter reasons."""
    return await console.queues()


Limit = Annotated[int, Query(ge=1, le=100, description="The maximum number of messages.")]
Delayed = Annotated[bool, Query(description="Show delayed messages instead of ready ones.")]


@router.get("/queues/{name:path}/messages")
async def queue(console: Asked, name: str, delayed: Delayed = False, limit: Limit = 10) -> QueueMessages:
    """Preview the first messages in a queue without removing them. Bodies require the `operate` scope."""
    if (answer := await console.queue(name, delayed=delayed, limit=limit)) is None:
        raise HTTPException(404, f"Queue {name} is not configured.")
    return answer


@router.get("/reports/{kind}")
async def report(console: Asked, kind: Literal["failures", "sites", "dmarc", "tls"]) -> ReportAnswer:
    """Get a report that compares the last 24 hours with the previous week's daily average.

    `failures` and `sites` cover outbound mail; `dmarc` and `tls` summarize aggregate reports received and sent.
    """
    return await console.report(kind)


@router.get("/settings")
async def settings(console: Asked) -> SettingList:
    """List all configuration keys with their values and origins."""
    return console.settings()


@router.get("/changes")
async def changes(console: Asked, cursor: str = "") -> ChangeList:
    """Get the audit log of console, API and command-line changes, newest first."""
    return await console.changes.list(cursor)


def _add_entries(kind: Kind) -> None:
    @router.get(f"/{kind.name.replace('_', '-')}", name=kind.name, summary=f"List the rules of `mtaq {kind.verb}`")
    async def entries(console: Asked) -> EntryList:
        return await console.entries(kind.name)


for _kind in KINDS.values():
    _add_entries(_kind)
