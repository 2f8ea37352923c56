"""The message trace page."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from fastapi import APIRouter, Request
from fastapi.responses import HTMLResponse, Response

from mtaq.console.answers import TimeSpan
from mtaq.console.pages.traffic import said
from mtaq.console.pages.undo import remember
from mtaq.console.pages.view import link, page

router = APIRouter()

#: The minimum width of a time span, so that it stays visible.
_LEAST_SPAN = 0.8


class DrawnSpan(NamedTuple):
    """A segment of the timeline bar, with its colour and width."""

    text: str
    seconds: float
    tone: str
    part: tuple[str, float]


def spans_of(spans: Sequence[TimeSpan]) -> list[DrawnSpan]:
    """Lay out *spans* in proportion to their duration, with a minimum width."""
    whole = sum(span.seconds for span in spans) or 1
    widths = [max(span.seconds / whole * 100, _LEAST_SPAN) for span in spans]
    scale = 100 / sum(widths) if widths else 1
    return [
        DrawnSpan(span.text, span.seconds, span.tone, (span.tone, width * scale - 0.4))
        for span, width in zip(spans, widths, strict=True)
    ]


@router.get("/messages/{id}", name="page:message")
async def message(request: Request, id: str, attempt: int | None = None) -> HTMLResponse:
    """Show a message's trace and the SMTP transcript of one attempt."""
    console = request.app.state.console
    answer, frame = await console.message(id), await console.frame()
    if answer is None:
        return page(request, "nothing.html", frame, "messages", 404, what=f"Message {id} was not found.")
    attempts = [step.attempt for step in answer.steps if step.attempt is not None]
    last = attempts[-1] if attempts else None
    shown = attempt if attempt in attempts else last
    dialogue = None if shown is None else await console.dialogue(id, shown)
    return page(
        request, "message.html", frame, "messages",
        answer=answer, spans=spans_of(answer.spans), attempt=shown, last_attempt=last,
        dialogue=dialogue, json_href=f"/api/v1/messages/{id}",
    )  # fmt: skip


@router.post("/messages/{id}/flush", name="page:flush_message")
async def flush_message(request: Request, id: str) -> Response:
    """Retry a deferred message now."""
    effect = await request.app.state.console.flush(ids=[id])
    return remember(request, said(effect), None, link(request, "message", id=id))
