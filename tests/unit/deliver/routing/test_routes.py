"""Route settings, selection, presets, sender replacement and secrets."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from mtaq.config import DeliverOptions, load
from mtaq.config.errors import ConfigErrors
from mtaq.console.pages.forms import format_command, parse_arguments
from mtaq.console.rules.editing import build_rule, format_rule_row
from mtaq.deliver.routing.limits import possible_limits, route_limits
from mtaq.deliver.routing.router import Route, build_smarthost_route
from mtaq.deliver.routing.sender import replace_sender
from mtaq.protocols.smtp.client_commands import Transaction
from mtaq.rules.database import Database
from mtaq.rules.rule import get_rule_arguments, restore_secrets
from mtaq.rules.scopes import DeliveryPath, Scope
from mtaq.rules.types import RULE_TYPES
from mtaq.rules.types.flood import find_flood_pattern
from mtaq.rules.types.route import RouteRule, default_route, match_route
from mtaq.rules.types.throttle import Limits, Throttle
from tests.support.cli import run_cli
from tests.support.rules import about, rule_set

pytestmark = pytest.mark.compiled

OAUTH2 = ("username=a@example.com", "oauth2-client-id=id", "oauth2-client-secret=hunter2")


def configure(*settings: str) -> Any:
    overrides = [f"--smarthost{'' if setting.startswith('=') else '-'}{setting}" for setting in settings]
    return load(path="/dev/null", environ={}, overrides=overrides)


@pytest.mark.parametrize(
    ("settings", "addresses"),
    [
        (["=[Relay.example]:587"], "relay.example:587"),
        (["=[a.example]:submission b.example,c.example:smtps", "port=26"], "a.example:587 b.example:26 c.example:465"),
        (["=[IPv6:2001:db8::1]:587, 2001:db8::2"], "[2001:db8::1]:587 [2001:db8::2]:25"),
        (["provider=Microsoft365"], "smtp.office365.com:587"),
        (["provider=gmail", "port=465"], "smtp.gmail.com:465"),
        (["provider=ses", "=ses.example"], "ses.example:587"),
    ],
)
def test_smarthost_setting_is_parsed_into_addresses(settings: list[str], addresses: str) -> None:
    assert " ".join(map(str, default_route(configure(*settings).deliver).addresses)) == addresses


@pytest.mark.parametrize(
    "settings",
    [
        ["=a.example:0"],
        ["=,"],
        ["=smtp://ada:hunter2@a.example"],
        ["provider=other"],
        ["replace-sender=a@example.com"],
        ["provider=microsoft365", *OAUTH2],
        ["provider=ses", *OAUTH2],
        ["provider=gmail", *OAUTH2[1:]],
        ["provider=gmail", *OAUTH2, "password=hunter2"],
        ["provider=gmail", *OAUTH2, "allow-plaintext-auth=true"],
        ["provider=gmail", *OAUTH2, "oauth2-token-file=/token"],
        ["provider=gmail", *OAUTH2, "oauth2-token-url=http://login.example/token"],
        ["provider=gmail", *OAUTH2, "oauth2-token-url=https://ada:hunter2@login.example/"],
    ],
)
def test_invalid_smarthost_settings_are_rejected_without_leaking_password(settings: list[str]) -> None:
    with pytest.raises(ConfigErrors) as caught:
        configure(*settings)
    assert "hunter2" not in str(caught.value)


def test_allowing_plaintext_auth_logs_a_config_warning() -> None:
    (warning,) = configure("=a.example", "username=a", "password=b", "allow-plaintext-auth=true").warnings
    assert "smarthost-allow-plaintext-auth" in warning


@pytest.mark.parametrize(("provider", "count"), [("microsoft365", 1), ("ses", 0)])
def test_password_login_warns_only_for_microsoft_365(provider: str, count: int):
    assert len(configure(f"provider={provider}", "username=a", "password=b").warnings) == count


CONDITIONS: dict[str, dict[str, Any]] = {
    "tag": {"tags": ("news",)},
    "null": {"senders": ("<>",)},
    "sender-domain": {"senders": ("shop.example",)},
    "sender-and-tag": {"senders": ("shop.example",), "tags": ("sale",)},
    "sender": {"senders": ("ada@shop.example",)},
    "wildcard": {"domains": ("*.example.org",)},
    "domain": {"domains": ("a.example.org",)},
    "domain-and-sender": {"domains": ("a.example.org",), "senders": ("shop.example",)},
    "by-name": {},
}


@pytest.mark.parametrize(
    ("domain", "sender", "tags", "expected"),
    [
        ("x.test", "x@x.test", [], None),
        ("x.test", "x@x.test", ["news"], "tag"),
        ("x.test", "", ["news"], "null"),
        ("x.test", "x@shop.example", ["news"], "sender-domain"),
        ("x.test", "x@shop.example", ["sale"], "sender-and-tag"),
        ("x.test", "ada@shop.example", ["sale"], "sender"),
        ("b.example.org", "ada@shop.example", [], "wildcard"),
        ("a.example.org", "x@x.test", [], "domain"),
        ("a.example.org", "x@shop.example", [], "domain-and-sender"),
    ],
)
def test_most_specific_route_wins(domain: str, sender: str, tags: list[str], expected: str | None) -> None:
    rules = rule_set(*(RouteRule(name=name, direct=True, **fields, **about()) for name, fields in CONDITIONS.items()))
    route = match_route(rules, domain, sender, tags)
    assert (route and route.name) == expected


def test_smarthost_preset_limits_are_per_account_and_overridable() -> None:
    options = configure("provider=microsoft365", "username=a", "password=b").deliver
    rule = default_route(options)
    route, other = build_smarthost_route(rule), build_smarthost_route(replace(rule, username="c"))
    path = DeliveryPath("example.com", route.site, "192.0.2.1")
    limits: Any = route_limits(rule_set(), path, route, options)
    assert (limits.connections.amount, limits.messages_per_minute.amount) == (3, 30)
    assert limits.messages_per_minute.per_transaction
    assert route_limits(rule_set(), path._replace(source="192.0.2.2"), route, options) == limits
    assert route_limits(rule_set(), path, other, options) != limits
    assert possible_limits(rule_set(), path, options) == [limits]
    rules = rule_set(Throttle(scope=Scope(), limits=Limits(messages_per_minute=99), **about()))
    limits = route_limits(rules, path, route, options)
    assert (limits.connections.amount, limits.messages_per_minute.amount) == (3, 99)
    assert route_limits(rules, path, route, replace(options, delivery_connections_per_site=1)).connections is None


def test_large_mailbox_providers_have_default_limits() -> None:
    paths = [DeliveryPath("example.com", f"{name}.mail.protection.outlook.com") for name in "ab"]
    first, second = (route_limits(rule_set(), path, Route(path.site or "", (), 25), DeliverOptions()) for path in paths)
    assert first == second
    assert first.connections is not None
    assert first.connections.amount == 5
    reply: dict[str, Any] = {"code": 451, "status": "4.7.500", "text": "Server busy"}
    assert find_flood_pattern(rule_set(), paths[0], **reply) is not None
    assert find_flood_pattern(rule_set(), paths[0]._replace(is_smarthost=True), **reply) is None
    own = Throttle(scope=Scope(domain="example.com"), limits=Limits(connections=9), **about())
    assert find_flood_pattern(rule_set(own), paths[0], **reply) is None


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("From: Ada <a@x.test>|", "From: Ada <o@y.test>|Reply-To: Ada <a@x.test>|"),
        ('from: "L, <A>"| <a@x.test>|Sender: s@x.test|', 'From: "L, <A>" <o@y.test>|Reply-To: "L, <A>"| <a@x.test>|'),
        ("From: a@x.test, B <b@x.test>|From: c@x.test|", "From: <o@y.test>|Reply-To: a@x.test, B <b@x.test>|"),
        ("Reply-To: r@x.test|From: Zoë <a@x.test>|", "Reply-To: r@x.test|From: Zoë <o@y.test>|"),
        ("From: Office <O@y.test>|", "From: Office <O@y.test>|"),
        ("From: root|", "From: <o@y.test>|"),
        ("To: b@x.test|", "From: o@y.test|To: b@x.test|"),
    ],
)
def test_replace_sender_rewrites_envelope_and_from_header(before: str, after: str) -> None:
    original, expected = (f"{headers}|From: body|".replace("|", "\r\n").encode() for headers in (before, after))
    replaced = replace_sender(Transaction(reverse_path=None, forward_paths=(), content=original), "o@y.test")
    assert (str(replaced.reverse_path), replaced.content, replaced.dsn[0].notify) == ("o@y.test", expected, ("NEVER",))


@pytest.mark.slow
def test_commands_never_show_secrets(tmp_path: Path) -> None:
    settings = [
        f"--data-directory={tmp_path}",
        f"--run-directory={tmp_path}",
        f"--rabbitmq-address=embedded://{tmp_path}",
    ]
    (tmp_path / "token").write_text("hunter2-token \r\n", encoding="utf-16")
    login = ["--username=a", "--oauth2-client-id=id", f"--oauth2-refresh-token-file={tmp_path}/token"]
    add = ["add", "shop", "--provider", "gmail", "[a.example]:465", *login, "--oauth2-client-secret-file", "-"]
    for command in ([*add, "--tag=t"], ["list"], ["show", "shop"], ["test", "--domain=x.test", "--tag=t"]):
        for output in ([], ["--json"]):
            done = run_cli("route", *command, *output, *settings, given=b"hunter2-secret\n")
            assert done.returncode == 0, done.stderr
            assert "shop" in done.stdout
            assert "hunter2" not in done.stdout
    for arguments in (["default", "--direct"], ["a"], ["a", "b", "--direct"], ["a", "b", "--password-file=hunter2"]):
        done = run_cli("route", "add", *arguments, *settings)
        assert (done.returncode, "hunter2" in done.stderr) == (64, False)
    assert "ses" in [preset["name"] for preset in json.loads(run_cli("route", "providers", "--json").stdout)]
    assert "TSS04" in run_cli("route", "providers").stdout
    limits = run_cli("throttle", "test", "--domain=gmail.com", "--site=mx.google.com", "--why", *settings)
    assert "preset-google" in limits.stdout
    database = Database(f"sqlite://{tmp_path}/mtaq.db")
    database.open()
    (stored,), audit_log = database.list_rules("routes"), database.read_audit_log()
    database.close()
    assert (stored.oauth2_client_secret, stored.oauth2_refresh_token) == ("hunter2-secret", "hunter2-token")
    assert "hunter2" not in repr((stored, audit_log, format_rule_row(RULE_TYPES["routes"], stored)))


def test_console_accepts_route_secrets_as_literal_values() -> None:
    rule_type, form = RULE_TYPES["routes"], {"name": "a", "provider": "ses", "username": "a", "password": "/etc/passwd"}
    parsed = parse_arguments(get_rule_arguments(rule_type), form)
    assert build_rule(rule_type, parsed.values).password == "/etc/passwd"
    assert "/etc/passwd" not in format_command(rule_type, parsed.texts)


def test_console_route_edit_cannot_reuse_password_for_another_host_or_name_a_token_file() -> None:
    stored = RouteRule(name="a", hosts=("a.example",), username="ada", password="hunter2", **about())
    assert restore_secrets(replace(stored.masked(), tags=("new",)), stored).password == "hunter2"
    with pytest.raises(ValueError, match="password"):
        restore_secrets(replace(stored.masked(), hosts=("b.example",)), stored)
    with pytest.raises(ValueError, match="command line"):
        build_rule(RULE_TYPES["routes"], {"name": "a", "hosts": ["a"], "username": "a", "oauth2_token_file": "/x"})
