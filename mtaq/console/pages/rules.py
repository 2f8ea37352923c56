"""The rule pages. Every rule type gets a list, an editor and, if it supports one, a test form."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple

from fastapi import APIRouter, Request
from fastapi.responses import HTMLResponse, Response

from mtaq.console import formatting
from mtaq.console.auth.permissions import get_required_scope
from mtaq.console.pages.forms import (
    ParsedForm,
    build_form_fields,
    build_form_values,
    build_test_fields,
    format_command,
    format_error,
    parse_arguments,
    parse_rule_form,
)
from mtaq.console.pages.side_panels import build_status_panel
from mtaq.console.pages.undo import change_rules_with_undo, redirect_with_flash
from mtaq.console.pages.view import link, render_page
from mtaq.console.rules.editing import build_rule, format_rule_row
from mtaq.console.rules.nouns import get_rule_noun
from mtaq.console.schemas.common import Chip
from mtaq.console.schemas.rules import RuleList, RuleRow
from mtaq.model.masking import MASK
from mtaq.model.times import utc_now
from mtaq.rules.rule import RuleType, get_rule_arguments, secret_fields
from mtaq.rules.store import TooManyRules
from mtaq.rules.types import RULE_TYPES

router = APIRouter()


class RulePage(NamedTuple):
    """A rule page: its title, and the tab label of each rule type on it."""

    name: str
    tabs: Mapping[str, str]


PAGES = {
    "limits": RulePage("Limits and warm-up", {"throttles": "Limits", "warm_ups": "Warm-up"}),
    "pauses": RulePage("Pauses", {"pauses": "Pauses"}),
    "routes": RulePage("Routes", {"routes": "Routes"}),
    "dns-overrides": RulePage("DNS overrides", {"dns_overrides": "DNS overrides"}),
    "replies": RulePage(
        "Reply patterns", {"flood_patterns": "Flood patterns", "response_patterns": "Response patterns"}
    ),
    "rewrites": RulePage("Rewrites", {"rewrite_rules": "Rewrites"}),
    "errors": RulePage("Forced errors", {"forced_errors": "Forced errors"}),
    "clients": RulePage("Clients", {"blocks": "Blocked"}),
    "local-addresses": RulePage("Local addresses", {"local_addresses": "Local addresses"}),
    "sender-permissions": RulePage("Sender permissions", {"sender_permissions": "Sender permissions"}),
    "sources": RulePage("Source IPs and pools", {"sources": "EHLO names", "pools": "Pools"}),
    "tls": RulePage("TLS", {"tls_levels": "Outbound TLS levels"}),
}
"""The rule pages by path, which is also their menu key."""

#: Keeps bookmarks working: the page for a former path and ``kind`` parameter.
_MOVED_TABS = {("signing", "dns_overrides"): "dns-overrides", ("clients", "local_addresses"): "local-addresses"}
_MOVED_PAGES = {"signing": "tls"}

#: Omitted from the type-specific columns, since every list ends with the expiry and reason.
_COMMON_COLUMNS = frozenset({"reason", "expires", "added", "set", "automatic", "comment"})
_CONDITION_COLUMNS = frozenset(
    {"from", "to", "tag", "sender", "recipient", "envelope", "code", "status", "text", "route"}
)
_COLUMN_LABELS = {
    "to": "Destination", "from": "Source", "together": "Shared across", "ip": "Source IP", "kind": "Type",
    "ehlo": "EHLO name", "counts": "In effect", "because": "Reason", "id": "ID", "expires_at": "Expires",
}  # fmt: skip


class RulePageRequest(NamedTuple):
    """The rule page, rule type and rule that a request refers to.

    Attributes:
        group: A key of ``PAGES``.
        rule_type: The rule type being listed.
        edited: The rule open in the editor.
        base_query: The query parameters that select the rule type.
    """

    group: str
    rule_type: RuleType
    listing: RuleList
    edited: RuleRow | None
    base_query: Mapping[str, str]


async def _parse_request(request: Request, path: str) -> RulePageRequest:
    query = request.query_params
    group = _MOVED_TABS.get((path, query.get("kind", ""))) or _MOVED_PAGES.get(path, path)
    tabs = PAGES[group].tabs
    first_tab = next(iter(tabs))
    name = query["kind"] if query.get("kind") in tabs else first_tab
    listing = await request.app.state.console.list_rules(name)
    edited = next((row for row in listing.rows if row.id == query.get("edit")), None)
    return RulePageRequest(group, RULE_TYPES[name], listing, edited, {} if name == first_tab else {"kind": name})


async def render_rule_page(
    request: Request,
    selection: RulePageRequest,
    texts: Mapping[str, str] | None = None,
    error_message: str = "",
    status: int = 200,
) -> HTMLResponse:
    """Render a rule page. *texts* holds the editor's input and *error_message* any form-level error."""
    group, rule_type, listing, edited, base_query = selection
    console, query = request.app.state.console, request.query_params
    if texts is None and (edited is not None or "new" in query):
        prefilled_values = {name: text for name, text in query.items() if name != "kind"}  # that one selects the tab
        texts = prefilled_values if edited is None else build_form_values(rule_type, edited)
    columns = _list_visible_columns(listing)
    tabs = [
        {"name": name, "href": link(request, group, {"kind": tab_key}), "is_current": tab_key == rule_type.name}
        for tab_key, name in PAGES[group].tabs.items()
    ]
    return render_page(
        request,
        "rules.html",
        await console.frame(),
        group,
        status=status,
        title=PAGES[group].name,
        tabs=tabs,
        listing=listing,
        noun=get_rule_noun(rule_type.name),
        description=f"{rule_type.add_help[0].upper()}{rule_type.add_help[1:].partition('; replaces')[0]}.",
        role=get_required_scope("POST", f"/{group}"),
        list_href=link(request, group, base_query),
        new_href=link(request, group, {**base_query, "new": "1"}),
        columns=[*map(_format_column_label, columns), *map(_format_column_label, _list_note_columns(rule_type))],
        rows=[_build_rule_row(request, selection, columns, row) for row in listing.rows],
        editor=None if texts is None else _build_editor_context(request, selection, texts, error_message),
        tester=await _build_test_form_context(request, selection),
        panel=await build_status_panel(request, group),
    )


