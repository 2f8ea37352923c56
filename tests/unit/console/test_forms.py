"""The rule forms: they build the same rules as the CLI, label every field, and can undo a change."""

from __future__ import annotations

import html
import re
import shlex
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest
from starlette.testclient import TestClient

from mtaq.cli.main import build_full_parser
from mtaq.cli.rules.command import build_rules
from mtaq.console.formatting import pluralize
from mtaq.console.pages import undo
from mtaq.console.pages.form_layouts import FORM_LAYOUTS
from mtaq.console.pages.forms import (
    build_form_fields,
    build_form_values,
    format_command,
    parse_rule_form,
)
from mtaq.console.pages.rules import PAGES
from mtaq.console.pages.view import MENU
from mtaq.console.rules.editing import format_rule_row
from mtaq.model.times import utc_now
from mtaq.rules.types import RULE_TYPES

TYPED = {
    "throttles": [
        {
            "from": "192.0.2.1",
            "to": "*.example.com",
            "to_what": "site",
            "connections": "50",
            "messages_per_minute": "2/s",
        },
        {"from": "bulk", "to": "example.com", "messages_per_minute": "30/h", "together": "both", "reason": "it's slow"},
    ],
    "warm_ups": [
        {"from": "192.0.2.1", "steps": "50,100,0", "starts_on": "2026-03-01"},
        {"from": "bulk", "to": "example.com", "first": "50", "growth": "double", "final_cap": "400"},
    ],
    "pauses": [{"tag": "spring", "sender_domain": "<>"}, {"all": "on"}],
    "flood_patterns": [
        {"code": "421", "text": "too (many|much)", "pause_s": "600", "connections": "5", "limits_s": "60"}
    ],
    "response_patterns": [{"status": "4.2", "action": "retry", "delay_s": "300", "add_tags": "full\nlater"}],
    "rewrite_rules": [{"recipient": "*@example.com", "new_recipient": r"\1@example.org", "properties": 'a=1\nb="x y"'}],
    "forced_errors": [{"pattern": "ann@example.com", "code": "550"}],
    "sources": [{"ip": "192.0.2.1", "ehlo_name": "out.example.com"}],
    "pools": [{"name": "bulk", "members": "192.0.2.1 192.0.2.2=3"}],
    "tls_levels": [{"to": "example.com", "level": "verified"}],
    "dns_overrides": [{"domain": "example.com", "hosts": "mx.example.org [2001:db8::1]:2525"}],
    "sender_permissions": [{"user": "ada", "allowed_senders": "example.org\n{user}@example.com", "per_hour": "50"}],
    "routes": [{"name": "bulk", "hosts": "a.example.com:587 b.example.com", "tags": "news\nspring"}],
    "blocks": [{"network": "192.0.2.0/24"}],
    "local_addresses": [{"pattern": "*@example.com", "comment": "ours"}],
}
CASES = [
    pytest.param(kind, form, id=f"{kind}-{number}")
    for kind, forms in TYPED.items()
    for number, form in enumerate(forms)
]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "form"), CASES)
def test_rule_form_and_cli_command_build_the_same_rule(name: str, form: dict[str, str]) -> None:
    """Saving that rule unchanged in the edit form preserves it."""
    kind, now = RULE_TYPES[name], utc_now()
    typed = parse_rule_form(kind, form)
    assert not typed.errors
    entry = kind.build_rule(typed.values, now)
    args = build_full_parser().parse_args(shlex.split(format_command(kind, typed.texts))[1:])
    assert [replace(each, created_at=now) for each in build_rules(args, kind)] == [entry]
    again = parse_rule_form(kind, build_form_values(kind, format_rule_row(kind, entry)))
    assert not again.errors
    assert kind.build_rule(again.values, now) == entry


