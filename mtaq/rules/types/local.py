"""Manage local recipient addresses.

Every RCPT is checked while the client waits, so a lookup must take microseconds for any set of rules. Exact addresses
and whole domains are dictionary lookups, wildcards are indexed by domain, and regular expressions use RE2 (see
``patterns``).

Matching is case-insensitive, as on practically every mail server, although RFC 5321 §2.4 allows otherwise. A pattern
must match the whole address; a partial match would also accept ``ann@example.com.evil.example``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, get_args

from mtaq.model.address import Address
from mtaq.rules.patterns import Matcher, PatternKind, compile_pattern
from mtaq.rules.rule import Row, Rule, RuleTestCommand, RuleType, argument, cli_field
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.values import (
    check_address_pattern,
    normalize_address,
    normalize_local_part,
    parse_address,
    parse_pattern,
    parse_reason,
)

_CACHE_SIZE = 4096
#: The literal domain at the end of a regular expression.
_find_regex_domain = re.compile(r"@((?:[\w-]|\\?\.)+)\$?$").search


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalAddress(Rule):
    """A pattern of recipient addresses that are treated as local.

    Attributes:
        pattern: Normalized by ``parse_pattern``.
    """

    pattern: str = cli_field(
        "", "PATTERN", None,
        "an address or pattern (*@example.com, postmaster), or an RE2 regex with --kind regex", nargs="+",
    )  # fmt: skip
    kind: PatternKind = cli_field(
        "--kind", "", None, "pattern type; default: wildcard if it contains * or ?", choices=get_args(PatternKind)
    )
    comment: str = cli_field(
        "--comment", "TEXT", parse_reason, "a comment, shown when the rules are listed", default=""
    )

    def check_usable(self) -> None:
        """See ``Rule``."""
        check_address_pattern(self.pattern, self.kind)

    def _compute_id(self) -> str:
        return f"{self.kind} {self.pattern}"


class LocalAddresses:
    """An immutable index of the address patterns that define local recipients.

    Attributes:
        known_domains: The domains that a pattern names literally.
    """

    def __init__(self, rules: Iterable[LocalAddress]) -> None:
        """Compile *rules*. Patterns are validated when added, so any that fail to compile here are skipped."""
        self.known_domains: set[str] = set()
        self._exact_addresses: dict[str, LocalAddress] = {}
        self._domains: dict[str, LocalAddress] = {}
        self._by_domain: dict[str, list[tuple[Matcher, LocalAddress]]] = {}
        self._any_domain: list[tuple[Matcher, LocalAddress]] = []
        self._cache: dict[str, LocalAddress | None] = {}
        for rule in rules:
            self._add(rule)

    def _add(self, rule: LocalAddress) -> None:
        local_part, _, domain = rule.pattern.rpartition("@")
        has_fixed_domain = rule.kind == "wildcard" and not set(domain) & set("*?")
        if has_fixed_domain or (rule.kind == "exact" and local_part):
            self.known_domains.add(domain)
        elif rule.kind == "regex" and (regex_domain := _find_regex_domain(rule.pattern)):
            self.known_domains.add(regex_domain[1].replace("\\", "").lower())
        if rule.kind == "exact":
            self._exact_addresses[rule.pattern] = rule
        elif has_fixed_domain and local_part == "*":
            self._domains[domain] = rule
        else:
            try:
                matcher = compile_pattern(rule.pattern, rule.kind)
            except ValueError:
                return
            (self._by_domain.setdefault(domain, []) if has_fixed_domain else self._any_domain).append((matcher, rule))

    def find(self, address: Address, delimiters: str = "") -> LocalAddress | None:
        """Return a rule that matches *address*, with or without an extension that starts at one of *delimiters*."""
        rule = self._find(normalize_address(address), address.domain)
        for delimiter in delimiters:
            if rule is None and delimiter in address.local_part:
                mailbox = address._replace(local_part=normalize_local_part(address.local_part).partition(delimiter)[0])
                rule = self._find(normalize_address(mailbox), address.domain) if mailbox.local_part else None
        return rule

    def _find(self, text: str, domain: str) -> LocalAddress | None:
        direct_match = self._exact_addresses.get(text) or self._domains.get(domain)
        if direct_match is not None or not (self._any_domain or domain in self._by_domain):
            return direct_match
        try:
            return self._cache[text]
        except KeyError:
            pass
        if len(self._cache) >= _CACHE_SIZE:
            self._cache.clear()
        match = self._cache[text] = self._match(text, domain)
        return match

    def _match(self, text: str, domain: str) -> LocalAddress | None:
        encoded_address = text.encode()
        for matchers in (self._by_domain.get(domain, ()), self._any_domain):
            for matcher, rule in matchers:
                if matcher.fullmatch(encoded_address) is not None:
                    return rule
        return None


def _convert_arguments(values: dict[str, Any]) -> dict[str, Any]:
    pattern, kind = parse_pattern(values["pattern"], values.get("kind"))
    if kind != "exact":
        compile_pattern(pattern, kind)
    return values | {"pattern": pattern, "kind": kind}


def _run_test(rules: LiveRules, values: Mapping[str, Any]) -> list[Row]:
    table: LocalAddresses = rules.tables.get("local_addresses") or LocalAddresses(())
    results = [(address, table.find(address, values.get("recipient_delimiter", ""))) for address in values["addresses"]]
    return [
        {
            "address": str(address),
            "local": rule is not None,
            "pattern": None if rule is None else rule.pattern,
            "kind": None if rule is None else rule.kind,
        }
        for address, rule in results
    ]


RuleType(
    name="local_addresses",
    rule_class=LocalAddress,
    table=LocalAddresses,
    command="local",
    add_help="treat these addresses as local and accept mail for them",
    repeated_field="pattern",
    key_fields=("pattern", "kind"),
    format_added=lambda entry, is_new: f"{'added' if is_new else 'already exists:'} {entry.pattern} ({entry.kind})",
    empty_text="no local addresses",
    row=lambda entry: {
        "pattern": entry.pattern,
        "kind": entry.kind,
        "comment": entry.comment,
        "added": entry.created_at,
    },
    sort_key=lambda entry: (entry.kind, entry.pattern.rpartition("@")[::-1]),
    exclude=("reason", "expires_at"),
    convert_arguments=_convert_arguments,
    test=RuleTestCommand(
        "show whether addresses are local and which pattern matches; exits with 1 if one is not local",
        "",
        {"addresses": argument("", "ADDRESS", parse_address, "a recipient address", nargs="+")},
        _run_test,
        is_failure=lambda rows: not all(row["local"] for row in rows),
    ),
    used_inbound=True,
    is_bounded=False,
)
