"""Every GET: asks the console, and says what it answers."""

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
    """Return who answers. Only what is ``async`` is called here and not in another thread."""
    console: Console = request.app.state.console
    return console


Asked = Annotated[Console, Depends(asked)]
Outcome = Literal["all", "delivered", "waiting", "failed", "refused"]


@router.get("/frame")
async def frame(console: Asked) -> Frame:
    """Who answers, who asks, and which pages need a look."""
    return await console.frame()


@router.get("/now")
async def now(console: Asked, span: Span = "hour") -> Now:
    """Does mail move? What needs a look, what waits and why? Rates of the last hour by minute, or of a day."""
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
    """The answer of `now` once a second, as server-sent events."""
    return await _stream(request, console.live())


@router.get("/tail", response_class=StreamingResponse, responses=_STREAM)
async def tail(request: Request, console: Asked, query: str = "") -> StreamingResponse:
    """The events of each second that a query means: lines, how many matched, how many there were."""
    return await _stream(request, console.tail(query))


@router.get("/sites")
async def sites(console: Asked, cursor: str | None = None) -> SiteList:
    """All sites, those with the most waiting messages first."""
    return await console.sites(cursor)


@router.get("/sites/{site:path}/replies")
async def replies(console: Asked, site: str) -> list[ReplyGroup]:
    """What a site answered in the last hour, with digits and addresses taken out; the commonest first."""
    return await console.replies(site)


@router.get("/sites/{site:path}")
async def site(console: Asked, site: str, span: Span = "hour") -> SiteAnswer:
    """What holds mail to one site. Rates of the last hour by minute, or of a day by ten minutes."""
    if (answer := await console.site(site, span)) is None:
        raise HTTPException(404, f"no mail is known to {site}")
    return answer


@router.get("/messages")
async def messages(console: Asked, query: str = "", outcome: Outcome = "all", cursor: str | None = None) -> MessageList:
    """What became of the messages that a query finds, the newest first."""
    return await console.messages(query, outcome=outcome, cursor=cursor)


@router.get("/messages/{id}")
async def message(console: Asked, id: str) -> MessageStory:
    """Everything that is known of one message; its id is that of the 250."""
    if (answer := await console.message(id)) is None:
        raise HTTPException(404, f"No message {id} is known.")
    return answer


@router.get("/messages/{id}/attempts/{attempt}/dialogue")
async def dialogue(console: Asked, id: str, attempt: int) -> Dialogue:
    """What was said in one attempt, word for word."""
    if (answer := await console.dialogue(id, attempt)) is None:
        raise HTTPException(404, f"No attempt {attempt} of a message {id} is known.")
    return answer


@router.get("/queues")
async def queues(console: Asked) -> QueueList:
    """Where messages pile up, when waiting ones are tried, why some could not be understood."""
    return await console.queues()


Limit = Annotated[int, Query(ge=1, le=100, description="No more than so many.")]
Delayed = Annotated[bool, Query(description="Those that wait for a later attempt.")]


@router.get("/queues/{name:path}/messages")
async def queue(console: Asked, name: str, delayed: Delayed = False, limit: Limit = 10) -> QueueMessages:
    """The first messages of a queue made readable; they stay where they are. Their text needs the scope `operate`."""
    if (answer := await console.queue(name, delayed=delayed, limit=limit)) is None:
        raise HTTPException(404, f"No queue {name} is in the configuration.")
    return answer


@router.get("/reports/{kind}")
async def report(console: Asked, kind: Literal["failures", "sites", "dmarc", "tls"]) -> ReportAnswer:
    """A report: the last 24 hours against a day of the week before.

    `failures` and `sites` are about mail that left, `dmarc` and `tls` what the reports of others say, and ours to them.
    """
    return await console.report(kind)


@router.get("/settings")
async def settings(console: Asked) -> SettingList:
    """Every key of the configuration, its value and where it came from."""
    return console.settings()


@router.get("/changes")
async def changes(console: Asked, cursor: str = "") -> ChangeList:
    """Who changed what through console, API and command line, the newest first."""
    return await console.changes.list(cursor)


def _add_entries(kind: Kind) -> None:
    @router.get(f"/{kind.name.replace('_', '-')}", name=kind.name, summary=f"Entries of `mtaq {kind.verb}`")
    async def entries(console: Asked) -> EntryList:
        return await console.entries(kind.name)


for _kind in KINDS.values():
    _add_entries(_kind)
