"""Live status panels on the rule pages for source IPs, clients and TLS."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from fastapi import APIRouter, Form, Request
from fastapi.responses import Response

from mtaq.console.pages.forms import parse_rule_form
from mtaq.console.pages.undo import change_rules_with_undo
from mtaq.console.pages.view import link
from mtaq.console.rules.editing import build_rule
from mtaq.console.schemas.common import Headline
from mtaq.rules.types import RULE_TYPES

router = APIRouter()


class StatusPanel(NamedTuple):
    """A panel above a rule list. Its *headline*, if any, is used as the page headline."""

    template: str
    data: object
    headline: Headline | None = None


async def build_status_panel(request: Request, group: str) -> StatusPanel | None:
    """Return the status panel for a rule page, or ``None`` if the page has none."""
    console = request.app.state.console
    match group:
        case "sources":
            addresses = console.identity.addresses()
            return StatusPanel("source_ips.html", addresses, addresses.headline)
        case "clients":
            clients = await console.clients()
            return StatusPanel("clients.html", clients, clients.headline)
        case "tls":
            return StatusPanel("certificates.html", (await console.identity.signing()).certificates)
    return None


@router.post("/clients/block", name="page:block_client")
async def block(request: Request, client: Annotated[str, Form()]) -> Response:
    """Block a client for one day."""
    rule_type = RULE_TYPES["blocks"]
    parsed = parse_rule_form(rule_type, {"network": client, "expires_at": "1d", "reason": "from the console"})
    parsed.raise_first_error()
    rule = build_rule(rule_type, parsed.values)
    return await change_rules_with_undo(
        request, rule_type.name, f"{client} is blocked for one day.", link(request, "clients"), [rule]
    )


@router.post("/clients/unblock", name="page:unblock_client")
async def unblock(request: Request, block: Annotated[str, Form()]) -> Response:
    """Unblock a network."""
    return await change_rules_with_undo(
        request, "blocks", f"Unblocked {block}.", link(request, "clients"), remove=[block]
    )
