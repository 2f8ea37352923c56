"""The rule pages. Every rule type gets a list, an editor and, if it supports one, a test form."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from fastapi import APIRouter, Request
from fastapi.responses import HTMLResponse, Response

from mtaq.console import words
from mtaq.console.answers import Chip, EntryList, EntryRow
from mtaq.console.entries import entry_row, make_entry
from mtaq.console.pages.beside import beside
from mtaq.console.pages.sentences import Typed, command, fields, questions, read, read_arguments, sentence, texts_of
from mtaq.console.pages.undo import change, remember
from mtaq.console.pages.view import link, page
from mtaq.model.times import utc_now
from mtaq.state.entry import Kind
from mtaq.state.kinds import KINDS
from mtaq.state.store import TooManyEntries

router = APIRouter()


class EntryPage(NamedTuple):
    """A rule page: its title, and the tab label of each rule type on it."""

    name: str
    kinds: Mapping[str, str]


PAGES = {
    "limits": EntryPage("Limits and warm-up", {"throttles": "Limits", "warm_ups": "Warm-up"}),
    "pauses": EntryPage("Pauses", {"pauses": "Pauses"}),
    "replies": EntryPage("Reply patterns", {"flood_patterns": "Backoff (flood)", "response_patterns": "Responses"}),
    "rewrites": EntryPage("Rewrites", {"rewrite_rules": "Rewrites"}),
    "errors": EntryPage("Forced errors", {"forced_errors": "Forced errors"}),
    "sources": EntryPage("Sources and pools", {"sources": "EHLO names", "pools": "Pools"}),
    "signing": EntryPage("TLS and DNS", {"tls_levels": "TLS", "dns_overrides": "DNS"}),
    "clients": EntryPage("Clients", {"blocks": "Blocked", "local_addresses": "Local addresses"}),
}

#: The menu item to highlight for pages that have none of their own.
_MENU = {"errors": "suppressed"}

#: Omitted from the type-specific columns, since every list ends with the expiry and reason.
_ALSO = frozenset({"reason", "expires", "added", "set", "automatic", "comment"})


class Asked(NamedTuple):
    """The rule list and rule that a request refers to.

    Attributes:
        group: A key of ``PAGES``.
        rule_type: The rule type being listed.
        edited: The rule open in the editor.
        base_query: The query parameters that select the rule type.
    """

    group: str
    kind: Kind
    found: EntryList
    edited: EntryRow | None
    where: Mapping[str, str]


async def _asked(request: Request, group: str) -> Asked:
    kinds, query = PAGES[group].kinds, request.query_params
    first = next(iter(kinds))
    name = query["kind"] if query.get("kind") in kinds else first
    found = await request.app.state.console.entries(name)
    edited = next((row for row in found.rows if row.id == query.get("edit")), None)
    return Asked(group, KINDS[name], found, edited, {} if name == first else {"kind": name})


async def show(
    request: Request, asked: Asked, texts: Mapping[str, str] | None = None, mistake: str = "", status: int = 200
) -> HTMLResponse:
    """Render the page. *texts* holds the editor's input and *error_message* any form-level error."""
    group, kind, found, edited, where = asked
    console, query = request.app.state.console, request.query_params
    if texts is None and (edited is not None or "new" in query):
        texts = dict(query) if edited is None else texts_of(kind, edited)
    columns = _columns(found)
    view = {
        "name": PAGES[group].name,
        "one": kind.one or "rule",
        "href": link(request, group, where),
        "new": link(request, group, {**where, "new": "1"}),
        "kinds": [
            {"name": name, "href": link(request, group, {"kind": each}), "is_here": each == kind.name}
            for each, name in PAGES[group].kinds.items()
        ],
        "columns": [*(name.replace("_", " ").capitalize() for name in columns), "Expires", "Reason"],
        "rows": [_row(request, asked, columns, row) for row in found.rows],
        "what": f"{kind.adding[0].upper()}{kind.adding[1:]}.",
        "editor": None if texts is None else _editor(request, asked, texts, mistake),
        "test": await _test(request, asked),
        "beside": await beside(request, group),
    }
    return page(
        request, "entries.html", await console.frame(), _MENU.get(group, group), status=status, answer=found, view=view
    )


def _columns(found: EntryList) -> list[str]:
    """Return the non-empty columns, with the destination first."""
    names = [name for name in (found.rows[0].cells if found.rows else ()) if name not in _ALSO]
    said = [name for name in names if name in ("from", "to") or any(row.cells[name] for row in found.rows)]
    return sorted(said, key=lambda name: name != "to")


def _row(request: Request, asked: Asked, columns: Sequence[str], row: EntryRow) -> dict[str, Any]:
    cells = ["everything" if name == "to" and row.cells[name] == "*" else _cell(row.cells[name]) for name in columns]
    until = "never" if row.expires_at is None else words.clock(row.expires_at, now=utc_now())
    reason = row.reason or str(row.cells.get("comment") or "")
    return {
        "cells": [*cells, until, f"Automatic: {reason}" if row.automatic else reason],
        "href": link(request, asked.group, {**asked.where, "edit": row.id}),
        "is_open": asked.edited is not None and row.id == asked.edited.id,
    }


