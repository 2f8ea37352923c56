"""Serializing rules as JSON."""

from __future__ import annotations

import json
from datetime import date, timedelta

import pytest

from mtaq.rules.replies import ReplyPattern
from mtaq.rules.rows import from_json, to_json
from mtaq.rules.rule import get_rule_type
from mtaq.rules.scopes import Scope
from mtaq.rules.types import RULE_TYPES
from mtaq.rules.types.block import Block
from mtaq.rules.types.dkim import DkimKey
from mtaq.rules.types.dns_override import DnsOverride, OverrideHost
from mtaq.rules.types.flood import FloodPattern
from mtaq.rules.types.force_error import ForcedError
from mtaq.rules.types.local import LocalAddress
from mtaq.rules.types.pause import Pause
from mtaq.rules.types.pool import Pool, PoolMember
from mtaq.rules.types.response import ResponsePattern
from mtaq.rules.types.rewrite import RewriteRule
from mtaq.rules.types.route import RouteRule
from mtaq.rules.types.sender import SenderPermission
from mtaq.rules.types.source import Source
from mtaq.rules.types.throttle import Limits, Throttle
from mtaq.rules.types.tls import TlsLevel
from mtaq.rules.types.token import ApiToken
from mtaq.rules.types.warm_up import WarmUp
from tests.support.rules import START, about

ONE_OF_EACH = [
    LocalAddress(pattern="*@example.com", kind="wildcard", created_at=START),
    Block(network="192.0.2.0/24", **about(automatic=True, for_s=60)),
    Source(ip="192.0.2.1", ehlo_name="a.example.com", created_at=START),
    Throttle(
        scope=Scope(pool="bulk", site="*.example.net"), limits=Limits(messages_per_minute=0.5, connections=0),
        one_for_sources=True, **about(for_s=60, automatic=True, reason="größer"),
    ),
    Pause(scope=Scope(), sender_domain="", **about()),
    ForcedError(pattern="example.com", code=550, text="no", status="", **about()),
    RewriteRule(
        position=3, kind="wildcard", envelope="", recipient="*@example.com", new_recipient=r"\1@example.org",
        new_envelope="", properties={"ips": ["192.0.2.1"], "pool": None}, **about(),
    ),
    FloodPattern(
        position=1, reply=ReplyPattern(code="4", text="too many"), limits=Limits(connections=1), limits_s=60, **about()
    ),
    ResponsePattern(
        position=1, reply=ReplyPattern(status="4.7"), state="data", action="retry", delay_s=60, add_tags=("x",),
        **about(),
    ),
    WarmUp(scope=Scope(source="192.0.2.1"), starts_on=date(2026, 3, 1), steps=(50, 0), **about()),
    DkimKey(
        domain="example.com", selector="s1", pem="secret", algorithm="rsa-sha256", signs=(),
        starts_at=START + timedelta(days=1), **about(),
    ),
    Pool(name="bulk", members=(PoolMember("192.0.2.1", 3),), **about()),
    DnsOverride(
        domain="*.example.com", hosts=(OverrideHost("mx.example.net", 25), OverrideHost("192.0.2.1")), **about()
    ),
    RouteRule(name="shop", hosts=("[a.example]:587",), senders=("<>",), username="ada", password="secret", **about()),
    TlsLevel(scope=Scope(domain="*.example.com"), level="dane-only", **about()),
    SenderPermission(user="ada", allowed_senders=("example.com",), per_day=5, **about()),
    ApiToken(name="ci", scopes=("inject",), sha256="0" * 64, **about()),
]  # fmt: skip


@pytest.mark.parametrize("entry", ONE_OF_EACH, ids=lambda entry: type(entry).__name__)
def test_every_rule_round_trips_through_json(entry):
    assert from_json(type(entry), json.loads(json.dumps(to_json(entry)))) == entry


def test_every_rule_type_has_a_test_case():
    assert {get_rule_type(entry).name for entry in ONE_OF_EACH} == set(RULE_TYPES)


def test_missing_fields_get_defaults_and_unknown_fields_are_ignored():
    stored = {"id": "x", "scope": {}, "created_at": "2026-03-01 12:00:00", "colour": "red"}
    assert from_json(Pause, stored) == Pause(scope=Scope(), created_at=START)


@pytest.mark.parametrize("stored", [{}, {"id": "x", "scope": 5, "created_at": "2026-03-01 12:00:00"},
                                     {"id": "x", "scope": {}, "created_at": "soon"}])  # fmt: skip
def test_malformed_rule_raises_value_error(stored):
    with pytest.raises(ValueError, match=r"Pause|Invalid|Scope"):
        from_json(Pause, stored)


def test_unknown_enum_value_raises_value_error():
    stored = {"id": "x", "scope": {}, "created_at": "2026-03-01 12:00:00", "level": "required"}
    assert from_json(TlsLevel, stored).level == "required"
    with pytest.raises(ValueError, match="stronger"):
        from_json(TlsLevel, stored | {"level": "stronger"})
