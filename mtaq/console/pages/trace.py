"""The message trace page."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple
from urllib.parse import quote

from fastapi import APIRouter, Request
from fastapi.responses import HTMLResponse, Response

from mtaq.console.mail.content import find_trial_file
from mtaq.console.mail.headers import is_queued
from mtaq.console.pages.traffic import join_sentences
from mtaq.console.pages.undo import redirect_with_flash
from mtaq.console.pages.view import link, render_page
from mtaq.console.problems import FieldError
from mtaq.console.proxy import public_path
from mtaq.console.schemas.mail import TimeSpan
from mtaq.model.errors import BrokerError

router = APIRouter()

#: The minimum width of a time span, so that it stays visible.
_MIN_SPAN_WIDTH = 0.8


class SpanSegment(NamedTuple):
    """A segment of the timeline bar, with its colour and width."""

    text: str
    seconds: float
    tone: str
    part: tuple[str, float]


def lay_out_spans(spans: Sequence[TimeSpan]) -> list[SpanSegment]:
    """Lay out *spans* in proportion to their duration, with a minimum width."""
    total_s = sum(span.seconds for span in spans) or 1
    widths = [max(span.seconds / total_s * 100, _MIN_SPAN_WIDTH) for span in spans]
    scale = 100 / sum(widths) if widths else 1
    return [
        SpanSegment(span.text, span.seconds, span.tone, (span.tone, width * scale - 0.4))
        for span, width in zip(spans, widths, strict=True)
    ]


@router.get("/messages/{id:path}", name="page:message")
async def message(request: Request, id: str, attempt: int | None = None, headers: bool = False) -> HTMLResponse:
    """Show a message's trace with the SMTP transcript of one attempt, or with its headers if requested."""
    console = request.app.state.console
    trace, frame = await console.message(id), await console.frame()
    if trace is None:
        return render_page(request, "not_found.html", frame, "messages", 404, what=f"Message {id} was not found.")
    attempts = [step.attempt for step in trace.steps if step.attempt is not None]
    last_attempt = attempts[-1] if attempts else None
    selected_attempt = attempt if attempt in attempts else last_attempt
    transcript = None if selected_attempt is None else await console.transcript(id, selected_attempt)
    header_list, header_error = None, ""
    if headers:
        try:
            header_list = await console.message_headers(trace.message.id)
        except (FieldError, BrokerError) as error:
            header_error = str(error)
    return render_page(
        request, "message.html", frame, "messages",
        answer=trace, spans=lay_out_spans(trace.spans), attempt=selected_attempt, last_attempt=last_attempt,
        dialogue=transcript, headers=header_list, header_error=header_error,
        has_content=is_queued(trace.message) or find_trial_file(console.settings_now, trace.message) is not None,
        json_href=public_path(request, f"/api/v1/messages/{quote(id, safe='')}"),
    )  # fmt: skip


@router.post("/messages/{id:path}/flush", name="page:flush_message")
async def flush_message(request: Request, id: str) -> Response:
    """Retry a deferred message now."""
    effect = await request.app.state.console.mail.retry(id)
    return redirect_with_flash(request, join_sentences(effect), None, link(request, "message", id=id))
