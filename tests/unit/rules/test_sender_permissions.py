"""Sender permission rules: which rule applies, and which senders and properties it allows."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from mtaq.rules.rule import declared_arguments
from mtaq.rules.rule_set import build_live_rules
from mtaq.rules.types.sender import Account, Permissions, SenderPermission, find_permissions
from mtaq.rules.values import parse_address
from tests.support.rules import START

ARGUMENTS = declared_arguments(SenderPermission)


def parse(name: str, *texts: str) -> tuple[Any, ...]:
    """Parse command-line values."""
    return tuple(map(ARGUMENTS[name].options["type"], texts))


def permissions(*senders: str, user: str = "ada", properties: tuple[str, ...] = ()) -> Permissions:
    """Return a default rule applied to *user*."""
    rule = SenderPermission(
        user="*",
        allowed_senders=parse("allowed_senders", *senders),
        allowed_properties=parse("allowed_properties", *properties),
        created_at=START,
    )
    return Permissions(Account.for_user(user), rule)


@pytest.mark.parametrize(
    ("pattern", "user", "sender", "is_allowed"),
    [
        ("Ada@Example.com", "ada", '"ADA"@example.COM', True),
        ("ada@example.com", "ada", "ada+x@example.com", False),
        ("ada+*@example.com", "ada", "ada+x@example.com", True),
        ("example.com", "ada", "boss@example.com", True),
        ("@example.com", "ada", "boss@example.com", True),
        ("*@example.com", "ada", "boss@sub.example.com", False),
        ("*@example.com", "ada", "boss@example.com.evil.example", False),
        ("*.example.com", "ada", "boss@sub.example.com", True),
        ("xn--bcher-kva.example", "ada", "a@bücher.example", True),
        ("{user}", "Ada@example.com", "ada@example.com", True),
        ("{user}", "ada", "ada@example.com", False),
        ("{user}@example.com", "ada", "ada@example.com", True),
        ("{user}@example.com", "*", "boss@example.com", False),
    ],
)
def test_sender_patterns_apply_to_envelope_and_from_header(
    pattern: str, user: str, sender: str, is_allowed: bool
) -> None:
    checked = permissions(pattern, user=user)
    assert (checked.check_envelope(parse_address(sender)) is None) is is_allowed
    assert (checked.check_from_header(f"From: A <{sender}>\r\n\r\n".encode()) is None) is is_allowed


@pytest.mark.parametrize(
    "headers",
    [
        b"From: ada@example.com",
        b'from : "Lovelace, Ada"\r\n <ada@example.com> (home)',
        b"From: =?utf-8?q?Ad=C3=A1?= <ada@example.com>",
        b'From: "ada@example.com" <ada@example.com>',
        b"From: Team: ada@example.com;",
        b"Subject: no author",
    ],
)
def test_from_check_ignores_display_names_comments_and_body(headers: bytes) -> None:
    assert permissions("ada@example.com").check_from_header(headers + b"\r\n\r\nFrom: boss@example.com\r\n") is None


@pytest.mark.parametrize(
    "headers",
    [
        b"From: boss@example.com\r\nSender: ada@example.com",
        b"From: ada@example.com, boss@example.com",
        b"From: ada@example.com\r\nFrom: boss@example.com",
        b"From: ada@example.com <boss@example.com>",
        b"From: boss@example.com <ada@example.com>",
        b'From: "ada@example.com" <boss@example.com>',
        b"From: boss(x).ada@example.com",
        b"From: boss ada@example.com",
        b"From: <boss>, ada@example.com",
        b"From: ada@example.com, boss",
        b"From: boss",
        b"From:",
        b"From: =?utf-8?q?boss=40example.com?=",
        b"From\x01: boss@example.com",
        b" From: boss@example.com",
        b"Subject: a\rFrom: boss@example.com",
        pytest.param(b"X: y\r\n" * 200_000 + b"From: boss@example.com", id="after a megabyte"),
    ],
)
def test_from_header_with_any_forbidden_address_is_rejected(headers: bytes) -> None:
    content = headers + b"\r\n\r\nbody\r\n"
    assert permissions("ada@example.com").check_from_header(content) is not None
    assert permissions().check_from_header(content) is None


def test_routing_properties_need_permission() -> None:
    """A property can be allowed with any value or with listed values."""
    checked = permissions(properties=("pool=bulk", "ip=2001:DB8::1", "queues"))
    allowed = {"pool": "bulk", "ips": ["2001:db8::1"], "queues": {"results": "mine"}, "tags": ["news"]}
    assert checked.check_properties(allowed) is None
    for name, value in (("pool", "vip"), ("ips", ["2001:db8::1", "::2"]), ("route", "r"), ("smarthost", {"port": 1})):
        assert checked.check_properties({name: value}).field == name


def test_per_user_rule_replaces_default_until_it_expires() -> None:
    """Every spelling that LDAP accepts finds the rule. Users and tokens are separate."""
    now = START
    default = SenderPermission(user="*", per_day=5, created_at=START)
    own = SenderPermission(user="ada", per_day=9, created_at=START, expires_at=START + timedelta(hours=1))
    rules = build_live_rules({"sender_permissions": [default, own]}, lambda: now)
    for spelling in ("ada", " ADA ", "\uff41da", "a\u00adda"):
        assert find_permissions(rules, Account.for_user(spelling)).quota == ("user ada", 0, 9)
    assert find_permissions(rules, Account.for_user("grace")).quota == ("user grace", 0, 5)
    assert find_permissions(rules, Account("token", "ada")) is None
    now += timedelta(hours=1)
    assert find_permissions(rules, Account.for_user("ada")).rule == default


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("user", " "),
        ("user", "ada*"),
        ("allowed_senders", ""),
        ("allowed_senders", "not an address"),
        ("allowed_senders", "x{user}@example.com"),
        ("allowed_properties", "envelope"),
        ("allowed_properties", "smarthost=x"),
        ("allowed_properties", "ips=x"),
    ],
)
def test_sender_permission_value_that_could_never_match_is_rejected(name: str, text: str) -> None:
    with pytest.raises(ValueError, match=r"expected|empty"):
        parse(name, text)