def _format_column_label(name: str) -> str:
    return _COLUMN_LABELS.get(name) or name.replace("_", " ").replace("-", " ").capitalize()


def _list_note_columns(rule_type: RuleType) -> list[str]:
    """Return the expiry, reason and comment columns, which are shown after the type-specific ones."""
    return [name for name in ("expires_at", "reason", "comment") if name in get_rule_arguments(rule_type)]


def _list_visible_columns(listing: RuleList) -> list[str]:
    """Return the non-empty columns, with the destination first."""
    names = [name for name in (listing.rows[0].cells if listing.rows else ()) if name not in _COMMON_COLUMNS]
    columns = [name for name in names if name in ("from", "to") or any(row.cells[name] for row in listing.rows)]
    id_column = RULE_TYPES[listing.kind].id_metavar.lower()
    if id_column != "id" and id_column not in columns:  # the ID is a name, domain or IP address without a cell
        return [id_column, *columns]
    return sorted(columns, key=lambda name: name != "to")


def _build_rule_row(
    request: Request, selection: RulePageRequest, columns: Sequence[str], row: RuleRow
) -> dict[str, Any]:
    cells = [_format_column(selection.rule_type, name, row.cells.get(name, row.id)) for name in columns]
    notes = {
        "expires_at": "never" if row.expires_at is None else _format_cell(row.expires_at),
        "reason": f"Automatic: {row.reason}" if row.automatic else row.reason,
        "comment": row.cells.get("comment"),
    }
    return {
        "cells": [*cells, *(notes[name] or "–" for name in _list_note_columns(selection.rule_type))],
        "href": link(request, selection.group, {**selection.base_query, "edit": row.id}),
        "is_open": selection.edited is not None and row.id == selection.edited.id,
    }


