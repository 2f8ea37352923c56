"""Validation of the values in delivery rules."""

from __future__ import annotations

from datetime import date

import pytest

from mtaq.rules import values
from mtaq.rules.replies import ReplyPattern
from mtaq.rules.scopes import Scope
from mtaq.rules.types.dns_override import DnsOverride
from mtaq.rules.types.flood import FloodPattern
from mtaq.rules.types.force_error import ForcedError
from mtaq.rules.types.pool import Pool, PoolMember, parse_member
from mtaq.rules.types.response import ResponsePattern
from mtaq.rules.types.rewrite import RewriteRule
from mtaq.rules.types.throttle import Limits, Throttle
from mtaq.rules.types.tls import TlsLevel
from mtaq.rules.types.warm_up import WarmUp, build_growth_steps
from tests.support.rules import about

EVERYWHERE = Scope()
ANY_REPLY = ReplyPattern()
BLOCKED = ReplyPattern(text="blocked")


@pytest.mark.parametrize(
    ("parse", "text", "expected"),
    [
        (values.parse_scope_domain, "Example.COM", "example.com"),
        (values.parse_scope_domain, "*.Bücher.example", "*.bücher.example"),
        (values.parse_scope_domain, "xn--bcher-kva.example", "bücher.example"),
        (values.parse_site, "MX1.example.net,mx2.example.net", "mx1.example.net,mx2.example.net"),
        (values.parse_site, "*.example.net", "*.example.net"),
        (values.parse_sender_domain, "<>", ""),
        (values.parse_sender_domain, "Shop.example", "shop.example"),
        (values.parse_recipients, "Ann@Example.com", "ann@example.com"),
        (values.parse_recipients, "Example.com", "example.com"),
        (values.parse_recipients, "*@example.com", "example.com"),
        (values.parse_recipients, "*@*.example.com", "*.example.com"),
        (values.parse_recipients, "A*@example.com", "a*@example.com"),
        (values.parse_rate, "60", 60),
        (values.parse_rate, "2/s", 120),
        (values.parse_rate, "30/h", 0.5),
        (values.parse_rate, "0", 0),
        (values.parse_rate, "1440/d", 1),
        (values.parse_count, "5", 5),
        (parse_member, "192.0.2.1", PoolMember("192.0.2.1", 1)),
        (parse_member, "2001:DB8::1=3", PoolMember("2001:db8::1", 3)),
        (values.parse_host, "MX.example.net", ("mx.example.net", None)),
        (values.parse_host, "mx.example.net:2525", ("mx.example.net", 2525)),
        (values.parse_host, "192.0.2.1:25", ("192.0.2.1", 25)),
        (values.parse_host, "[2001:db8::1]:25", ("2001:db8::1", 25)),
        (values.parse_host, "[2001:db8::1]", ("2001:db8::1", None)),
        (values.parse_host, "2001:db8::1", ("2001:db8::1", None)),
        (values.parse_code, "421", "421"),
        (values.parse_code, "4xx", "4"),
        (values.parse_code, "45", "45"),
        (values.parse_status, "4.7", "4.7"),
        (values.parse_property, "pool=bulk", ("pool", "bulk")),
        (values.parse_property, 'ips=["192.0.2.1"]', ("ips", ["192.0.2.1"])),
        (values.parse_property, "maxattempts=3", ("maxattempts", 3)),
        (values.parse_property, "pool=", ("pool", None)),
    ],
)
def test_rule_values_are_normalized(parse, text, expected):
    assert parse(text) == expected


@pytest.mark.parametrize(
    ("parse", "text"),
    [
        (values.parse_scope_domain, "a..b"),
        (values.parse_scope_domain, "ex*mple.com"),
        (values.parse_scope_domain, ""),
        (values.parse_site, "a b"),
        (values.parse_site, "a.*.b"),
        (values.parse_sender_domain, "*.example.com"),
        (values.parse_recipients, "ann@"),
        (values.parse_recipients, "an\nn@example.com"),
        (values.parse_identifier, "a b"),
        (values.parse_identifier, "-a"),
        (values.parse_tag, " "),
        (values.parse_rate, "-1"),
        (values.parse_rate, "nan"),
        (values.parse_rate, "5/y"),
        (parse_member, "192.0.2.1=0"),
        (parse_member, "mail.example.com"),
        (values.parse_host, "host:0"),
        (values.parse_host, "[2001:db8::1"),
        (values.parse_host, ""),
        (values.parse_code, "321"),
        (values.parse_code, "4211"),
        (values.parse_status, "3.7"),
        (values.parse_regex, "("),
        (values.parse_regex, "x" * 1000),
        (values.parse_property, "pool"),
        (values.parse_property, "mime=x"),
        (values.parse_property, "Pool=x"),
        (values.parse_property, "pool=" + "x" * 3000),
    ],
)
def test_invalid_rule_value_is_rejected(parse, text):
    with pytest.raises(ValueError, match=r"expected|not|cannot|empty"):
        parse(text)


