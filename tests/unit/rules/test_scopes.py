"""Matching rule scopes against a delivery path."""

from __future__ import annotations

import pytest

from mtaq.rules.scopes import DeliveryPath, Scope, ScopeTable
from mtaq.rules.types.pause import Pause
from tests.support.rules import about

SITE = "mx1.example.net,mx2.example.net"


def found(*scopes: Scope, **asked: object) -> list[Scope]:
    table = ScopeTable(Pause(scope=scope, **about()) for scope in scopes)
    delivery_path = DeliveryPath("a.b.example.com", SITE, "192.0.2.1", ("bulk",))._replace(**asked)
    return [entry.scope for entry in table.find(delivery_path)]


IN_ORDER = [
    Scope(source="192.0.2.1", domain="a.b.example.com"),
    Scope(pool="bulk", domain="a.b.example.com"),
    Scope(domain="a.b.example.com"),
    Scope(source="192.0.2.1", domain="*.b.example.com"),
    Scope(domain="*.example.com"),
    Scope(domain="*.com"),
    Scope(site=SITE),
    Scope(pool="bulk", site="mx1.example.net"),
    Scope(site="mx2.example.net"),
    Scope(source="192.0.2.1", site="*.example.net"),
    Scope(site="*.net"),
    Scope(source="192.0.2.1"),
    Scope(pool="bulk"),
    Scope(),
]


def test_matching_rule_scopes_are_ordered_most_specific_first():
    assert found(*reversed(IN_ORDER)) == IN_ORDER


@pytest.mark.parametrize(
    "scope",
    [
        Scope(source="192.0.2.2"),
        Scope(pool="other"),
        Scope(domain="b.example.com"),
        Scope(domain="*.a.b.example.com"),
        Scope(site="mx3.example.net"),
        Scope(site="a.b.example.com"),
        Scope(domain="mx1.example.net"),
        Scope(source="192.0.2.1", domain="example.org"),
    ],
)
def test_rule_for_other_source_ip_pool_domain_or_site_does_not_match(scope):
    assert found(scope, Scope(source="192.0.2.9")) == []


def test_site_matching_is_case_insensitive():
    assert found(Scope(site="relay.example.org"), site="Relay.Example.ORG") == [Scope(site="relay.example.org")]


def test_rules_for_a_source_ip_or_site_do_not_match_before_routing():
    assert found(*IN_ORDER, source=None, pools=(), site=None) == [
        Scope(domain="a.b.example.com"),
        Scope(domain="*.example.com"),
        Scope(domain="*.com"),
        Scope(),
    ]


def test_tag_and_sender_conditions_must_both_match():
    entries = [
        Pause(scope=Scope(), tag="spring", **about()),
        Pause(scope=Scope(), sender_domain="shop.example", **about()),
        Pause(scope=Scope(), sender_domain="", **about()),
        Pause(scope=Scope(), tag="spring", sender_domain="shop.example", **about()),
    ]
    table = ScopeTable(entries)

    def holds(tags: tuple[str, ...], sender: str) -> set[int]:
        return {entries.index(entry) for entry in table.find(DeliveryPath("example.com"), tags, sender)}

    assert holds((), "other.example") == set()
    assert holds(("autumn", "spring"), "other.example") == {0}
    assert holds((), "shop.example") == {1}
    assert holds(("spring",), "shop.example") == {0, 1, 3}
    assert holds((), "") == {2}


def test_rule_with_same_id_replaces_existing_one():
    table = ScopeTable([Pause(scope=Scope(), **about(reason="one"))])
    assert [entry.reason for entry in table.find(DeliveryPath("example.com"))] == ["one"]
    table.add(Pause(scope=Scope(), **about(reason="two")))
    assert [entry.reason for entry in table.find(DeliveryPath("example.com"))] == ["two"]
