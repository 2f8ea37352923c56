"""Matching recipients against local address rules."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from mtaq.model.address import Address
from mtaq.rules.patterns import PatternKind, compile_pattern
from mtaq.rules.types.local import LocalAddress, LocalAddresses
from mtaq.rules.values import parse_pattern

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)


def local_addresses(*patterns: str, kind: PatternKind | None = None) -> LocalAddresses:
    read = [parse_pattern(pattern, kind) for pattern in patterns]
    return LocalAddresses(LocalAddress(pattern=text, kind=found, created_at=NOW) for text, found in read)


def address(text: str) -> Address:
    return Address(*text.rsplit("@", 1)) if "@" in text else Address(text, "")


def is_local(text: str, *patterns: str, kind: PatternKind | None = None) -> bool:
    return local_addresses(*patterns, kind=kind).find(address(text)) is not None


@pytest.mark.parametrize(
    ("text", "pattern", "expected"),
    [
        ("ann@example.com", "ann@example.com", True),
        ("bob@example.com", "ann@example.com", False),
        ("ann@sub.example.com", "ann@example.com", False),
        ("Ann@example.com", "ann@example.com", True),
        ("ann@example.com", "ANN@EXAMPLE.COM", True),
        ('"ann"@example.com', "ann@example.com", True),
        (r'"a\nn"@example.com', "ann@example.com", True),
        ("ann@bücher.example", "ann@xn--bcher-kva.example", True),
        ("ÄNN@example.com", "änn@example.com", True),
        ("ann@[192.0.2.1]", "ann@[192.0.2.1]", True),
        ("postmaster", "Postmaster", True),
        ("postmaster@example.com", "postmaster", False),
        ("ann@example.com", "*@example.com", True),
        ("ann@sub.example.com", "*@example.com", False),
        ("ann@exampleXcom", "*@example.com", False),
        ("ann@bücher.example", "*@XN--BCHER-KVA.example", True),
        ("list-owner@example.com", "list-*@example.com", True),
        ("owner@example.com", "list-*@example.com", False),
        ("a1@example.com", "a?@example.com", True),
        ("a12@example.com", "a?@example.com", False),
        ("ä1@example.com", "?1@example.com", True),
        ("ann@a.example.com", "*@*.example.com", True),
        ("ann@a.b.example.com", "*@*.example.com", True),
        ("ann@example.com", "*@*.example.com", False),
        ("a.b@example.com", "a.b*@example.com", True),
        ("axb@example.com", "a.b*@example.com", False),
        ("(x)@example.com", "(*)@example.com", True),
    ],
)
def test_exact_and_wildcard_patterns_match_whole_address(text, pattern, expected):
    assert is_local(text, pattern) is expected


@pytest.mark.parametrize(
    ("text", "pattern", "expected"),
    [
        ("ann@example.com", r"[a-c]+nn?@example\.com", True),
        ("Ann@example.com", r"ann@example\.com", True),
        ("ann@example.com", r"ANN@EXAMPLE\.COM", True),
        ("ann@example.com", "ann", False),
        ("ann@example.com.evil.example", r"ann@example\.com", False),
        ("ann@example.com", r"^ann@example\.com$", True),
        ("ann@example.com", r"bob@.*|ann@.*", True),
        ("joann@example.com", r"bob@.*|ann@.*", False),
        ("ann@evil.example", r".*@example\.com", False),
    ],
)
def test_regex_must_match_whole_address(text, pattern, expected):
    assert is_local(text, pattern, kind="regex") is expected


def test_wildcards_do_not_match_bare_postmaster():
    assert not is_local("postmaster", "*@*", "*@example.com")


@pytest.mark.parametrize("kind", ["wildcard", "regex"])
def test_local_address_lookup_returns_matching_rule_even_when_cached(kind):
    patterns = ["x-*@a.test", "*@*.b.test"] if kind == "wildcard" else [r"x-.*@a\.test", r".*@.*\.b\.test"]
    found = local_addresses(*patterns, kind=kind)
    for _ in range(2):
        for text, pattern in (("x-1@a.test", patterns[0]), ("y@z.b.test", patterns[1])):
            entry = found.find(address(text))
            assert entry is not None
            assert entry.pattern == pattern
        assert found.find(address("x@c.test")) is None


def test_invalid_stored_regex_does_not_break_other_rules():
    broken = LocalAddress(pattern="(", kind="regex", created_at=NOW)
    fine = LocalAddress(pattern="ann@example.com", kind="exact", created_at=NOW)
    found = LocalAddresses([broken, fine])
    assert found.find(Address("ann", "example.com")) is fine
    assert found.find(Address("(", "example.com")) is None


BACKTRACKING_PATTERNS = [
    ("(a+)+b", "regex"),
    ("(a|aa)+b", "regex"),
    ("(.*)(.*)(.*)(.*)(.*)(.*)(.*)(.*)b", "regex"),
    ("(?:(?:a*)*)*b", "regex"),
    ("*a*a*a*a*a*a*a*a*a*a*b@*.test", "wildcard"),
]


@pytest.mark.parametrize(("pattern", "kind"), BACKTRACKING_PATTERNS)
def test_patterns_do_not_backtrack_catastrophically(pattern, kind):
    found = LocalAddresses([LocalAddress(pattern=pattern, kind=kind, created_at=NOW)])
    for number in range(20):
        assert found.find(Address("a" * 500 + str(number), "x.test")) is None


@pytest.mark.parametrize(
    "pattern", ["(", "a{1000}{1000}", r"(a)\1", "(?=a)", "[z-a]", "*", "((((a{99}){99}){99}){99})"]
)
def test_invalid_or_oversized_regex_is_rejected(pattern):
    with pytest.raises(ValueError, match="regular expression"):
        compile_pattern(pattern, "regex")


def test_local_address_lookup_cache_is_bounded():
    found = local_addresses("x*@a.test")
    for number in range(10_000):
        found.find(Address(f"y{number}", "a.test"))
    assert len(found._cache) <= 4096


@pytest.mark.parametrize(
    ("text", "delimiters", "expected"),
    [
        ("Support+billing+2@example.com", "+", True),
        ('"support+a b"@example.com', "+", True),
        ("no-reply+x@example.com", "-+", True),
        ("support-x@example.com", "+-", True),
        ("support+billing@example.com", "", False),
        ("support-x@example.com", "+", False),
        ("+support@example.com", "+", False),
        ("support+x@example.org", "+", False),
    ],
)
def test_address_extension_matches_base_address(text: str, delimiters: str, expected: bool) -> None:
    table = local_addresses("support@example.com", "no-reply@example.com")
    assert (table.find(address(text), delimiters) is not None) is expected


def test_local_domains_are_taken_from_address_patterns_without_domain_wildcards() -> None:
    assert local_addresses("a@a.test", "b*@b.test", "c@*", "postmaster").known_domains == {"a.test", "b.test"}
    assert local_addresses(r"(a|b)@C\.test$", r"a@.*\.test", kind="regex").known_domains == {"c.test"}
