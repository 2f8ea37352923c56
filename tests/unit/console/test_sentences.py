"""What is typed into the sentences of the console is the entry that the same command makes, and comes back as typed."""

from __future__ import annotations

import shlex
from dataclasses import replace

import pytest

from mtaq.cli.main import build_full_parser
from mtaq.cli.rules.command import build_rules
from mtaq.console.pages.forms import (
    FORM_LAYOUTS,
    form_fields,
    form_values,
    format_command,
    parse_rule_form,
    rule_arguments,
)
from mtaq.console.pages.rules import PAGES
from mtaq.console.rules.editing import format_rule_row
from mtaq.model.times import utc_now
from mtaq.state.rules import RULE_TYPES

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
    "warm_ups": [{"from": "192.0.2.1", "steps": "50,100,0", "starts_on": "2026-03-01"}],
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
    "blocks": [{"network": "192.0.2.0/24"}],
    "local_addresses": [{"pattern": "*@example.com", "comment": "ours"}],
}
CASES = [
    pytest.param(kind, form, id=f"{kind}-{number}")
    for kind, forms in TYPED.items()
    for number, form in enumerate(forms)
]


@pytest.mark.parametrize(("name", "form"), CASES)
def test_a_form_its_command_and_the_entry_say_the_same(name: str, form: dict[str, str]) -> None:
    """From the form to the entry, from the command to the entry, and from the entry back into the form."""
    kind, now = RULE_TYPES[name], utc_now()
    typed = parse_rule_form(kind, form)
    assert not typed.errors
    entry = kind.build_rule(typed.values, now)
    args = build_full_parser().parse_args(shlex.split(format_command(kind, typed.texts))[1:])
    assert [replace(each, created_at=now) for each in build_rules(args, kind)] == [entry]
    again = parse_rule_form(kind, form_values(kind, format_rule_row(kind, entry)))
    assert not again.errors
    assert kind.build_rule(again.values, now) == entry


@pytest.mark.parametrize("kind", [name for name in FORM_LAYOUTS if name in RULE_TYPES])
def test_a_sentence_has_fields_of_its_kind_alone(kind: str) -> None:
    """Each name in a sentence is an argument, or one of the two ends of a way."""
    known = {*rule_arguments(RULE_TYPES[kind]), "from", "to"}
    assert {field.name for field in form_fields(RULE_TYPES[kind])[0]} <= known


def test_every_kind_has_a_page() -> None:
    """Keys and tokens have pages of their own, since they are secrets."""
    assert {kind for page in PAGES.values() for kind in page.tabs} | {"dkim_keys", "tokens"} == set(RULE_TYPES)
