"""Computing the effective limits from throttles."""

from __future__ import annotations

from datetime import timedelta

import pytest

from mtaq.rules.scopes import Scope
from mtaq.rules.types import RULE_TYPES
from mtaq.rules.types.throttle import NO_LIMITS, Limits, Throttle, compute_limits
from tests.support.rules import START, Clock, about, place, rule_set

EVERYWHERE = Scope()


def per_minute(messages: float, scope: Scope = EVERYWHERE, **more: object):
    """A throttle of messages a minute."""
    return Throttle(scope=scope, limits=Limits(messages_per_minute=messages), **(about() | more))


def test_no_limits_without_matching_throttle():
    assert compute_limits(rule_set(), place()) == NO_LIMITS
    assert compute_limits(rule_set(per_minute(5, Scope(domain="example.org"))), place()) == NO_LIMITS


def test_most_specific_throttle_wins_for_each_limit():
    live = rule_set(
        Throttle(scope=Scope(), limits=Limits(messages_per_minute=100, connections=9, ready_messages=50), **about()),
        Throttle(scope=Scope(domain="example.com"), limits=Limits(messages_per_minute=10), **about()),
        Throttle(scope=Scope(source="192.0.2.1", domain="example.com"), limits=Limits(connections=2), **about()),
    )
    limits = compute_limits(live, place())
    assert limits.messages_per_minute.amount == 10
    assert limits.connections.amount == 2
    assert limits.ready_messages.amount == 50
    assert limits.bytes_per_minute is None
    assert compute_limits(live, place(source="192.0.2.2")).connections.amount == 9


def test_zero_overrides_limit_of_broader_throttle():
    live = rule_set(per_minute(100), per_minute(0, Scope(domain="example.com")))
    assert compute_limits(live, place()).messages_per_minute.amount == 0


@pytest.mark.parametrize(
    ("options", "other", "shared"),
    [
        ({}, place(), True),
        ({}, place(source="192.0.2.2"), False),
        ({}, place(site="other.example.net"), False),
        ({}, place(domain="example.org"), True),
        ({"one_for_sources": True}, place(source="192.0.2.2"), True),
        ({"one_for_sources": True}, place(source="192.0.2.2", site="other.example.net"), False),
        ({"one_for_sites": True}, place(site="other.example.net"), True),
        ({"one_for_sources": True, "one_for_sites": True}, place(source="192.0.2.2", site="other.example.net"), True),
        ({"scope": Scope(domain="*.com")}, place(domain="example2.com"), False),
        ({"scope": Scope(domain="*.com")}, place(site="other.example.net"), True),
        ({"scope": Scope(domain="*.com"), "one_for_sites": True}, place(domain="example2.com"), True),
    ],
)
def test_throttle_counters_are_per_source_ip_and_destination_unless_shared(options, other, shared):
    live = rule_set(per_minute(5, **options))
    first, second = compute_limits(live, place()), compute_limits(live, other)
    assert (first.messages_per_minute.counter == second.messages_per_minute.counter) is shared
    assert len(first.messages_per_minute.counter) <= 100


def test_each_limit_of_a_throttle_has_its_own_counter():
    entry = Throttle(scope=Scope(), limits=Limits(messages_per_minute=1, connections=1), **about())
    limits = compute_limits(rule_set(entry), place())
    assert limits.messages_per_minute.counter != limits.connections.counter


def test_broader_throttle_applies_after_specific_one_expires():
    clock = Clock()
    live = rule_set(per_minute(100), per_minute(10, Scope(domain="example.com"), **about(for_s=60)), clock=clock)
    assert compute_limits(live, place()).messages_per_minute.amount == 10
    clock.now = START + timedelta(seconds=60)
    assert compute_limits(live, place()).messages_per_minute.amount == 100


@pytest.mark.parametrize(("manual", "expected"), [(100, 10), (5, 5), (0, 10)])
def test_automatic_throttle_can_only_lower_manual_limit(manual, expected):
    live = rule_set(per_minute(manual, Scope(source="192.0.2.1", domain="example.com")))
    live.add(per_minute(10, Scope(site="mx.example.net"), **about(automatic=True, for_s=60)))
    assert compute_limits(live, place()).messages_per_minute.amount == expected


def test_rule_tester_explains_which_throttle_wins():
    wide = Throttle(scope=EVERYWHERE, limits=Limits(messages_per_minute=100, connections=9), **about())
    narrow = per_minute(10, Scope(domain="example.com"))
    flood = per_minute(4, Scope(site=place().site), **about() | {"automatic": True})
    values = {"domain": "example.com", "site": place().site}
    test = RULE_TYPES["throttles"].test

    def describe_limits(*throttles: Throttle) -> list[tuple[str, bool, str]]:
        rows = test.run(rule_set(*throttles), values | {"why": True})
        return [(row["throttle"], row["counts"], row["because"]) for row in rows]

    assert describe_limits(wide, narrow) == [
        (narrow.id, True, "the most specific"),
        (wide.id, False, f"{narrow.id} is more specific"),
        (wide.id, True, "the only one"),
    ]
    assert describe_limits(narrow, flood) == [
        (flood.id, True, "automatic backoff with a lower limit"),
        (narrow.id, False, f"{flood.id} is lower"),
    ]
    assert [row["throttle"] for row in test.run(rule_set(wide, narrow), values)] == [narrow.id, wide.id]
