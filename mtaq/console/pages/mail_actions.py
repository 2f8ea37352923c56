"""Confirmation pages for cancelling or resending messages, and for suppressing their recipients."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from functools import partial
from typing import Annotated

from fastapi import APIRouter, Form, Query, Request
from fastapi.responses import Response
from pydantic import AwareDatetime

from mtaq.console.mail.selection import MessageSelection
from mtaq.console.pages.mail import headline_from_error
from mtaq.console.pages.traffic import join_sentences
from mtaq.console.pages.undo import redirect_with_flash
from mtaq.console.pages.view import link, render_page
from mtaq.console.problems import FieldError
from mtaq.console.schemas.common import Headline
from mtaq.console.schemas.rules import Effect

router = APIRouter()

Id = Annotated[str, Query(max_length=1000)]


def _build_return_url(request: Request, selection: MessageSelection) -> str:
    if selection.ids:
        return link(request, "message", id=selection.ids[0])
    return link(request, "messages", {"query": selection.query, "outcome": selection.outcome})


async def _render_confirmation(
    request: Request, selection: MessageSelection, effect: Effect | None, error: FieldError | None, button: str,
    texts: Mapping[str, str] | None = None, *, cancel_cutoff: datetime | None = None,
) -> Response:  # fmt: skip
    """Show a preview of the action, or the error that prevents it."""
    headline, other_sentences = Headline(text=""), []
    if effect is not None:
        headline, other_sentences = Headline(text=effect.sentences[0].text), effect.sentences[1:]
    elif error is not None:
        headline = headline_from_error(error)
    field_error = error if texts is not None and error is not None and error.field in texts else None
    url = request.url if cancel_cutoff is None else request.url.include_query_params(cutoff=cancel_cutoff.isoformat())
    return render_page(
        request, "confirm.html", await request.app.state.console.frame(), "messages",
        200 if error is None else error.status, headline=headline, sentences=other_sentences, effect=effect,
        button=button, back=_build_return_url(request, selection), action=f"?{url.query}",
        texts=texts, errors={} if field_error is None else {field_error.field: str(field_error)},
        offers_bounce=cancel_cutoff is not None,
    )  # fmt: skip


@router.get("/messages/act/cancel", name="page:cancel_messages")
async def preview_cancel(request: Request, id: Id = "", query: str = "", outcome: str = "all") -> Response:
    """Show how many messages would be cancelled."""
    selection = MessageSelection((id,) if id else (), query, outcome)
    try:
        effect = await request.app.state.console.cancel(selection, bounce=False, dry_run=True)
    except FieldError as error:
        return await _render_confirmation(request, selection, None, error, "")
    has_effect = effect.may_match_more or any(cancel_result.result != "not_queued" for cancel_result in effect.results)
    button = ("Cancel message" if id else "Cancel messages") if has_effect else ""
    return await _render_confirmation(request, selection, effect, None, button, cancel_cutoff=effect.cutoff)


@router.post("/messages/act/cancel", name="page:confirm_cancel")
async def cancel(
    request: Request, id: Id = "", query: str = "", outcome: str = "all", cutoff: AwareDatetime | None = None
) -> Response:
    """Cancel the selected messages that had arrived by the time of the preview."""
    selection = MessageSelection((id,) if id else (), query, outcome, cutoff)
    should_bounce = "bounce" in await request.form()
    effect = await request.app.state.console.cancel(selection, bounce=should_bounce, dry_run=False)
    return redirect_with_flash(request, join_sentences(effect), None, _build_return_url(request, selection))


@router.get("/messages/act/again", name="page:again")
async def ask(request: Request, id: Id = "", query: str = "", outcome: str = "all") -> Response:
    """Preview resending the selected messages."""
    selection = MessageSelection((id,) if id else (), query, outcome)
    try:
        effect = await request.app.state.console.mail.resend(selection, dry_run=True)
    except FieldError as error:
        return await _render_confirmation(request, selection, None, error, "")
    return await _render_confirmation(request, selection, effect, None, "Resend message" if id else "Resend messages")


@router.post("/messages/act/again", name="page:send_again")
async def send_again(request: Request, id: Id = "", query: str = "", outcome: str = "all") -> Response:
    """Resend the selected messages."""
    selection = MessageSelection((id,) if id else (), query, outcome)
    try:
        effect = await request.app.state.console.mail.resend(selection, dry_run=False)
    except FieldError as error:  # a consumer removed the message after the preview
        return await _render_confirmation(request, selection, None, error, "")
    return redirect_with_flash(request, join_sentences(effect), None, _build_return_url(request, selection))


@router.post("/messages/act/release", name="page:release")
async def release(
    request: Request, id: Id, reject: bool = False, queue: str = "", reason: Annotated[str, Form()] = ""
) -> Response:
    """Release or reject held mail, and return to the list of *queue* or else to the message."""
    selection = MessageSelection((id,))
    try:
        effect = await request.app.state.console.release(selection.ids, reason if reject else None)
    except FieldError as error:  # another operator was faster
        return await _render_confirmation(request, selection, None, error, "")
    url = link(request, "queue", {"held": "1"}, name=queue) if queue else _build_return_url(request, selection)
    return redirect_with_flash(request, join_sentences(effect), None, url)


@router.get("/messages/act/suppress", name="page:suppress_recipient")
async def ask_who(request: Request, id: Id = "", query: str = "", outcome: str = "all") -> Response:
    """Preview suppressing the selected recipients."""
    return await _suppress(request, MessageSelection((id,) if id else (), query, outcome), {}, dry_run=True)


@router.post("/messages/act/suppress", name="page:suppress_recipients")
async def suppress(request: Request, id: Id = "", query: str = "", outcome: str = "all") -> Response:
    """Suppress the selected recipients."""
    form = {name: str(value).strip() for name, value in (await request.form()).items() if str(value).strip()}
    return await _suppress(
        request, MessageSelection((id,) if id else (), query, outcome), form, dry_run="do" not in form
    )


async def _suppress(
    request: Request, selection: MessageSelection, form: Mapping[str, str], *, dry_run: bool
) -> Response:
    mail_actions = request.app.state.console.mail
    texts = {name: form.get(name, "") for name in ("reason", "expires_at")}
    button = "Suppress recipient" if selection.ids else "Suppress recipients"
    try:
        effect, change = await mail_actions.suppress(selection, texts, dry_run=dry_run)
    except FieldError as error:
        return await _render_confirmation(
            request, selection, None, error, button if error.field in texts else "", texts
        )
    if dry_run:
        return await _render_confirmation(request, selection, effect, None, button, texts)
    return redirect_with_flash(
        request, join_sentences(effect), partial(mail_actions.undo, change), _build_return_url(request, selection)
    )
