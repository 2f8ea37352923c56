"""Rewrite rules."""

from __future__ import annotations

from datetime import timedelta

import pytest

from mtaq.rules.types.rewrite import MAX_ADDRESS_LENGTH, MAX_APPLIED_RULES, RewriteRule, rewrite
from tests.support.rules import START, Clock, about, rule_set


def rule(position: int = 1, **fields: object):
    return RewriteRule(**({"position": position, "kind": "wildcard"} | about() | fields))


def recipients(*rules, recipient: str, envelope: str = "a@sender.example", tags: tuple[str, ...] = ()):
    result = rewrite(rule_set(*rules), envelope, recipient, tags=tags)
    return None if result is None else result.recipient


def test_rewrite_returns_none_if_no_rule_matches():
    assert recipients(recipient="ann@example.com") is None
    assert recipients(rule(recipient="*@example.org", new_recipient="x@example.org"), recipient="a@example.com") is None


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"recipient": "*@old.example", "new_recipient": r"\1@new.example"}, "Ann.B@new.example"),
        ({"recipient": "ann?b@old.example", "new_recipient": r"\1\\x@new.example"}, ".\\x@new.example"),
        (
            {"kind": "regex", "recipient": r"(\w+)\.(\w+)@.*", "new_recipient": r"\2-\1@new.example"},
            "B-Ann@new.example",
        ),
        ({"kind": "exact", "recipient": "ann.b@old.example", "new_recipient": "bob@new.example"}, "bob@new.example"),
        ({"kind": "regex", "recipient": r"(x)?ann.*", "new_recipient": r"\1y@new.example"}, "y@new.example"),
        ({"recipient": "*", "new_recipient": r"all@new.example"}, "all@new.example"),
    ],
)
def test_new_recipient_can_use_captured_groups(fields, expected):
    assert recipients(rule(**fields), recipient="Ann.B@old.example") == expected


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"recipient": "*", "new_recipient": "admin@example.com"}, "admin@example.com"),
        ({"recipient": "root@*", "new_recipient": "admin@example.com"}, "admin@example.com"),
        ({"recipient": "*@*", "new_recipient": r"\1@example.com"}, "root@example.com"),
        ({"kind": "regex", "recipient": "(.*)", "new_recipient": r"\1@example.com"}, "root@example.com"),
        ({"recipient": "*@example.org", "new_recipient": "admin@example.com"}, None),
        ({"recipient": "*", "new_recipient": r"\1+x@\2"}, None),
        ({"recipient": "*", "add_tags": ("all",)}, None),  # a match would defer the mail instead of failing it
    ],
)
def test_bare_recipient_matches_rules_that_give_it_a_domain(fields, expected):
    assert recipients(rule(**fields), recipient="root") == expected


def test_catch_all_rules_qualify_bare_sender_but_not_null_sender():
    live = rule_set(
        rule(1, envelope="*", new_envelope=r"\1@example.org"), rule(2, recipient="*", new_recipient="a@example.com")
    )
    assert rewrite(live, "nas", "root", tags=()).envelope == "nas@example.org"
    assert rewrite(live, "", "root", tags=()).envelope == ""


def test_envelope_sender_can_be_matched_and_rewritten():
    live = rule_set(
        rule(1, envelope="*@shop.example", new_envelope=r"\1@mail.shop.example"),
        rule(2, envelope="", recipient="*@example.com", properties={"pool": "notices"}),
    )
    assert rewrite(live, "news@shop.example", "ann@example.com", tags=()).envelope == "news@mail.shop.example"
    assert rewrite(live, "", "ann@example.com", tags=()).properties == {"pool": "notices"}
    assert rewrite(live, "", "ann@example.org", tags=()) is None


def test_rules_apply_in_order_and_at_most_once():
    a_to_b = rule(1, recipient="*@a.example", new_recipient=r"\1@b.example")
    b_to_a = rule(2, recipient="*@b.example", new_recipient=r"\1@a.example")
    longer = rule(3, recipient="*@a.example", new_recipient=r"x\1@a.example")
    result = rewrite(rule_set(longer, b_to_a, a_to_b), "", "ann@a.example", tags=())
    assert (result.recipient, result.rules) == ("xann@a.example", (a_to_b.id, b_to_a.id, longer.id))


def test_rewrite_rule_marked_as_last_stops_further_rules():
    rules = [rule(1, recipient="*@a.example", is_last=True), rule(2, recipient="*@*", new_recipient="x@b.example")]
    assert recipients(*rules, recipient="ann@a.example") == "ann@a.example"
    assert recipients(*rules, recipient="ann@c.example") == "x@b.example"


def test_rules_match_and_change_tags_and_properties():
    live = rule_set(
        rule(1, recipient="*@example.com", tag="spring", remove_tags=["spring"], add_tags=["summer"]),
        rule(2, recipient="*@example.com", tag="summer", properties={"ips": ["192.0.2.1"], "pool": None}),
        rule(3, recipient="*@example.com", tag="spring", properties={"pool": "never"}),
    )
    result = rewrite(live, "", "ann@example.com", tags=("a", "spring"))
    assert (result.tags, result.properties) == (("a", "summer"), {"ips": ["192.0.2.1"], "pool": None})
    assert rewrite(live, "", "ann@example.com", tags=("a",)) is None


def test_address_length_and_number_of_applied_rules_are_limited():
    longer = rule(1, recipient="*@a.example", new_recipient=r"\1\1@a.example")
    assert recipients(longer, recipient="x" * MAX_ADDRESS_LENGTH + "@a.example") is None
    assert recipients(longer, recipient="x" * 200 + "@a.example") is None
    many = [rule(number, recipient=f"*{'*' * number}@a.example", add_tags=[str(number)]) for number in range(60)]
    result = rewrite(rule_set(*many), "", "ann@a.example", tags=())
    assert len(result.rules) == MAX_APPLIED_RULES


def test_expired_rule_does_not_apply():
    clock = Clock()
    live = rule_set(rule(recipient="*@a.example", add_tags=["x"], **about(for_s=60)), clock=clock)
    assert rewrite(live, "", "ann@a.example", tags=()) is not None
    clock.now = START + timedelta(seconds=60)
    assert rewrite(live, "", "ann@a.example", tags=()) is None
