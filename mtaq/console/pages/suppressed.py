"""The suppression list pages: search, add, remove, import and export."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from itertools import chain
from typing import IO, Annotated

from fastapi import APIRouter, Form, Request
from fastapi.responses import Response, StreamingResponse
from starlette.concurrency import run_in_threadpool
from starlette.datastructures import UploadFile

from mtaq.console.answers import Headline, ImportEffect
from mtaq.console.imports import MOST_BYTES, Import
from mtaq.console.pages.sentences import fields_of, read_arguments
from mtaq.console.pages.undo import remember
from mtaq.console.pages.view import back_to, link, page
from mtaq.console.problems import FieldError
from mtaq.model.times import utc_now
from mtaq.state.entry import arguments_of, made
from mtaq.state.suppressions import Suppression

router = APIRouter()


@router.get("/suppressed", name="page:suppressed")
async def suppressed(request: Request, find: str = "") -> Response:
    """Show a page of suppressions, or those that match an address."""
    return await _show(request, find, {}, {})


async def _show(request: Request, find: str, texts: dict[str, str], mistakes: dict[str, str]) -> Response:
    console, wrong = request.app.state.console, ""
    try:
        found = await console.suppressed.list(find, request.query_params.get("cursor"))
    except FieldError as error:
        found, wrong = await console.suppressed.list(), str(error)
    return page(
        request, "suppressed.html", await console.frame(), "suppressed", 422 if mistakes or wrong else 200,
        found=found, find=find, wrong=wrong, next_href=link(request, "suppressed", {"cursor": found.next}),
        fields=fields_of("suppressions", arguments_of(Suppression))[0], texts=texts, mistakes=mistakes,
        is_open=bool(texts or mistakes) or "new" in request.query_params,
    )  # fmt: skip


@router.post("/suppressed", name="page:suppress")
async def suppress(request: Request) -> Response:
    """Add a suppression."""
    form = {name: str(value).strip() for name, value in (await request.form()).items() if str(value).strip()}
    typed = read_arguments(arguments_of(Suppression), form, "pattern")
    if typed.mistakes:
        return await _show(request, "", form, typed.mistakes)
    entry = made(Suppression, typed.values, created_at=utc_now())
    store = request.app.state.console.suppressed
    await store.put([entry])
    undo = partial(store.remove, entry.pattern, entry.sender_domain, entry.tag)
    return remember(request, f"{entry.pattern} was added to the suppression list.", undo, link(request, "suppressed"))


@router.post("/suppressed/remove", name="page:unsuppress")
async def remove(
    request: Request,
    pattern: Annotated[str, Form()],
    sender: Annotated[str, Form()] = "",
    tag: Annotated[str, Form()] = "",
) -> Response:
    """Remove a suppression."""
    store = request.app.state.console.suppressed
    entry = await store.remove(pattern, "" if sender == "<>" else sender or None, tag or None)
    undo = None if entry is None else partial(store.put, [entry])
    return remember(request, f"{pattern} was removed from the suppression list.", undo, link(request, "suppressed"))


@router.get("/suppressed.csv", name="page:suppressed_file")
async def file(request: Request) -> Response:
    """Export all suppressions as CSV, with a byte order mark for spreadsheets."""
    pieces: Iterator[str] = request.app.state.console.suppressed.file()
    first = await run_in_threadpool(next, pieces)  # report early errors before the response starts
    return StreamingResponse(
        chain(["\ufeff", first], pieces), media_type="text/csv",
        headers={"Content-Disposition": 'attachment; filename="suppressed.csv"'},
    )  # fmt: skip


@router.get("/suppressed/import", name="page:bring_suppressed")
async def bring(request: Request) -> Response:
    """Show the upload form."""
    return await _import(request, {}, {})


async def _import(
    request: Request, texts: Mapping[str, str], mistakes: Mapping[str, str],
    effect: ImportEffect | None = None, name: str = "",
) -> Response:  # fmt: skip
    text = "Import a suppression list." if effect is None else effect.sentences[0].text
    more = "" if effect is None else "Nothing has been changed yet."
    return page(
        request, "suppressed_import.html", await request.app.state.console.frame(), "suppressed",
        422 if mistakes else 200, headline=Headline(text=text, more=more),
        texts=texts, mistakes=mistakes, effect=effect, name=name,
    )  # fmt: skip


@router.post("/suppressed/import", name="page:check_suppressed")
async def check(request: Request) -> Response:
    """Store an uploaded file and redirect to its preview."""
    if int(request.headers.get("content-length", MOST_BYTES)) >= MOST_BYTES:
        return await _import(request, {}, {"file": "The file is larger than 1 GB. Use mtaq suppress import instead."})
    form = await request.form(max_files=1)
    texts = {name: text.strip() for name, text in form.items() if isinstance(text, str) and text.strip()}
    upload = form.get("file")
    if not isinstance(upload, UploadFile) or not upload.filename:
        return await _import(request, texts, {"file": "Choose a file."})
    console = request.app.state.console
    try:
        brought = import_of(upload.file, texts)
        brought.effect = await brought.look(console.suppressed)
    except FieldError as error:
        upload.file.close()
        return await _import(request, texts, {error.field: str(error)})
    return back_to(request, "import_suppressed", name=console.uploads.keep(brought))


@router.get("/suppressed/import/{name}", name="page:import_suppressed")
async def look(request: Request, name: str) -> Response:
    """Show the preview of an import."""
    brought = request.app.state.console.uploads.find(name)
    if brought is None:
        return back_to(request, "bring_suppressed")
    return await _import(request, {}, {}, brought.effect, name)


def import_of(file: IO[bytes], texts: Mapping[str, str]) -> Import:
    """Create an import from *file* and the form's ``reason``, ``expires_at`` and ``encoding``.

    Raises:
        FieldError: A form value is invalid.
    """
    arguments = {name: arguments_of(Suppression)[name] for name in ("reason", "expires_at")}
    typed = read_arguments(arguments, texts)
    encoding = texts.get("encoding")
    try:
        if encoding is not None and not "a".encode(encoding):
            typed.mistakes["encoding"] = f"{encoding} is not a text encoding."
    except LookupError:
        typed.mistakes["encoding"] = f"{encoding} is not an encoding. Enter one like cp1252 or iso-8859-2."
    if typed.mistakes:
        raise FieldError(*next(iter(typed.mistakes.items())))
    flags = {arguments[name].flags[0]: str(text) for name, text in typed.texts.items()}
    return Import(file, typed.values, encoding, flags | ({"--encoding": encoding} if encoding else {}))


@router.post("/suppressed/import/{name}", name="page:take_suppressed")
async def take(request: Request, name: str) -> Response:
    """Apply an import that has been previewed."""
    console = request.app.state.console
    brought = console.uploads.find(name)
    if brought is None:
        return await _import(request, {}, {"file": "The upload has expired. Choose the file again."})
    try:
        effect = await brought.take(console.suppressed)
    except FieldError as error:
        return await _import(request, {}, {error.field: str(error)})
    undo = partial(brought.undo, console.suppressed)
    return remember(request, effect.sentences[0].text, undo, link(request, "suppressed"))