@pytest.mark.parametrize("name", [name for page in PAGES.values() for name in page.tabs])
def test_every_argument_has_one_labelled_field(name: str) -> None:
    """The layout names no unknown argument and omits none."""
    layout = FORM_LAYOUTS[name]
    fields = [field.name for fields in build_form_fields(RULE_TYPES[name]) for field in fields]
    assert fields == [label.name for label in layout.main + layout.advanced]
    assert len(set(fields)) == len(fields)


def test_every_rule_type_is_in_the_menu() -> None:
    """DKIM keys and tokens have pages of their own."""
    assert {name for page in PAGES.values() for name in page.tabs} | {"dkim_keys", "tokens"} == set(RULE_TYPES)
    assert set(PAGES) <= {entry.route for _, entries in MENU for entry in entries}


@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("/signing?kind=tls_levels", "tls_levels"),
        ("/signing?kind=dns_overrides", "dns_overrides"),
        ("/clients?kind=local_addresses", "local_addresses"),
    ],
)
def test_old_console_urls_of_rule_forms_still_save_rules(client: TestClient, url: str, name: str) -> None:
    """Bookmarks and open forms survive the move to another page."""
    assert client.post(url, data=TYPED[name][0] | {"do": "save"}).status_code == 200
    assert len(client.get(f"/api/v1/{name.replace('_', '-')}").json()["rows"]) == 1


@pytest.mark.parametrize(
    ("path", "name", "identity"),
    [("dns-overrides", "dns_overrides", "example.com"), ("sources", "pools", "bulk"), ("routes", "routes", "bulk")],
)
def test_rule_list_shows_names_of_named_rules(client: TestClient, path: str, name: str, identity: str) -> None:
    page = client.post(f"/{path}?kind={name}", data=TYPED[name][0] | {"do": "save"}).text
    assert f"data-row>{identity}</a>" in page


def test_pluralize_handles_irregular_endings() -> None:
    nouns = ("message", "local address", "entry", "key", "mailbox")
    assert [pluralize(2, noun)[2:] for noun in nouns] == ["messages", "local addresses", "entries", "keys", "mailboxes"]


def test_route_password_never_appears_in_form_responses(client: TestClient) -> None:
    form = {"name": "bulk", "hosts": "smtp.example.com:587", "username": "shop", "password": "hunter2"}
    responses = [
        client.post("/routes?new=1", data=form | {"do": "save", "fallback": "bulk"}),
        client.post("/routes?new=1", data=form | {"do": "try"}),
        client.post("/routes?new=1", data=form | {"do": "save"}),
        client.get("/routes?edit=bulk"),
        client.post("/routes?edit=bulk", data=form | {"do": "save", "password": "***", "tags": "news"}),
        client.post("/routes?edit=bulk", data=form | {"do": "save", "password": "***", "hosts": "other.example"}),
    ]
    assert [response.status_code for response in responses] == [422, 200, 200, 200, 200, 422]
    assert not any("hunter2" in response.text for response in responses)
    assert 'type="password" name="password" value="***"' in responses[3].text


def undo_url(page: str) -> str:
    """Return the target of the page's Undo button."""
    [url] = re.findall(r'action="(/undo/[^"]+)"', page)
    return html.unescape(url)


def test_undo_restores_a_replaced_suppression(client: TestClient) -> None:
    """It removes only an entry that was new."""
    first, second = (
        client.post("/suppressed", data={"pattern": "ann@example.com", "reason": reason}).text
        for reason in ("complaint", "typo")
    )
    client.post(undo_url(second))
    assert [row["reason"] for row in client.get("/api/v1/suppressions").json()["rows"]] == ["complaint"]
    client.post(undo_url(first))
    assert client.get("/api/v1/suppressions").json()["rows"] == []


def test_expired_undo_is_reported(client: TestClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """The change stays in place, and the page says so."""
    url = undo_url(client.post("/pauses", data={"all": "on", "do": "save"}).text)
    monkeypatch.setattr(undo, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + undo.UNDO_TTL_S))
    for _ in ("expired", "unknown"):
        assert "Nothing was undone" in client.post(url).text
    assert len(client.get("/api/v1/pauses").json()["rows"]) == 1
