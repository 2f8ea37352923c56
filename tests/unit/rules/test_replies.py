"""Which flood or response pattern a reply matches."""

from __future__ import annotations

import pytest

from mtaq.rules.replies import ReplyPattern
from mtaq.rules.scopes import Scope
from mtaq.rules.types.flood import FloodPattern, find_flood_pattern
from mtaq.rules.types.response import ResponsePattern, find_response_pattern
from tests.support.rules import about, place, rule_set

EVERYWHERE = Scope()


def flood(position: int = 1, scope: Scope = EVERYWHERE, **reply: str):
    return FloodPattern(position=position, reply=ReplyPattern(**reply), scope=scope, pause_s=60, **about())


def matches(pattern: ReplyPattern, code: int | None, status: str | None, text: str) -> bool:
    live = rule_set(FloodPattern(position=1, reply=pattern, scope=Scope(), pause_s=60, **about()))
    return find_flood_pattern(live, place(), code=code, status=status, text=text) is not None


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        (ReplyPattern(code="421"), True),
        (ReplyPattern(code="4"), True),
        (ReplyPattern(code="450"), False),
        (ReplyPattern(status="4.7"), True),
        (ReplyPattern(status="4.7.0"), True),
        (ReplyPattern(status="4.7.00"), False),
        (ReplyPattern(status="4.70"), False),
        (ReplyPattern(text="too MANY connections"), True),
        (ReplyPattern(text="^too"), True),
        (ReplyPattern(text="^many"), False),
        (ReplyPattern(code="4", status="4.7", text="connections$"), True),
        (ReplyPattern(code="5", text="connections"), False),
    ],
)
def test_reply_must_match_code_prefix_status_and_text(pattern, expected):
    assert matches(pattern, 421, "4.7.0", "Too many connections") is expected


def test_failure_without_reply_matches_only_by_text():
    assert matches(ReplyPattern(text="no answer"), None, None, "no answer in 30 s")
    assert not matches(ReplyPattern(code="4"), None, None, "no answer in 30 s")
    assert not matches(ReplyPattern(status="4"), None, None, "no answer in 30 s")


def test_only_start_of_long_reply_is_matched():
    assert matches(ReplyPattern(text="x"), 421, None, "x" + "é" * 100_000)
    assert not matches(ReplyPattern(text="x"), 421, None, "é" * 100_000 + "x")


def test_first_matching_reply_pattern_in_rule_order_wins():
    wide, narrow = flood(1, code="421"), flood(2, Scope(domain="example.com"), code="4")
    reply_fields = {"status": None, "text": ""}
    assert find_flood_pattern(rule_set(narrow, wide), place(), code=421, **reply_fields) == wide
    assert find_flood_pattern(rule_set(narrow, wide), place(), code=450, **reply_fields) == narrow
    assert find_flood_pattern(rule_set(narrow, wide), place(domain="example.org"), code=450, **reply_fields) is None


def test_response_pattern_rule_also_matches_on_smtp_stage_tag_and_scope():
    pattern = ResponsePattern(
        position=1, reply=ReplyPattern(text="blocked"), scope=Scope(pool="bulk"), state="rcptto", tag="spring",
        action="retry", delay_s=600, **about(),
    )  # fmt: skip
    good = {"code": 550, "status": None, "text": "blocked", "state": "rcptto", "tags": ("spring",)}
    bulk_path = place(pools=("bulk",))
    live = rule_set(pattern)
    assert find_response_pattern(live, bulk_path, **good) == pattern
    assert find_response_pattern(live, place(), **good) is None
    for other in ({"state": "data"}, {"tags": ()}, {"text": "fine"}):
        assert find_response_pattern(live, bulk_path, **(good | other)) is None
