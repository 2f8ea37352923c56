"""Live status panels on the rule pages for source IPs and clients."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any

from fastapi import APIRouter, Form, Request
from fastapi.responses import Response

from mtaq.console.entries import make_entry
from mtaq.console.pages.sentences import read
from mtaq.console.pages.undo import change
from mtaq.console.pages.view import link
from mtaq.console.problems import FieldError
from mtaq.state.kinds import KINDS

router = APIRouter()


async def beside(request: Request, group: str) -> Mapping[str, Any] | None:
    """Return the template and data of the panel for the page *group*, or ``None`` if it has none."""
    console = request.app.state.console
    if group == "sources":
        return {"template": "addresses.html", "answer": console.identity.addresses()}
    if group == "clients" and request.query_params.get("kind", "blocks") == "blocks":
        return {"template": "clients.html", "answer": await console.clients()}
    return None


@router.post("/clients/block", name="page:block_client")
async def block(request: Request, client: Annotated[str, Form()]) -> Response:
    """Block a client for one day."""
    kind = KINDS["blocks"]
    typed = read(kind, {"network": client, "expires_at": "1d", "reason": "from the console"})
    if typed.mistakes:
        raise FieldError(*next(iter(typed.mistakes.items())))
    entry = make_entry(kind, typed.values)
    return await change(request, kind.name, f"{client} is blocked for one day.", link(request, "clients"), [entry])


@router.post("/clients/let-in", name="page:let_in")
async def let_in(request: Request, block: Annotated[str, Form()]) -> Response:
    """Unblock a network."""
    return await change(request, "blocks", f"Unblocked {block}.", link(request, "clients"), remove=[block])
