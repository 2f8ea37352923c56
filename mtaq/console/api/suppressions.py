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

from mtaq.console.api.actions import DryRun
from mtaq.console.api.idempotency import IdempotencyKey, IdempotentRoute
from mtaq.console.api.queries import ConsoleDep
from mtaq.console.formatting import spell_count
from mtaq.console.pages.forms import parse_arguments
from mtaq.console.pages.suppressions import build_import
from mtaq.console.problems import FieldError
from mtaq.console.rules.imports import MAX_UPLOAD_BYTES
from mtaq.console.schemas.common import Chip
from mtaq.console.schemas.rules import Effect
from mtaq.console.schemas.suppressions import ImportEffect, SuppressionList
from mtaq.model.times import utc_now
from mtaq.rules.rule import Argument, build_from_arguments, declared_arguments
from mtaq.rules.suppressions import Suppression, declare_removal_arguments

router = APIRouter()
idempotent_router = APIRouter(route_class=IdempotentRoute)  # imports are idempotent anyway and need no key

_CSV_CONTENT = {"text/csv": {"schema": {"type": "string"}}}
_CSV_RESPONSES: dict[int | str, dict[str, Any]] = {200: {"content": _CSV_CONTENT}}
#: Any content type is accepted. Client generators understand this one, and the file may be in any encoding.
_BINARY_FILE_CONTENT = {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}
_REQUEST_BODY_SCHEMA = {"requestBody": {"required": True, "content": _BINARY_FILE_CONTENT | _CSV_CONTENT}}
_ARGUMENTS = declared_arguments(Suppression)


@router.get("/suppressions")
async def suppressions(
    console: ConsoleDep, find: Annotated[str, Query(max_length=400)] = "", cursor: str | None = None
) -> SuppressionList:
    """List suppressions, sorted by pattern. With `find`, list only those that match that address."""
    return await console.suppressed.list(find, cursor)


@router.get("/suppressions.csv", response_class=StreamingResponse, responses=_CSV_RESPONSES)
async def file(console: ConsoleDep) -> StreamingResponse:
    """Export all suppressions as CSV, in the format of `POST /suppressions/import`."""
    chunks = console.suppressed.export_csv()
    first_chunk = await run_in_threadpool(next, chunks)
    return StreamingResponse(chain([first_chunk], chunks), media_type="text/csv")


class NewSuppressions(BaseModel):
    """Recipients to suppress."""

    model_config = ConfigDict(extra="forbid")

    pattern: str | list[str] = Field(description=_ARGUMENTS["pattern"].options["help"])
    sender_domain: str | None = Field(None, description=_ARGUMENTS["sender_domain"].options["help"])
    tag: str | None = Field(None, description=_ARGUMENTS["tag"].options["help"])
    reason: str | None = Field(None, description=_ARGUMENTS["reason"].options["help"])
    expires_at: str | None = Field(None, description=_ARGUMENTS["expires_at"].options["help"])


@idempotent_router.post("/suppressions")
async def suppress(
    console: ConsoleDep, new: NewSuppressions, key: IdempotencyKey = "", dry_run: DryRun = False
) -> Effect:
    """Add suppressions, replacing existing entries for the same recipients."""
    entries, texts = _parse_suppressions(new.model_dump(exclude_none=True), _ARGUMENTS)
    if not dry_run:
        await console.suppressed.put(entries)
    verb = ("was" if len(entries) == 1 else "were") if not dry_run else "would be"
    text = f"{spell_count(len(entries), 'entry', 'entries')} {verb} added to the suppression list."
    return Effect(sentences=[Chip(text=text)], command=f"mtaq suppress add {texts}", done=not dry_run, ids=[])


@router.delete("/suppressions")
async def unsuppress(
    console: ConsoleDep,
    pattern: Annotated[str, Query(min_length=1, max_length=400)],
    sender_domain: str | None = None,
    tag: str | None = None,
    dry_run: DryRun = False,
) -> Effect:
    """Remove a suppression."""
    values = {"pattern": pattern, "sender_domain": sender_domain, "tag": tag}
    given_values = {name: text for name, text in values.items() if text is not None}
    [key], texts = _parse_suppressions(given_values, declare_removal_arguments())
    existing_entry = await console.suppressed.with_store(lambda store: store.find(key, utc_now()))
    if existing_entry is None:
        raise HTTPException(404, f"There is no matching suppression for {pattern}.")
    if not dry_run:
        await console.suppressed.remove(key.pattern, key.sender_domain, key.tag)
    text = f"{key.pattern} {'would be' if dry_run else 'was'} removed from the suppression list."
    return Effect(sentences=[Chip(text=text)], command=f"mtaq suppress remove {texts}", done=not dry_run, ids=[])


def _parse_suppressions(values: dict[str, Any], arguments: dict[str, Argument]) -> tuple[list[Suppression], str]:
    """Parse the request's values into suppressions; also return the equivalent command-line arguments."""
    patterns = values.pop("pattern")
    texts = {name: "<>" if text == "" else text for name, text in values.items()}
    entries = []
    for pattern in dict.fromkeys([patterns] if isinstance(patterns, str) else patterns):
        parsed_form = parse_arguments(arguments, texts | {"pattern": pattern}, "pattern")
        parsed_form.raise_first_error()
        entries.append(build_from_arguments(Suppression, parsed_form.values, created_at=utc_now()))
    if not entries:
        raise FieldError("pattern", "Expected at least one pattern.")
    flags = [f"{_ARGUMENTS[name].flags[0]} {shlex.quote(text)}" for name, text in texts.items()]
    return entries, " ".join([*(shlex.quote(entry.pattern) for entry in entries), *flags])


@router.post("/suppressions/import", openapi_extra=_REQUEST_BODY_SCHEMA)
async def bring(
    console: ConsoleDep,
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
        upload = build_import(body, {name: text for name, text in texts.items() if text})
        size = 0
        async for chunk in request.stream():
            size += len(chunk)
            if size > MAX_UPLOAD_BYTES:
                raise HTTPException(413, "The file is larger than 1 GB. Upload it in parts.")
            body.write(chunk)
        return await (upload.preview if dry_run else upload.apply)(console.suppressed)