def _format_column(rule_type: RuleType, name: str, value: str | bool | datetime | None) -> str:
    """Format a cell of the rule table.

    An empty match condition is shown as matching anything; any other empty value is shown as a dash.
    """
    if name == "to" and value == "*":
        return "all destinations"
    is_condition = name in _CONDITION_COLUMNS and rule_type.name != "routes"  # a route's sender is a replacement
    return "–" if value in (None, "") and not is_condition else _format_cell(value)


def _format_cell(value: str | bool | datetime | None) -> str:
    if value in (None, "", "*"):
        return "any"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return formatting.format_time(value, now=utc_now()) if isinstance(value, datetime) else str(value)


def _build_editor_context(
    request: Request, selection: RulePageRequest, texts: Mapping[str, str], error_message: str
) -> dict[str, Any]:
    """Return the editor's template context: its fields, a preview and the equivalent command."""
    rule_type, edited = selection.rule_type, selection.edited
    parsed, noun = parse_rule_form(rule_type, texts), get_rule_noun(rule_type.name)
    is_untouched = not error_message and "do" not in texts
    main_fields, advanced_fields = build_form_fields(rule_type)
    # A token file cannot be set here. It is shown if the route has one, so that saving does not silently drop it.
    advanced_fields = [field for field in advanced_fields if field.name != "oauth2_token_file" or field.name in texts]
    typed_secrets = [name for name in secret_fields(rule_type.rule_class) if texts.get(name, "") not in ("", MASK)]
    errors = dict.fromkeys(typed_secrets, "Enter this again.") | parsed.errors
    if error_message:
        errors[""] = error_message
    return {
        "title": f"New {noun}" if edited is None else f"{noun[0].upper()}{noun[1:]} {edited.id}",
        "action": link(
            request, selection.group, {**selection.base_query, "edit": edited.id if edited else None, "new": "1"}
        ),
        "is_new": edited is None,
        "fields": main_fields,
        "advanced_fields": advanced_fields,
        "inputs": {name: text for name, text in texts.items() if name not in typed_secrets},
        "errors": {} if is_untouched else errors,
        "command": format_command(rule_type, parsed.texts),
        "effects": [] if is_untouched and edited is None else _preview_effects(request, selection, parsed),
        "shows_advanced": any(
            field.name in parsed.errors or _has_non_default_value(rule_type, field.name, texts)
            for field in advanced_fields
        ),
    }


def _has_non_default_value(rule_type: RuleType, name: str, texts: Mapping[str, str]) -> bool:
    """Return whether a form field has a non-default value."""
    argument = get_rule_arguments(rule_type).get(name)
    return texts.get(name, "") not in ("", str(argument.options.get("default", "")) if argument else "")


def _preview_effects(request: Request, selection: RulePageRequest, parsed: ParsedForm) -> list[Chip]:
    """Describe what saving the rule would do, or the errors that prevent saving it."""
    if parsed.errors:
        return [Chip(text=text, tone="lost") for text in parsed.errors.values()]
    try:
        rule = build_rule(selection.rule_type, parsed.values)
    except ValueError as error:
        return [Chip(text=format_error(error), tone="lost")]
    new_row = format_rule_row(selection.rule_type, rule)
    existing_row = next((row for row in selection.listing.rows if row.id == new_row.id), None)
    previous_rule = selection.edited or existing_row
    sentences = []
    if previous_rule is not None:
        format_column = partial(_format_column, selection.rule_type)
        sentences = [
            Chip(
                text=f"{_format_column_label(name)}: {format_column(name, value)} "
                f"(was {format_column(name, previous_rule.cells.get(name))})."
            )
            for name, value in new_row.cells.items()
            if name not in _COMMON_COLUMNS and value != previous_rule.cells.get(name)
        ]
        if not sentences and _hidden_field_differs(selection.rule_type, parsed, new_row, previous_rule):
            sentences.append(Chip(text="The rule will be updated."))
    if existing_row is not None and selection.edited is not None and existing_row.id != selection.edited.id:
        sentences.append(Chip(text="This replaces another rule with the same conditions.", tone="later"))
    elif existing_row is not None and selection.edited is None:
        sentences.append(Chip(text="This replaces an existing rule.", tone="later"))
    if previous_rule is None or new_row.expires_at != previous_rule.expires_at:
        expiry_text = "until removed" if new_row.expires_at is None else f"until {_format_cell(new_row.expires_at)} UTC"
        sentences.append(Chip(text=f"Applies {expiry_text}."))
    if not sentences:
        return [Chip(text="No changes.")]
    return [*sentences, *request.app.state.console.describe_affected_mail(selection.rule_type.name, rule)]


