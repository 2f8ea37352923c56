"""Pages for creating, listing and removing DKIM keys and API tokens."""

from __future__ import annotations

import asyncio
from typing import Annotated, Any, get_args

from fastapi import APIRouter, Form, Request
from fastapi.responses import Response

from mtaq.console.formatting import spell_count
from mtaq.console.pages.forms import parse_arguments
from mtaq.console.pages.undo import redirect_with_flash
from mtaq.console.pages.view import link, render_page
from mtaq.console.problems import FieldError
from mtaq.console.schemas.common import Headline
from mtaq.model.times import utc_now
from mtaq.rules.rule import get_rule_arguments
from mtaq.rules.types import RULE_TYPES
from mtaq.rules.types.dkim import Algorithm, generate, parse_key_fields
from mtaq.rules.types.token import SCOPES

router = APIRouter()


@router.get("/signing/keys", name="page:dkim")
async def dkim(request: Request) -> Response:
    """List the DKIM keys and their DNS records."""
    return await _render_dkim_page(request, {}, {})


async def _render_dkim_page(request: Request, texts: dict[str, str], errors: dict[str, str]) -> Response:
    console = request.app.state.console
    signing = await console.identity.signing()
    is_open = bool(texts) or "new" in request.query_params
    return render_page(
        request, "dkim.html", await console.frame(), "signing", 422 if errors else 200,
        signing=signing, inputs=texts, errors=errors, is_open=is_open,
        algorithms=[(name, name) for name in get_args(Algorithm)],
    )  # fmt: skip


@router.post("/signing/keys", name="page:create_dkim")
async def create_dkim(request: Request) -> Response:
    """Generate a DKIM key and start signing with it."""
    form = {name: str(value).strip() for name, value in (await request.form()).items() if str(value).strip()}
    rule_type, console = RULE_TYPES["dkim_keys"], request.app.state.console
    parsed = parse_arguments(
        {name: argument for name, argument in get_rule_arguments(rule_type).items() if name != "key"}, form
    )
    algorithm: Any = form.get("algorithm")
    if algorithm not in get_args(Algorithm):
        parsed.errors["algorithm"] = f"Expected one of {', '.join(get_args(Algorithm))}."
    if parsed.errors:
        return await _render_dkim_page(request, form, parsed.errors)
    key_fields = parse_key_fields(await asyncio.to_thread(generate, algorithm))
    key = rule_type.build_rule(parsed.values | key_fields, utc_now())
    if any(stored_key.id == key.id for stored_key in await console.keys()):
        error_message = f"The key {key.id} already exists. Choose another selector, or remove that key first."
        return await _render_dkim_page(request, form, {"selector": error_message})
    await console.change_rules(rule_type.name, [key])
    return redirect_with_flash(
        request, f"Created the key {key.id}. Publish its DNS record.", None, link(request, "dkim")
    )


@router.post("/signing/keys/remove", name="page:remove_dkim")
async def remove_dkim(request: Request, id: Annotated[str, Form()], typed: Annotated[str, Form()] = "") -> Response:
    """Remove a key permanently, once the user has confirmed by typing its selector."""
    if typed.strip() != id.partition("._domainkey.")[0]:
        return await _render_dkim_page(request, {}, {id: f"Type {id.partition('._domainkey.')[0]} to remove this key."})
    await request.app.state.console.change_rules("dkim_keys", remove=[id])
    return redirect_with_flash(request, f"Removed the key {id}.", None, link(request, "dkim"))


@router.get("/tokens", name="page:tokens")
async def tokens(request: Request) -> Response:
    """List the API tokens."""
    return await _render_tokens_page(request, {}, {}, "")


async def _render_tokens_page(request: Request, texts: dict[str, str], errors: dict[str, str], token: str) -> Response:
    console = request.app.state.console
    listing = await console.list_rules("tokens")
    text = f"{spell_count(len(listing.rows), 'API token')}." if listing.rows else "No API tokens yet."
    return render_page(
        request, "tokens.html", await console.frame(), "settings", 422 if errors else 200,
        headline=Headline(text=text), listing=listing, inputs=texts, errors=errors, token=token,
        scopes=[(name, name) for name in SCOPES],
    )  # fmt: skip


@router.post("/tokens", name="page:create_token")
async def create_token(request: Request) -> Response:
    """Generate a token and show it once."""
    form = {name: str(value).strip() for name, value in (await request.form()).items() if str(value).strip()}
    try:
        effect = await request.app.state.console.add_rule("tokens", form)
    except FieldError as error:
        return await _render_tokens_page(request, form, {error.field: str(error)}, "")
    return await _render_tokens_page(request, {}, {}, effect.token or "")


@router.post("/tokens/remove", name="page:remove_token")
async def remove_token(request: Request, id: Annotated[str, Form()]) -> Response:
    """Revoke a token."""
    await request.app.state.console.change_rules("tokens", remove=[id])
    return redirect_with_flash(
        request, "Removed the token. It stops working within 2 s.", None, link(request, "tokens")
    )
