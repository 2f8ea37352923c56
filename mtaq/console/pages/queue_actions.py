"""Pages for inspecting a queue, requeuing dead letters and composing a message."""

from __future__ import annotations

from email.message import EmailMessage
from email.policy import SMTP
from typing import Annotated

from fastapi import APIRouter, Form, Request
from fastapi.responses import Response

from mtaq.console.answers import Headline
from mtaq.console.pages.sentences import sentence
from mtaq.console.pages.traffic import said
from mtaq.console.pages.undo import remember
from mtaq.console.pages.view import link, page
from mtaq.console.problems import FieldError

router = APIRouter()


@router.post("/requeue", name="page:requeue")
async def requeue(request: Request, reason: Annotated[str, Form()] = "") -> Response:
    """Return dead letters to their original queue."""
    effect = await request.app.state.console.requeue(reason)
    return remember(request, said(effect), None, link(request, "queues"))


@router.get("/queues/{name:path}", name="page:queue")
async def read(request: Request, name: str, delayed: bool = False) -> Response:
    """Show the first messages of a queue."""
    console = request.app.state.console
    answer = await console.queue(name, delayed=delayed)
    if answer is None:
        what = f"Queue {name} is not configured."
        return page(request, "nothing.html", await console.frame(), "queues", 404, what=what)
    return page(request, "queue.html", await console.frame(), "queues", answer=answer)


@router.get("/inject", name="page:inject")
async def write(request: Request) -> Response:
    """Show the form for composing a message."""
    return await _form(request, {}, {})


@router.post("/inject", name="page:send")
async def send(
    request: Request,
    sender: Annotated[str, Form()] = "",
    recipient: Annotated[str, Form()] = "",
    subject: Annotated[str, Form(max_length=500)] = "",
    text: Annotated[str, Form(max_length=100_000)] = "",
) -> Response:
    """Put a message into the outbox."""
    typed = {"sender": sender, "recipient": recipient, "subject": subject, "text": text}
    if not recipient.strip():
        return await _form(request, typed, {"recipient": "Enter one recipient address, like ann@example.com."})
    mail = EmailMessage(policy=SMTP)
    try:
        mail["Subject"], mail["From"], mail["To"] = subject, sender, recipient
        mail.set_content(text)
        message = {"envelope": sender.strip(), "recipient": recipient.strip(), "mime": mail.as_string()}
        effect = await request.app.state.console.inject(message)
    except FieldError as error:
        field = {"envelope": "sender", "recipient": "recipient"}.get(error.field, "")
        instead = " Enter an address like ann@example.com." if field else ""
        return await _form(request, typed, {field: f"{sentence(error)}{instead}"})
    except ValueError as error:
        return await _form(request, typed, {"": str(error)})
    return remember(request, said(effect), None, link(request, "queues"))


async def _form(request: Request, typed: dict[str, str], mistakes: dict[str, str]) -> Response:
    headline = Headline(text="Send a message.", more=("It goes directly to the outbox, bypassing your script."))
    frame = await request.app.state.console.frame()
    status = 422 if mistakes else 200
    return page(request, "inject.html", frame, "queues", status, headline=headline, typed=typed, mistakes=mistakes)
