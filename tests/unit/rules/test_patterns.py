"""Matching many patterns at once."""

from __future__ import annotations

import pytest

from mtaq.rules.patterns import AddressPatterns, PatternSet, compile_pattern, covering_domains

PATTERNS = [
    ("ann@example.com", "exact"),
    ("example.com", "exact"),
    ("*@example.com", "wildcard"),
    ("a?n@example.com", "wildcard"),
    ("*.example.com", "wildcard"),
    ("*@*.example.com", "wildcard"),
    ("info*@*.example.com", "wildcard"),
    ("*@ex*.com", "wildcard"),
    (r"[a-z]+@example\.(com|net)", "regex"),
]


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("ann@example.com", [0, 1, 2, 3, 7, 8]),
        ("bob@example.com", [1, 2, 7, 8]),
        ("ann@sub.example.com", [4, 5]),
        ("info1@a.b.example.com", [4, 5, 6]),
        ("ann@example.net", [8]),
        ("bob@extra.com", [7]),
        ("ann@example.com.evil.example", []),
        ("postmaster", []),
        ("", []),
    ],
)
def test_all_matching_address_patterns_are_returned(address, expected):
    assert AddressPatterns(PATTERNS).matching(address) == expected


def test_matching_is_case_insensitive():
    assert AddressPatterns([("ann+*@example.com", "wildcard")]).matching("ANN+x@example.com") == [0]


def test_empty_pattern_set_matches_nothing():
    assert AddressPatterns([]).matching("ann@example.com") == []
    assert PatternSet([], full_match=True).matching(b"") == []


@pytest.mark.parametrize("whole", [True, False])
def test_combined_matching_agrees_with_individual_patterns(whole):
    patterns = [(rf"{'a' * (number % 7 + 1)}[0-9]*{number % 11}", "regex") for number in range(200)]
    patterns.append(("", "regex"))
    together = PatternSet(patterns, full_match=whole)
    for text in (b"", b"a1", b"xaaa55 a7", b"aaaaaaa10", b"no"):
        alone = [
            index
            for index, (pattern, kind) in enumerate(patterns)
            if (
                compile_pattern(pattern, kind).fullmatch(text) if whole else compile_pattern(pattern, kind).search(text)
            )
        ]
        assert together.matching(text) == alone


@pytest.mark.slow
def test_large_pattern_list_is_split_across_several_re2_sets():
    patterns = [(rf"x{number}(?:[a-z0-9]{{1,60}}-?){{1,12}}y", "regex") for number in range(100)]
    together = PatternSet(patterns, full_match=False)
    assert len(together._sets) > 1
    assert together.matching(b"-x99abc-defy x7ay") == [7, 9, 99]


class OutOfMemory:
    """An RE2 set that has run out of memory, and therefore reports no match."""

    def Match(self, raw: bytes) -> None:
        return None


def test_patterns_are_tried_individually_if_re2_set_fails():
    together = PatternSet([("a+", "regex"), ("b", "regex")], full_match=False)
    together._sets = [(OutOfMemory(), [0, 1])]
    assert together.matching(b"xaax") == [0]


def test_invalid_stored_pattern_is_skipped():
    assert PatternSet([("(", "regex"), ("a", "regex")], full_match=False).matching(b"(a") == [1]
    with pytest.raises(ValueError, match="regular expression"):
        compile_pattern("(", "regex")


def test_wildcard_domain_lookup_goes_from_exact_name_to_widest_wildcard():
    assert covering_domains("a.example.com") == ("a.example.com", "*.example.com", "*.com")
    assert covering_domains("") == ("",)
