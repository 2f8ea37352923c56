"""API routes for the suppression list, including CSV import and export."""

from __future__ import annotations

import shlex
import tempfile
from itertools import chain
from typing import Annotated, Any

from fastapi import APIRouter, HTTPException, Query, Request
from fastapi.responses import StreamingResponse
from pydantic import BaseModel, ConfigDict, Field
from starlette.concurrency import run_in_threadpool

from mtaq.console.answers import Chip, Effect, ImportEffect, SuppressionList
from mtaq.console.api.acting import DryRun
from mtaq.console.api.once import Key, OnceRoute
from mtaq.console.api.reading import Asked
from mtaq.console.imports import MOST_BYTES
from mtaq.console.pages.sentences import read_arguments
from mtaq.console.pages.suppressed import import_of
from mtaq.console.problems import FieldError
from mtaq.console.words import begin
from mtaq.model.times import utc_now
from mtaq.state.entry import arguments_of, made
from mtaq.state.suppressions import Suppression

router = APIRouter()
once = APIRouter(route_class=OnceRoute)  # imports are idempotent anyway and need no key

_CSV: dict[int | str, dict[str, Any]] = {200: {"content": {"text/csv": {"schema": {"type": "string"}}}}}
_BODY = {"requestBody": {"required": True, "content": {"text/csv": {"schema": {"type": "string"}}}}}
_TYPED = arguments_of(Suppression)


@router.get("/suppressions")
async def suppressions(
    console: Asked, find: Annotated[str, Query(max_length=400)] = "", cursor: str | None = None
) -> SuppressionList:
    """List suppressions in pattern order, or with `find` those that match an address."""
    return await console.suppressed.list(find, cursor)


@router.get("/suppressions.csv", response_class=StreamingResponse, responses=_CSV)
async def file(console: Asked) -> StreamingResponse:
    """Export all suppressions as CSV, in the format of `POST /suppressions/import`."""
    pieces = console.suppressed.file()
    first = await run_in_threadpool(next, pieces)
    return StreamingResponse(chain([first], pieces), media_type="text/csv")


class NewSuppressions(BaseModel):
    """Recipients to suppress."""

    model_config = ConfigDict(extra="forbid")

    pattern: str | list[str] = Field(description=_TYPED["pattern"].how["help"])
    sender_domain: str | None = Field(None, description=_TYPED["sender_domain"].how["help"])
    tag: str | None = Field(None, description=_TYPED["tag"].how["help"])
    reason: str | None = Field(None, description=_TYPED["reason"].how["help"])
    expires_at: str | None = Field(None, description=_TYPED["expires_at"].how["help"])


@once.post("/suppressions")
async def suppress(console: Asked, new: NewSuppressions, key: Key = "", dry_run: DryRun = False) -> Effect:
    """Add suppressions, replacing existing entries for the same recipients."""
    entries, texts = _entries(new.model_dump(exclude_none=True))
    if not dry_run:
        await console.suppressed.put(entries)
    verb = ("was" if len(entries) == 1 else "were") if not dry_run else "would be"
    text = f"{begin(len(entries), 'entry', 'entries')} {verb} added to the suppression list."
    return Effect(sentences=[Chip(text=text)], command=f"mtaq suppress add {texts}", done=not dry_run, ids=[])


@router.delete("/suppressions")
async def unsuppress(
    console: Asked,
    pattern: Annotated[str, Query(min_length=1, max_length=400)],
    sender_domain: str | None = None,
    tag: str | None = None,
    dry_run: DryRun = False,
) -> Effect:
    """Remove a suppression."""
    given = {"pattern": pattern, "sender_domain": sender_domain, "tag": tag}
    [key], texts = _entries({name: text for name, text in given.items() if text is not None})
    there = await console.suppressed.do(lambda store: store.find(key, utc_now()))
    if there is None:
        raise HTTPException(404, f"There is no matching suppression for {pattern}.")
    if not dry_run:
        await console.suppressed.remove(key.pattern, key.sender_domain, key.tag)
    text = f"{key.pattern} {'would be' if dry_run else 'was'} removed from the suppression list."
    return Effect(sentences=[Chip(text=text)], command=f"mtaq suppress remove {texts}", done=not dry_run, ids=[])


def _entries(given: dict[str, Any]) -> tuple[list[Suppression], str]:
    """Return the suppressions described by *values* and the equivalent command-line arguments."""
    patterns = given.pop("pattern")
    texts = {name: "<>" if text == "" else text for name, text in given.items()}
    found = []
    for pattern in dict.fromkeys([patterns] if isinstance(patterns, str) else patterns):
        typed = read_arguments(_TYPED, texts | {"pattern": pattern}, "pattern")
        if typed.mistakes:
            raise FieldError(*next(iter(typed.mistakes.items())))
        found.append(made(Suppression, typed.values, created_at=utc_now()))
    if not found:
        raise FieldError("pattern", "Expected at least one pattern.")
    flags = [f"{_TYPED[name].flags[0]} {shlex.quote(text)}" for name, text in texts.items()]
    return found, " ".join([*(shlex.quote(entry.pattern) for entry in found), *flags])


@router.post("/suppressions/import", openapi_extra=_BODY)
async def bring(
    console: Asked,
    request: Request,
    reason: str = "",
    expires_at: str = "",
    encoding: str = "",
    dry_run: DryRun = False,
) -> ImportEffect:
    """Import suppressions from CSV or from a list with one address per line.

    `reason` and `expires_at` are defaults for rows without them. Invalid lines are skipped and reported.
    """
    texts = {"reason": reason, "expires_at": expires_at, "encoding": encoding}
    with tempfile.TemporaryFile() as body:
        brought = import_of(body, {name: text for name, text in texts.items() if text})
        size = 0
        async for piece in request.stream():
            size += len(piece)
            if size > MOST_BYTES:
                raise HTTPException(413, "Expected at most 1 GB. Send the file in parts.")
            body.write(piece)
        return await (brought.look if dry_run else brought.take)(console.suppressed)
