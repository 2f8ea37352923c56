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

from mtaq.console.pages.forms import layout_fields, parse_arguments
from mtaq.console.pages.undo import Undo, redirect_with_flash
from mtaq.console.pages.view import link, redirect_to, render_page
from mtaq.console.problems import FieldError
from mtaq.console.rules.imports import MAX_UPLOAD_BYTES, SuppressionImport
from mtaq.console.schemas.common import Headline
from mtaq.console.schemas.suppressions import ImportEffect
from mtaq.model.times import utc_now
from mtaq.rules.rule import build_from_arguments, declared_arguments
from mtaq.rules.suppressions import Suppression

router = APIRouter()


@router.get("/suppressed", name="page:suppressed")
async def suppressed(request: Request, find: str = "") -> Response:
    """Show a page of suppressions, or those that match an address."""
    return await _render_list(request, find, {}, {})


async def _render_list(request: Request, find: str, texts: dict[str, str], errors: dict[str, str]) -> Response:
    console, search_error = request.app.state.console, ""
    try:
        listing = await console.suppressed.list(find, request.query_params.get("cursor"))
    except FieldError as error:
        listing, search_error = await console.suppressed.list(), str(error)
    return render_page(
        request, "suppressions.html", await console.frame(), "suppressed", 422 if errors or search_error else 200,
        listing=listing, find=find, search_error=search_error,
        next_href=link(request, "suppressed", {"cursor": listing.next}),
        fields=layout_fields("suppressions", declared_arguments(Suppression))[0], inputs=texts, errors=errors,
        is_open=bool(texts or errors) or "new" in request.query_params,
    )  # fmt: skip


@router.post("/suppressed", name="page:suppress")
async def suppress(request: Request) -> Response:
    """Add a suppression."""
    form = {name: str(value).strip() for name, value in (await request.form()).items() if str(value).strip()}
    parsed = parse_arguments(declared_arguments(Suppression), form, "pattern")
    if parsed.errors:
        return await _render_list(request, "", form, parsed.errors)
    entry = build_from_arguments(Suppression, parsed.values, created_at=utc_now())
    store = request.app.state.console.suppressed
    replaced_entry = await store.replace(entry)
    undo: Undo = partial(store.remove, entry.pattern, entry.sender_domain, entry.tag)
    if replaced_entry is not None:
        undo = partial(store.put, [replaced_entry])
    return redirect_with_flash(
        request, f"{entry.pattern} was added to the suppression list.", undo, link(request, "suppressed")
    )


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
    return_url = link(request, "suppressed")
    if entry is None:
        return redirect_with_flash(request, f"{pattern} is no longer in the suppression list.", None, return_url)
    text = f"{pattern} was removed from the suppression list."
    return redirect_with_flash(request, text, partial(store.put, [entry]), return_url)


@router.get("/suppressed.csv", name="page:export_suppressions")
async def export(request: Request) -> Response:
    """Export all suppressions as CSV, with a byte order mark for spreadsheets."""
    chunks: Iterator[str] = request.app.state.console.suppressed.export_csv()
    first_chunk = await run_in_threadpool(next, chunks)  # report early errors before the response starts
    return StreamingResponse(
        chain(["\ufeff", first_chunk], chunks), media_type="text/csv",
        headers={"Content-Disposition": 'attachment; filename="suppressed.csv"'},
    )  # fmt: skip


@router.get("/suppressed/import", name="page:import_form")
async def show_upload_form(request: Request) -> Response:
    """Show the upload form."""
    return await _render_import_page(request, {}, {})


async def _render_import_page(
    request: Request, texts: Mapping[str, str], errors: Mapping[str, str],
    effect: ImportEffect | None = None, name: str = "",
) -> Response:  # fmt: skip
    text = "Import a suppression list." if effect is None else effect.sentences[0].text
    detail = "" if effect is None else "Nothing has been changed yet."
    return render_page(
        request, "suppressions_import.html", await request.app.state.console.frame(), "suppressed",
        422 if errors else 200, headline=Headline(text=text, more=detail),
        inputs=texts, errors=errors, effect=effect, name=name,
    )  # fmt: skip


@router.post("/suppressed/import", name="page:upload_import")
async def upload_file(request: Request) -> Response:
    """Store an uploaded file and redirect to its preview."""
    if int(request.headers.get("content-length", MAX_UPLOAD_BYTES)) >= MAX_UPLOAD_BYTES:
        return await _render_import_page(
            request, {}, {"file": "The file is larger than 1 GB. Use mtaq suppress import instead."}
        )
    form = await request.form(max_files=1)
    texts = {name: text.strip() for name, text in form.items() if isinstance(text, str) and text.strip()}
    upload = form.get("file")
    if not isinstance(upload, UploadFile) or not upload.filename:
        return await _render_import_page(request, texts, {"file": "Choose a file."})
    console = request.app.state.console
    try:
        pending_import = build_import(upload.file, texts)
        pending_import.effect = await pending_import.preview(console.suppressed)
    except FieldError as error:
        upload.file.close()
        return await _render_import_page(request, texts, {error.field: str(error)})
    return redirect_to(request, "preview_import", name=console.uploads.add(pending_import))


@router.get("/suppressed/import/{name}", name="page:preview_import")
async def preview_import(request: Request, name: str) -> Response:
    """Show the preview of an import."""
    pending_import = request.app.state.console.uploads.find(name)
    if pending_import is None:
        return redirect_to(request, "import_form")
    return await _render_import_page(request, {}, {}, pending_import.effect, name)


def build_import(file: IO[bytes], texts: Mapping[str, str]) -> SuppressionImport:
    """Create an import from *file* and the form's ``reason``, ``expires_at`` and ``encoding``.

    Raises:
        FieldError: A form value is invalid.
    """
    arguments = {name: declared_arguments(Suppression)[name] for name in ("reason", "expires_at")}
    parsed = parse_arguments(arguments, texts)
    encoding = texts.get("encoding")
    try:
        if encoding is not None and not "a".encode(encoding):
            parsed.errors["encoding"] = f"{encoding} is not a text encoding."
    except LookupError:
        parsed.errors["encoding"] = f"Unknown encoding {encoding}. Enter a name such as cp1252 or iso-8859-2."
    parsed.raise_first_error()
    flags = {arguments[name].flags[0]: str(text) for name, text in parsed.texts.items()}
    return SuppressionImport(file, parsed.values, encoding, flags | ({"--encoding": encoding} if encoding else {}))


@router.post("/suppressed/import/{name}", name="page:apply_import")
async def apply_import(request: Request, name: str) -> Response:
    """Apply an import that has been previewed."""
    console = request.app.state.console
    pending_import = console.uploads.find(name)
    if pending_import is None:
        return await _render_import_page(request, {}, {"file": "The upload has expired. Choose the file again."})
    try:
        effect = await pending_import.apply(console.suppressed)
    except FieldError as error:
        return await _render_import_page(request, {}, {error.field: str(error)})
    undo = partial(pending_import.undo, console.suppressed)
    return redirect_with_flash(request, effect.sentences[0].text, undo, link(request, "suppressed"))
