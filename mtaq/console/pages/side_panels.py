"""Live status panels on the rule pages for source IPs and clients."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any

from fastapi import APIRouter, Form, Request
from fastapi.responses import Response

from mtaq.console.pages.forms import parse_rule_form
from mtaq.console.pages.undo import change_rules_with_undo
from mtaq.console.pages.view import link
from mtaq.console.problems import FieldError
from mtaq.console.rules.editing import build_rule
from mtaq.state.rules import RULE_TYPES

router = APIRouter()


async def build_status_panel(request: Request, group: str) -> Mapping[str, Any] | None:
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
    rule_type = RULE_TYPES["blocks"]
    parsed = parse_rule_form(rule_type, {"network": client, "expires_at": "1d", "reason": "from the console"})
    if parsed.errors:
        raise FieldError(*next(iter(parsed.errors.items())))
    rule = build_rule(rule_type, parsed.values)
    return await change_rules_with_undo(
        request, rule_type.name, f"{client} is blocked for one day.", link(request, "clients"), [rule]
    )


@router.post("/clients/let-in", name="page:let_in")
async def let_in(request: Request, block: Annotated[str, Form()]) -> Response:
    """Unblock a network."""
    return await change_rules_with_undo(
        request, "blocks", f"Unblocked {block}.", link(request, "clients"), remove=[block]
    )
