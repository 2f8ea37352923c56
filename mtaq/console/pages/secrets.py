"""Pages for creating, listing and removing DKIM keys and API tokens."""

from __future__ import annotations

import asyncio
from typing import Annotated, Any, get_args

from fastapi import APIRouter, Form, Request
from fastapi.responses import Response

from mtaq.console.answers import Headline
from mtaq.console.pages.sentences import arguments, read_arguments
from mtaq.console.pages.undo import remember
from mtaq.console.pages.view import link, page
from mtaq.console.problems import FieldError
from mtaq.console.words import begin
from mtaq.model.times import utc_now
from mtaq.state.kinds import KINDS
from mtaq.state.kinds.dkim import Algorithm, generate, key_facts
from mtaq.state.kinds.token import SCOPES

router = APIRouter()


@router.get("/signing/keys", name="page:dkim")
async def dkim(request: Request) -> Response:
    """List the DKIM keys and their DNS records."""
    return await _dkim(request, {}, {})


async def _dkim(request: Request, texts: dict[str, str], mistakes: dict[str, str]) -> Response:
    console = request.app.state.console
    answer = await console.identity.signing()
    is_open = bool(texts) or "new" in request.query_params
    return page(
        request, "dkim.html", await console.frame(), "signing", 422 if mistakes else 200,
        answer=answer, texts=texts, mistakes=mistakes, algorithms=get_args(Algorithm), is_open=is_open,
    )  # fmt: skip


@router.post("/signing/keys", name="page:make_dkim")
async def make_dkim(request: Request) -> Response:
    """Generate a DKIM key and start signing with it."""
    form = {name: str(value).strip() for name, value in (await request.form()).items() if str(value).strip()}
    kind, console = KINDS["dkim_keys"], request.app.state.console
    typed = read_arguments({name: each for name, each in arguments(kind).items() if name != "key"}, form)
    algorithm: Any = form.get("algorithm")
    if algorithm not in get_args(Algorithm):
        typed.mistakes["algorithm"] = f"Expected one of {', '.join(get_args(Algorithm))}."
    if typed.mistakes:
        return await _dkim(request, form, typed.mistakes)
    facts = key_facts(await asyncio.to_thread(generate, algorithm))
    key = kind.make(typed.values | facts, utc_now())
    if any(each.id == key.id for each in await console.keys()):
        mistake = f"The key {key.id} already exists. Choose another selector, or remove that key first."
        return await _dkim(request, form, {"selector": mistake})
    await console.change_entries(kind.name, [key])
    return remember(request, f"Created the key {key.id}. Publish its DNS record.", None, link(request, "dkim"))


@router.post("/signing/keys/remove", name="page:remove_dkim")
async def remove_dkim(request: Request, id: Annotated[str, Form()], typed: Annotated[str, Form()] = "") -> Response:
    """Remove a key permanently, once the user has confirmed by typing its selector."""
    if typed.strip() != id.partition("._domainkey.")[0]:
        return await _dkim(request, {}, {id: f"Type {id.partition('._domainkey.')[0]} to remove this key."})
    await request.app.state.console.change_entries("dkim_keys", remove=[id])
    return remember(request, f"Removed the key {id}.", None, link(request, "dkim"))


@router.get("/tokens", name="page:tokens")
async def tokens(request: Request) -> Response:
    """List the API tokens."""
    return await _tokens(request, {}, {}, "")


async def _tokens(request: Request, texts: dict[str, str], mistakes: dict[str, str], token: str) -> Response:
    console = request.app.state.console
    found = await console.entries("tokens")
    text = f"{begin(len(found.rows), 'API token')}." if found.rows else "No API tokens yet."
    return page(
        request, "tokens.html", await console.frame(), "settings", 422 if mistakes else 200,
        headline=Headline(text=text), found=found, texts=texts, mistakes=mistakes, token=token, scopes=SCOPES,
    )  # fmt: skip


@router.post("/tokens", name="page:make_token")
async def make_token(request: Request) -> Response:
    """Generate a token and show it once."""
    form = {name: str(value).strip() for name, value in (await request.form()).items() if str(value).strip()}
    try:
        effect = await request.app.state.console.add_entry("tokens", form)
    except FieldError as error:
        return await _tokens(request, form, {error.field: str(error)}, "")
    return await _tokens(request, {}, {}, effect.token or "")


@router.post("/tokens/remove", name="page:remove_token")
async def remove_token(request: Request, id: Annotated[str, Form()]) -> Response:
    """Revoke a token."""
    await request.app.state.console.change_entries("tokens", remove=[id])
    return remember(request, "Removed the token. It stops working within 2 s.", None, link(request, "tokens"))
