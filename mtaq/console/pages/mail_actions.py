"""Confirmation pages for resending messages and suppressing their recipients."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Annotated

from fastapi import APIRouter, Query, Request
from fastapi.responses import Response

from mtaq.console.answers import Effect, Headline
from mtaq.console.chosen import Chosen
from mtaq.console.pages.mail import headline_of
from mtaq.console.pages.traffic import said
from mtaq.console.pages.undo import remember
from mtaq.console.pages.view import link, page
from mtaq.console.problems import FieldError

router = APIRouter()

Id = Annotated[str, Query(max_length=200)]


def _back(request: Request, chosen: Chosen) -> str:
    if chosen.ids:
        return link(request, "message", id=chosen.ids[0])
    return link(request, "messages", {"query": chosen.query, "outcome": chosen.outcome})


async def _page(
    request: Request, chosen: Chosen, effect: Effect | None, problem: FieldError | None, button: str,
    texts: Mapping[str, str] | None = None,
) -> Response:  # fmt: skip
    """Show a preview of the action, or the error that prevents it."""
    headline, rest = Headline(text=""), []
    if effect is not None:
        headline, rest = Headline(text=effect.sentences[0].text), effect.sentences[1:]
    elif problem is not None:
        headline = headline_of(problem)
    mistake = problem if texts is not None and problem is not None and problem.field in texts else None
    return page(
        request, "act.html", await request.app.state.console.frame(), "messages",
        200 if problem is None else problem.status, headline=headline, sentences=rest, effect=effect,
        button=button, back=_back(request, chosen), action=f"{request.url.path}?{request.url.query}",
        texts=texts, mistake=mistake,
    )  # fmt: skip


@router.get("/messages/act/again", name="page:again")
async def ask(request: Request, id: Id = "", query: str = "", outcome: str = "all") -> Response:
    """Preview resending the selected messages."""
    chosen = Chosen((id,) if id else (), query, outcome)
    try:
        effect = await request.app.state.console.mail.again(chosen, dry_run=True)
    except FieldError as error:
        return await _page(request, chosen, None, error, "")
    return await _page(request, chosen, effect, None, "Resend message" if id else "Resend messages")


@router.post("/messages/act/again", name="page:send_again")
async def send_again(request: Request, id: Id = "", query: str = "", outcome: str = "all") -> Response:
    """Resend the selected messages."""
    chosen = Chosen((id,) if id else (), query, outcome)
    try:
        effect = await request.app.state.console.mail.again(chosen, dry_run=False)
    except FieldError as error:  # a consumer removed the message after the preview
        return await _page(request, chosen, None, error, "")
    return remember(request, said(effect), None, _back(request, chosen))


@router.get("/messages/act/suppress", name="page:suppress_recipient")
async def ask_who(request: Request, id: Id = "", query: str = "", outcome: str = "all") -> Response:
    """Preview suppressing the selected recipients."""
    return await _suppress(request, Chosen((id,) if id else (), query, outcome), {}, dry_run=True)


@router.post("/messages/act/suppress", name="page:suppress_recipients")
async def suppress(request: Request, id: Id = "", query: str = "", outcome: str = "all") -> Response:
    """Suppress the selected recipients."""
    form = {name: str(value).strip() for name, value in (await request.form()).items() if str(value).strip()}
    return await _suppress(request, Chosen((id,) if id else (), query, outcome), form, dry_run="do" not in form)


async def _suppress(request: Request, chosen: Chosen, form: Mapping[str, str], *, dry_run: bool) -> Response:
    mail = request.app.state.console.mail
    texts = {name: form.get(name, "") for name in ("reason", "expires_at")}
    button = "Suppress recipient" if chosen.ids else "Suppress recipients"
    try:
        effect, changed = await mail.suppress(chosen, texts, dry_run=dry_run)
    except FieldError as error:
        return await _page(request, chosen, None, error, button if error.field in texts else "", texts)
    if dry_run:
        return await _page(request, chosen, effect, None, button, texts)
    return remember(request, said(effect), partial(mail.undo, changed), _back(request, chosen))
