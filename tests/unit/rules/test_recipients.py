"""Suppressions and forced errors."""

from __future__ import annotations

from datetime import timedelta

import pytest

from mtaq.model.address import Address
from mtaq.rules import suppressions
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.suppressions import Suppressions, find_suppression
from mtaq.rules.types.force_error import ForcedError, find_forced_error
from tests.support.rules import START, Clock, about, rule_set, suppression

ANN = Address("Ann", "example.com")


def rules_with(*entries, clock: Clock | None = None) -> LiveRules:
    """Return a rule set with these suppressions."""
    live = rule_set(clock=clock)
    live.tables["suppressions"] = Suppressions()
    live.tables["suppressions"].update(entries, ())
    return live


def suppressed(*entries, recipient: Address = ANN, sender: str = "shop.example", tags: tuple[str, ...] = ()) -> bool:
    live = rules_with(*entries)
    return find_suppression(live, recipient, sender_domain=sender, tags=tags) is not None


@pytest.mark.parametrize(
    ("pattern", "fields", "expected"),
    [
        ("ann@example.com", {}, True),
        ("example.com", {}, True),
        ("a*@example.com", {}, True),
        ("*.com", {}, True),
        ("bob@example.com", {}, False),
        ("*.example.com", {}, False),
        ("ann@example.com", {"sender_domain": "shop.example"}, True),
        ("ann@example.com", {"sender_domain": "other.example"}, False),
        ("ann@example.com", {"sender_domain": ""}, False),
        ("example.com", {"tag": "spring"}, True),
        ("example.com", {"tag": "autumn"}, False),
        ("example.com", {"tag": "spring", "sender_domain": "shop.example"}, True),
        ("a*@example.com", {"tag": "autumn"}, False),
        ("a*@example.com", {"tag": "spring", "sender_domain": "shop.example"}, True),
        ("a*@example.com", {"sender_domain": "other.example"}, False),
    ],
)
def test_suppression_matches_by_pattern_sender_and_tag(pattern, fields, expected):
    assert suppressed(suppression(pattern, **fields), tags=("x", "spring")) is expected


def test_suppression_match_includes_reason_and_expiry():
    live = rules_with(suppression("example.com", reason="asked to", for_s=60))
    found = find_suppression(live, ANN, sender_domain="", tags=())
    assert (found.pattern, found.reason, found.expires_at) == ("example.com", "asked to", START + timedelta(seconds=60))


@pytest.mark.parametrize("pattern", ["ann@example.com", "a*@example.com"])
def test_suppressions_can_be_added_replaced_removed_and_expire(pattern):
    clock = Clock()
    live = rules_with(clock=clock)
    table = live.tables["suppressions"]

    def reason() -> str | None:
        found = find_suppression(live, ANN, sender_domain="", tags=())
        return None if found is None else found.reason

    for text in ("one", "two"):
        table.update([suppression(pattern, reason=text, for_s=60)], ())
        assert (reason(), len(table)) == (text, 1)
    clock.now = START + timedelta(seconds=60)
    assert reason() is None
    table.remove_expired(START + timedelta(seconds=59))
    assert len(table) == 1
    table.remove_expired(clock.now)
    assert len(table) == 0
    table.update([suppression(pattern)], ())
    table.update((), [suppression(pattern)])
    assert (reason(), len(table)) == (None, 0)


def test_suppression_reasons_beyond_limit_are_dropped_but_suppression_applies(monkeypatch):
    monkeypatch.setattr(suppressions, "MAX_REASONS", 2)
    live = rules_with(*(suppression(f"{n}@example.com", reason=str(n)) for n in range(4)))
    reasons = [
        find_suppression(live, Address(str(n), "example.com"), sender_domain="", tags=()).reason for n in range(4)
    ]
    assert reasons == ["0", "1", "", ""]


def test_most_specific_forced_error_wins():
    """A forced error is a rule that gives matching recipients a fixed SMTP error instead of delivery."""
    errors = [
        ForcedError(pattern="*@*.com", code=450, text="wide", status="", **about()),
        ForcedError(pattern="*.com", code=450, text="below", status="", **about()),
        ForcedError(pattern="example.com", code=550, text="domain", status="", **about()),
        ForcedError(pattern="ann@example.com", code=550, text="tag", tag="spring", status="", **about()),
        ForcedError(
            pattern="ann@example.com", code=550, text="sender", sender_domain="shop.example", status="", **about()
        ),
    ]

    def text(*, sender: str = "", tags: tuple[str, ...] = (), recipient: Address = ANN) -> str | None:
        found = find_forced_error(rule_set(*errors), recipient, sender_domain=sender, tags=tags)
        return None if found is None else found.text

    assert text(tags=("spring",)) == "tag"
    assert text(sender="shop.example") == "sender"
    assert text() == "domain"
    assert text(recipient=Address("ann", "example.org")) is None
    assert text(recipient=Address("ann", "sub.example.com")) == "below"
