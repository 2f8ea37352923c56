"""A rule that can never work is rejected when it is added, but still loads if it is already stored."""

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta
from typing import Any

import pytest

from mtaq.rules.rows import from_json, to_json
from mtaq.rules.types import RULE_TYPES
from mtaq.rules.values import parse_site

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)
DAY = timedelta(days=1)
REWRITE = {"position": 1, "kind": "wildcard", "recipient": "*@example.com"}
RESPONSE = {"position": 1, "code": "4", "action": "retry"}
KEY = {"domain": "example.com", "selector": "s", "pem": "", "algorithm": "rsa-sha256", "signs": []}


@pytest.mark.parametrize(
    ("type_name", "values"),
    [
        ("rewrite_rules", REWRITE | {"new_recipient": "ann@example.net,bob@example.net"}),
        ("rewrite_rules", REWRITE | {"new_recipient": "ann, bob@example.net"}),
        ("rewrite_rules", REWRITE | {"new_recipient": "Ann <ann@example.net>"}),
        ("rewrite_rules", REWRITE | {"new_recipient": "@example.net"}),
        ("rewrite_rules", REWRITE | {"new_recipient": r"\1"}),
        ("rewrite_rules", REWRITE | {"new_recipient": ""}),
        ("rewrite_rules", REWRITE | {"new_envelope": "<>"}),
        ("rewrite_rules", REWRITE | {"recipient": "a@example.com,b@example.com", "is_last": True}),
        ("rewrite_rules", REWRITE | {"kind": "regex", "recipient": r"@example\.com$", "is_last": True}),
        ("rewrite_rules", REWRITE | {"properties": [("security", "strong")]}),
        ("response_patterns", RESPONSE | {"properties": [("maxattempts", "many")]}),
        ("response_patterns", RESPONSE | {"state": "dns"}),
        ("response_patterns", RESPONSE | {"code": "250"}),
        ("flood_patterns", {"position": 1, "status": "2.0", "pause_s": 60}),
        ("local_addresses", {"pattern": "*@example.com,*@example.org"}),
        ("forced_errors", {"pattern": "*@a.test,*@b.test", "code": 550, "status": "", "text": "no"}),
        ("sender_permissions", {"user": "ann", "allowed_senders": ["*@a.test,*@b.test"]}),
        ("dkim_keys", KEY | {"starts_at": NOW + 2 * DAY, "expires_at": NOW + DAY}),
        ("warm_ups", {"source": "192.0.2.1", "steps": (5,), "starts_on": date(2026, 4, 1), "expires_at": NOW + DAY}),
    ],
)
def test_unusable_rule_cannot_be_added_but_loads_if_already_stored(type_name: str, values: dict[str, Any]) -> None:
    rule_type = RULE_TYPES[type_name]
    stored_rule = rule_type.build_rule(values, NOW, is_new=False)
    assert from_json(rule_type.rule_class, to_json(stored_rule)).id == stored_rule.id
    with pytest.raises(ValueError, match=r"expected|expire|must match"):
        rule_type.build_rule(values, NOW)


@pytest.mark.parametrize(
    "values",
    [
        {"new_recipient": r"\1@example.net", "new_envelope": ""},
        {"new_recipient": '"a, b"@example.net'},
        {"new_envelope": r"\0"},
        {"kind": "regex", "recipient": r"x-(.*)", "new_recipient": r"\1"},
        {"kind": "regex", "recipient": r"(.*)@(.*)\.ip", "new_recipient": r"\1@[\2]"},
        {"properties": [("ips", ["192.0.2.1"]), ("pool", None), ("customer", 9)]},
    ],
)
def test_usable_rewrite_rule_is_accepted(values: dict[str, Any]) -> None:
    assert RULE_TYPES["rewrite_rules"].build_rule(REWRITE | values, NOW).id


def test_site_is_normalized_to_the_name_that_routing_uses() -> None:
    assert parse_site("MX2.example.com.,mx1.example.com.") == "mx1.example.com,mx2.example.com"
    with pytest.raises(ValueError, match="not a valid site"):
        parse_site("*.example.com,mx.example.org")
