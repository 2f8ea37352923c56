"""Pages for inspecting a queue, requeuing dead letters and composing a message."""

from __future__ import annotations

from email.message import EmailMessage
from email.policy import SMTP
from typing import Annotated

from fastapi import APIRouter, Form, Request
from fastapi.responses import Response

from mtaq.admin.submission import get_submission_queue
from mtaq.console.pages.forms import format_error
from mtaq.console.pages.mail import headline_from_error
from mtaq.console.pages.traffic import join_sentences
from mtaq.console.pages.undo import redirect_with_flash
from mtaq.console.pages.view import link, render_page
from mtaq.console.problems import FieldError
from mtaq.console.queues.purge import is_purgeable
from mtaq.console.schemas.common import Headline

router = APIRouter()


@router.post("/requeue", name="page:requeue")
async def requeue(request: Request, reason: Annotated[str, Form()] = "") -> Response:
    """Return dead letters to their original queue."""
    effect = await request.app.state.console.requeue(reason)
    return redirect_with_flash(request, join_sentences(effect), None, link(request, "queues"))


@router.get("/purge", name="page:preview_purge")
async def preview_purge(request: Request, queue: str, older_than: str = "") -> Response:
    """Show how many messages would be deleted."""
    console, back = request.app.state.console, link(request, "queue", name=queue)
    try:
        effect = await console.purge(queue, older_than, dry_run=True)
    except FieldError as error:
        frame, headline = await console.frame(), headline_from_error(error)
        return render_page(
            request, "confirm.html", frame, "queues", error.status, headline=headline, back=back, button=""
        )
    return render_page(
        request, "confirm.html", await console.frame(), "queues", headline=Headline(text=effect.sentences[0].text),
        sentences=effect.sentences[1:], effect=effect, button="Delete messages" if effect.count else "", back=back,
        action=link(request, "purge", {"queue": queue, "older_than": effect.cutoff.isoformat()}), texts=None,
        offers_bounce=False,
    )  # fmt: skip


@router.post("/purge", name="page:purge")
async def purge(request: Request, queue: str, older_than: str) -> Response:
    """Delete the messages that the preview counted."""
    effect = await request.app.state.console.purge(queue, older_than)
    return redirect_with_flash(request, join_sentences(effect), None, link(request, "queues"))


@router.get("/queues/{name:path}", name="page:queue")
async def show_queue(request: Request, name: str, delayed: bool = False, held: bool = False) -> Response:
    """Show the first messages of a queue, or only its held mail."""
    console = request.app.state.console
    queue_messages = await console.queue(name, delayed=delayed, held=held, limit=50 if held else 10)
    if queue_messages is None:
        error_text = f"Queue {name} is not configured."
        return render_page(request, "not_found.html", await console.frame(), "queues", 404, what=error_text)
    can_purge = is_purgeable(console.settings_now, name) and not all(
        each.held_copy_id for each in queue_messages.messages
    )
    return render_page(
        request, "queue.html", await console.frame(), "queues", answer=queue_messages, can_purge=can_purge
    )


@router.get("/inject", name="page:inject")
async def compose(request: Request) -> Response:
    """Show the form for composing a message."""
    return await _render_compose_form(request, {}, {})


@router.post("/inject", name="page:send")
async def send(
    request: Request,
    sender: Annotated[str, Form()] = "",
    recipient: Annotated[str, Form()] = "",
    subject: Annotated[str, Form(max_length=500)] = "",
    text: Annotated[str, Form(max_length=100_000)] = "",
) -> Response:
    """Queue the message from the form."""
    values = {"sender": sender, "recipient": recipient, "subject": subject, "text": text}
    if not recipient.strip():
        return await _render_compose_form(
            request, values, {"recipient": "Enter one recipient address, like ann@example.com."}
        )
    email_message = EmailMessage(policy=SMTP)
    try:
        email_message["Subject"], email_message["From"], email_message["To"] = subject, sender, recipient
        email_message.set_content(text)
        message = {"envelope": sender.strip(), "recipient": recipient.strip(), "mime": email_message.as_string()}
        effect = await request.app.state.console.inject(message, peer=request.client)
    except FieldError as error:
        field = {"envelope": "sender", "recipient": "recipient"}.get(error.field, "")
        hint = " Enter an address like ann@example.com." if field else ""
        return await _render_compose_form(request, values, {field: f"{format_error(error)}{hint}"})
    except ValueError as error:
        return await _render_compose_form(request, values, {"": str(error)})
    return redirect_with_flash(request, join_sentences(effect), None, link(request, "queues"))


async def _render_compose_form(request: Request, values: dict[str, str], errors: dict[str, str]) -> Response:
    settings = request.app.state.console.settings_now
    is_direct = get_submission_queue(settings) == settings.queues.rabbitmq_outbox
    path = "directly to the outbox, bypassing your script" if is_direct else "to the inbox, for your script"
    headline = Headline(text="Send a message.", more=f"The message goes {path}.")
    frame = await request.app.state.console.frame()
    status = 422 if errors else 200
    return render_page(request, "inject.html", frame, "queues", status, headline=headline, inputs=values, errors=errors)