def _hidden_field_differs(rule_type: RuleType, parsed: ParsedForm, new_row: RuleRow, old_row: RuleRow) -> bool:
    """Return whether a field that the list does not show, such as the reason or a password, has changed."""
    has_new_secret = any(parsed.values.get(name, MASK) != MASK for name in secret_fields(rule_type.rule_class))
    return has_new_secret or build_form_values(rule_type, new_row) != build_form_values(rule_type, old_row)


async def _build_test_form_context(request: Request, selection: RulePageRequest) -> dict[str, Any] | None:
    """Return the test form's template context, with results if it was submitted."""
    test, query = selection.rule_type.test, request.query_params
    if test is None:
        return None
    texts = {name: text for name, text in query.items() if text.strip()} if "test" in query else {}
    parsed = parse_arguments(test.arguments, texts)
    rows = None
    if "test" in query and not parsed.errors:
        explain_option = {"why": True} if "why" in test.arguments else {}  # the console always explains the result
        try:
            rows = await request.app.state.console.evaluate_rules(
                selection.rule_type.name, parsed.values | explain_option
            )
        except ValueError as error:
            parsed.errors[""] = format_error(error)
    return {
        "title": _TEST_TITLES.get(selection.rule_type.name, "Test the rules"),
        "fields": [field for field in build_test_fields(test) if field.name != "why"],
        "inputs": texts,
        "errors": parsed.errors if "test" in query else {},
        "columns": [*map(_format_column_label, rows[0])] if rows else [],
        "rows": None
        if rows is None
        else [[_format_column(selection.rule_type, *cell) for cell in row.items()] for row in rows],
        "empty_text": format_error(test.empty_text or selection.rule_type.empty_text),
    }


_TEST_TITLES = {
    "throttles": "Show effective limits",
    "local_addresses": "Test an address",
    "sender_permissions": "Test a sender",
    "routes": "Find the route for a message",
}


async def handle_editor_form(request: Request, selection: RulePageRequest) -> Response:
    """Handle the editor's save, preview or remove button."""
    form = {name: str(value) for name, value in (await request.form()).items()}
    rule_type, edited = selection.rule_type, selection.edited
    return_url, noun = link(request, selection.group, selection.base_query), get_rule_noun(rule_type.name)
    if form.get("do") == "remove":
        if edited is None:  # expired or removed while the page was open
            return redirect_with_flash(request, f"This {noun} no longer exists.", None, return_url)
        return await change_rules_with_undo(
            request, rule_type.name, f"Removed {noun} {edited.id}.", return_url, remove=[edited.id]
        )
    parsed = parse_rule_form(rule_type, form)
    if form.get("do") != "save" or parsed.errors:
        return await render_rule_page(request, selection, form, status=422 if parsed.errors else 200)
    try:
        rule = build_rule(rule_type, parsed.values)
        replaced_ids = [edited.id] if edited is not None and edited.id != rule.id else []
        return await change_rules_with_undo(
            request, rule_type.name, f"Saved {noun} {rule.id}.", return_url, [rule], replaced_ids
        )
    except (ValueError, TooManyRules) as error:
        return await render_rule_page(request, selection, form, format_error(error), status=422)


def _add_routes(group: str) -> None:
    @router.get(f"/{group}", name=f"page:{group}")
    async def show_rules(request: Request) -> Response:
        return await render_rule_page(request, await _parse_request(request, group))

    @router.post(f"/{group}", name=f"page:save_{group}")
    async def change_rules(request: Request) -> Response:
        return await handle_editor_form(request, await _parse_request(request, group))


for _group in (*PAGES, *_MOVED_PAGES):
    _add_routes(_group)
