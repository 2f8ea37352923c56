"""Case-insensitive matching of addresses and text against many patterns at once.

Regular expressions use RE2, which runs in linear time. With Python's ``re``, one careless ``(a+)+`` or ``*a*b*c*``
could hang the process.

Most patterns end in a fixed domain and are indexed by it. The rest are compiled into one automaton, so a thousand
patterns cost little more than one.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence
from typing import Any, Literal, TypeAlias

import re2

PatternKind = Literal["exact", "wildcard", "regex"]
"""``exact`` matches an address or a whole domain, ``wildcard`` supports ``*`` and ``?``, and ``regex`` uses RE2."""

#: RE2 memory limit per pattern. Rejecting larger patterns also bounds matching time: the slowest known accepted pattern
#: takes 6 ms on the longest address, and typical ones take microseconds.
_MAX_PATTERN_MEMORY = 2**18
#: RE2 memory limit per pattern set. A set that does not fit is split in half.
_MAX_SET_MEMORY = 2**23

_WILDCARD_CHARS = frozenset("*?")


Matcher: TypeAlias = Any
"""An RE2 pattern or match object; like those of ``re``, but for bytes. The package has no type hints."""


@functools.lru_cache(maxsize=8192)
def compile_pattern(pattern: str, kind: PatternKind, *, captures: bool = False) -> Matcher:
    """Compile a wildcard or regular expression. Results are cached.

    Args:
        captures: Whether to capture groups. In a wildcard, each ``*`` and ``?`` is a group.

    Raises:
        ValueError: The pattern is invalid or too large.
    """
    try:
        matcher = re2.compile(_to_regex(pattern, kind), _make_re2_options(_MAX_PATTERN_MEMORY, captures=captures))
    except re2.error as error:
        reason = error.args[0].decode("utf-8", "replace") if isinstance(error.args[0], bytes) else str(error)
        raise ValueError(f"{pattern!r} is not a regular expression: {reason}; expected RE2 syntax") from None
    return matcher


def _make_re2_options(max_bytes: int, *, captures: bool) -> re2.Options:
    options = re2.Options()
    options.max_mem = max_bytes
    options.log_errors = False
    options.case_sensitive = False
    options.never_capture = not captures
    return options


def _to_regex(pattern: str, kind: PatternKind) -> str:
    if kind == "regex":
        return pattern
    if kind == "exact":
        return str(re2.escape(pattern))
    translations = {"*": "(.*)", "?": "(.)"}
    return "".join(translations.get(char) or re2.escape(char) for char in pattern)


def covering_domains(domain: str) -> tuple[str, ...]:
    """Return the domain and every wildcard that covers it, such as ``*.example.com``, most specific first."""
    domains = [domain]
    dot_position = domain.find(".")
    while dot_position >= 0:
        domains.append("*" + domain[dot_position:])
        dot_position = domain.find(".", dot_position + 1)
    return tuple(domains)


def recipient_pattern_kind(pattern: str) -> PatternKind:
    """Classify a recipient pattern as a wildcard or an exact match."""
    return "wildcard" if "*" in pattern or "?" in pattern else "exact"


class PatternSet:
    """An immutable set of patterns that are all matched in a single pass."""

    def __init__(self, patterns: Sequence[tuple[str, PatternKind]], *, full_match: bool) -> None:
        """Compile *patterns*. They are validated when added, so any that fail to compile here are skipped.

        Args:
            patterns: Pairs of pattern and pattern kind.
            full_match: Whether a pattern must match the entire text.
        """
        self._patterns = patterns
        self._full_match = full_match
        valid_indexes = [index for index, pattern in enumerate(patterns) if self._compile_matcher(*pattern) is not None]
        self._sets = list(self._build_sets(valid_indexes)) if valid_indexes else []

    def matching(self, encoded_text: bytes) -> list[int]:
        """Return the indexes of the matching patterns in ascending order."""
        matches: list[int] = []
        for automaton, indexes in self._sets:
            hits = automaton.Match(encoded_text) or ()
            # The last pattern matches everything. If it is missing, the automaton ran out of memory and the patterns
            # must be tried one by one.
            if len(indexes) in hits:
                matches += [indexes[hit] for hit in hits if hit < len(indexes)]
            else:
                matches += [index for index in indexes if self._matches(index, encoded_text)]
        return sorted(matches)

    def _build_sets(self, indexes: list[int]) -> Iterator[tuple[Any, list[int]]]:
        options = _make_re2_options(_MAX_SET_MEMORY, captures=False)
        automaton = re2.Set.FullMatchSet(options) if self._full_match else re2.Set.SearchSet(options)
        try:
            for index in indexes:
                automaton.Add(_to_regex(*self._patterns[index]))
            automaton.Add("(?s:.*)")
            automaton.Compile()
        except re2.error:
            if len(indexes) > 1:
                yield from self._build_sets(indexes[: len(indexes) // 2])
                yield from self._build_sets(indexes[len(indexes) // 2 :])
        else:
            yield automaton, indexes

    def _compile_matcher(self, pattern: str, kind: PatternKind) -> Matcher | None:
        try:
            return compile_pattern(pattern, kind)
        except ValueError:
            return None

    def _matches(self, index: int, encoded_text: bytes) -> bool:
        matcher = self._compile_matcher(*self._patterns[index])
        assert matcher is not None
        return (matcher.fullmatch(encoded_text) if self._full_match else matcher.search(encoded_text)) is not None


class AddressPatterns:
    """An immutable set of address patterns, indexed by address and domain where possible.

    An exact pattern is an address or a whole domain. A wildcard without ``@`` is matched against the domain.
    """

    def __init__(self, patterns: Sequence[tuple[str, PatternKind]]) -> None:
        self._exact_patterns: dict[str, list[int]] = {}
        self._by_domain: dict[str, list[tuple[int, Matcher]]] = {}
        unindexed_positions: list[int] = []
        for index, (pattern, kind) in enumerate(patterns):
            local_part, at_sign, domain = pattern.rpartition("@")
            has_fixed_domain = not _WILDCARD_CHARS & set(domain.removeprefix("*."))
            if kind == "exact" or (kind == "wildcard" and has_fixed_domain and (local_part == "*" or not at_sign)):
                self._exact_patterns.setdefault(pattern if kind == "exact" and at_sign else domain, []).append(index)
            elif kind == "wildcard" and has_fixed_domain:
                self._by_domain.setdefault(domain, []).append((index, compile_pattern(pattern, kind)))
            else:
                unindexed_positions.append(index)
        self._unindexed_positions = unindexed_positions
        self._unindexed_patterns = PatternSet(
            [_to_address_pattern(*patterns[index]) for index in unindexed_positions], full_match=True
        )

    def matching(self, address: str) -> list[int]:
        """Return the sorted indexes of the patterns that match *address*, whose domain must be lowercase."""
        encoded_text = b""
        matches = list(self._exact_patterns.get(address, ()))
        domain = address.rpartition("@")[2]
        if self._exact_patterns or self._by_domain:
            for key in covering_domains(domain):
                matches += self._exact_patterns.get(key, ())
                for index, matcher in self._by_domain.get(key, ()):
                    encoded_text = encoded_text or address.encode("utf-8", "replace")
                    if matcher.fullmatch(encoded_text) is not None:
                        matches.append(index)
        if self._unindexed_positions:
            encoded_text = encoded_text or address.encode("utf-8", "replace")
            matches += [self._unindexed_positions[index] for index in self._unindexed_patterns.matching(encoded_text)]
        return sorted(matches)


def _to_address_pattern(pattern: str, kind: PatternKind) -> tuple[str, PatternKind]:
    return (pattern, kind) if kind == "regex" or "@" in pattern else (f"*@{pattern}", kind)