@pytest.mark.parametrize(
    "make",
    [
        lambda: Scope(source="192.0.2.1", pool="bulk"),
        lambda: Scope(domain="example.com", site="mx.example.com"),
        lambda: Throttle(scope=EVERYWHERE, limits=Limits(), **about()),
        lambda: Throttle(scope=EVERYWHERE, limits=Limits(messages_burst=0), **about()),
        lambda: ForcedError(pattern="example.com", code=250, text="", status="", **about()),
        lambda: ForcedError(pattern="example.com", code=450, status="5.0.0", text="", **about()),
        lambda: ForcedError(pattern="example.com", code=450, text="a\nb", status="", **about()),
        lambda: RewriteRule(position=1, new_recipient="x", kind="wildcard", **about()),
        lambda: RewriteRule(position=1, recipient="*@a.example", kind="wildcard", **about()),
        lambda: RewriteRule(position=1, recipient="a.example", is_last=True, kind="wildcard", **about()),
        lambda: RewriteRule(
            position=1, recipient="*@a.example", new_recipient=r"\2@b.example", kind="wildcard", **about()
        ),
        lambda: RewriteRule(
            position=1, envelope="*@a.example", new_recipient="x@b.example", kind="wildcard", **about()
        ),
        lambda: RewriteRule(position=1, kind="regex", recipient="(", is_last=True, **about()),
        lambda: RewriteRule(position=1, recipient="*" * 400 + "@a.example", is_last=True, kind="wildcard", **about()),
        lambda: FloodPattern(position=1, reply=ANY_REPLY, scope=EVERYWHERE, pause_s=1, **about()),
        lambda: FloodPattern(position=1, reply=BLOCKED, scope=EVERYWHERE, **about()),
        lambda: FloodPattern(position=1, reply=BLOCKED, scope=EVERYWHERE, limits=Limits(connections=1), **about()),
        lambda: FloodPattern(position=1, reply=BLOCKED, scope=EVERYWHERE, pause_s=1, limits_s=1, **about()),
        lambda: ResponsePattern(position=1, reply=ANY_REPLY, scope=EVERYWHERE, action="fail", **about()),
        lambda: ResponsePattern(position=1, reply=BLOCKED, scope=EVERYWHERE, **about()),
        lambda: ResponsePattern(position=1, reply=BLOCKED, scope=EVERYWHERE, action="fail", delay_s=5, **about()),
        lambda: WarmUp(scope=EVERYWHERE, starts_on=date(2026, 3, 1), steps=(5,), **about()),
        lambda: WarmUp(scope=Scope(pool="a"), starts_on=date(2026, 3, 1), steps=(), **about()),
        lambda: WarmUp(scope=Scope(pool="a"), starts_on=date(2026, 3, 1), steps=(0, 5), **about()),
        lambda: build_growth_steps(50, 1.0, 100),
        lambda: build_growth_steps(50, 1.0001, 10**9),
        lambda: build_growth_steps(0, 2, 100),
        lambda: Pool(name="a", members=(), **about()),
        lambda: Pool(name="a", members=(PoolMember("192.0.2.1"), PoolMember("192.0.2.1", 2)), **about()),
        lambda: DnsOverride(domain="example.com", hosts=(), **about()),
        lambda: TlsLevel(scope=Scope(source="192.0.2.1"), level="required", **about()),
        lambda: TlsLevel(scope=Scope(pool="bulk", domain="example.com"), level="required", **about()),
    ],
)
def test_contradictory_rule_fields_are_rejected(make):
    with pytest.raises(ValueError, match=r"\w"):
        make()


def test_ip_warm_up_daily_cap_stops_growing_at_target():
    assert build_growth_steps(50, 2, 300) == (50, 100, 200, 300)
    assert build_growth_steps(50, 1.5, 50) == (50,)


def test_throttle_rule_id_depends_on_scope_and_whether_rule_is_automatic():
    limits = Limits(connections=1)
    one = Throttle(scope=Scope(domain="example.com"), limits=limits, **about())
    same = Throttle(scope=Scope(domain="example.com"), limits=Limits(connections=9), **about(reason="more"))
    other = Throttle(scope=Scope(site="example.com"), limits=limits, **about())
    automatic = Throttle(scope=Scope(domain="example.com"), limits=limits, **about(automatic=True, for_s=5))
    assert one.id == same.id
    assert len({one.id, other.id, automatic.id}) == 3


def test_forced_error_status_defaults_to_class_of_code():
    assert ForcedError(pattern="example.com", code=452, text="later", status="", **about()).status == "4.0.0"