def _cell(value: str | bool | datetime | None) -> str:
    if value in (None, "", "*"):
        return "any"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return words.clock(value, now=utc_now()) if isinstance(value, datetime) else str(value)


def _editor(request: Request, asked: Asked, texts: Mapping[str, str], mistake: str) -> dict[str, Any]:
    """Return the editor's template context: its fields, a preview and the equivalent command."""
    kind, edited = asked.kind, asked.edited
    typed, one = read(kind, texts), kind.one or "rule"
    is_untouched = not mistake and "do" not in texts
    sentence, others = fields(kind)
    return {
        "title": f"New {one}" if edited is None else f"{one[0].upper()}{one[1:]} {edited.id}",
        "action": link(request, asked.group, {**asked.where, "edit": edited.id if edited else None, "new": "1"}),
        "is_new": edited is None,
        "fields": sentence,
        "others": others,
        "texts": texts,
        "mistakes": {} if is_untouched else typed.mistakes | ({"": mistake} if mistake else {}),
        "command": command(kind, typed.texts),
        "effects": [] if is_untouched and edited is None else _effects(request, asked, typed),
        "is_open": any(field.name in typed.mistakes or texts.get(field.name) for field in others),
    }


def _effects(request: Request, asked: Asked, typed: Typed) -> list[Chip]:
    """Describe the effect of saving, or the errors that prevent it."""
    if typed.mistakes:
        return [Chip(text=text, tone="lost") for text in typed.mistakes.values()]
    try:
        entry = make_entry(asked.kind, typed.values)
    except ValueError as error:
        return [Chip(text=sentence(error), tone="lost")]
    new = entry_row(asked.kind, entry)
    there = next((row for row in asked.found.rows if row.id == new.id), None)
    before = asked.edited or there
    said = []
    if before is not None:
        said = [
            Chip(text=f"{name.replace('_', ' ').capitalize()}: {_cell(value)} (was {_cell(before.cells.get(name))}).")
            for name, value in new.cells.items()
            if name not in _ALSO and value != before.cells.get(name)
        ]
    if there is not None and asked.edited is not None and there.id != asked.edited.id:
        said.append(Chip(text="This replaces another rule with the same conditions.", tone="later"))
    elif there is not None and asked.edited is None:
        said.append(Chip(text="This replaces an existing rule.", tone="later"))
    if before is None or new.expires_at != before.expires_at:
        end = "until removed" if new.expires_at is None else f"until {_cell(new.expires_at)} UTC"
        said.append(Chip(text=f"Applies {end}."))
    if not said:
        return [Chip(text="No changes.")]
    return [*said, *request.app.state.console.mail_concerned(asked.kind.name, entry)]


async def _test(request: Request, asked: Asked) -> dict[str, Any] | None:
    """Return the test form's template context, with results if it was submitted."""
    test, query = asked.kind.test, request.query_params
    if test is None:
        return None
    texts = {name: text for name, text in query.items() if text.strip()} if "test" in query else {}
    typed = read_arguments(test.arguments, texts)
    rows = None
    if "test" in query and not typed.mistakes:
        why = {"why": True} if "why" in test.arguments else {}  # the console always explains the result
        rows = await request.app.state.console.test_entries(asked.kind.name, typed.values | why)
    return {
        "title": _TESTS.get(asked.kind.name, "Test the rules"),
        "fields": [field for field in questions(test) if field.name != "why"],
        "texts": texts,
        "mistakes": typed.mistakes if "test" in query else {},
        "columns": [name.replace("_", " ").capitalize() for name in rows[0]] if rows else [],
        "rows": None if rows is None else [[_cell(value) for value in row.values()] for row in rows],
        "nothing": sentence(test.nothing or asked.kind.nothing),
        "kind": asked.kind.name,
    }


_TESTS = {"throttles": "Show effective limits", "local_addresses": "Test an address"}


async def save(request: Request, asked: Asked) -> Response:
    """Handle the editor's save, preview or remove button."""
    form = {name: str(value) for name, value in (await request.form()).items()}
    kind, edited = asked.kind, asked.edited
    back, one = link(request, asked.group, asked.where), kind.one or "rule"
    if form.get("do") == "remove":
        if edited is None:  # expired or removed while the page was open
            return remember(request, f"This {one} no longer exists.", None, back)
        return await change(request, kind.name, f"Removed {one} {edited.id}.", back, remove=[edited.id])
    typed = read(kind, form)
    if form.get("do") != "save" or typed.mistakes:
        return await show(request, asked, form, status=422 if typed.mistakes else 200)
    try:
        entry = make_entry(kind, typed.values)
        gone = [edited.id] if edited is not None and edited.id != entry.id else []
        return await change(request, kind.name, f"Saved {one} {entry.id}.", back, [entry], gone)
    except (ValueError, TooManyEntries) as error:
        return await show(request, asked, form, sentence(error), status=422)


def _add(group: str) -> None:
    @router.get(f"/{group}", name=f"page:{group}")
    async def read_entries(request: Request) -> Response:
        return await show(request, await _asked(request, group))

    @router.post(f"/{group}", name=f"page:save_{group}")
    async def change_entries(request: Request) -> Response:
        return await save(request, await _asked(request, group))


for _group in PAGES:
    _add(_group)
