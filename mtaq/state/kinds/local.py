"""Manage local recipient addresses.

Every RCPT is checked while the client waits, so a lookup must take microseconds for any set of rules. Exact addresses
and whole domains are dictionary lookups, wildcards are indexed by domain, and regular expressions use RE2 (see
``patterns``).

Matching is case-insensitive, as on practically every mail server, although RFC 5321 §2.4 allows otherwise. A pattern
must match the whole address; a partial match would also accept ``ann@example.com.evil.example``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, get_args

from mtaq.model.address import Address
from mtaq.state.control import LiveControl
from mtaq.state.entry import Entry, Kind, Row, Test, argument, typed
from mtaq.state.patterns import Matcher, PatternKind, compiled
from mtaq.state.values import parse_address, parse_pattern, parse_reason, plain_text

_REMEMBERED = 4096


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalAddress(Entry):
    """A pattern of recipient addresses that are treated as local.

    Attributes:
        pattern: Normalized by ``parse_pattern``.
    """

    pattern: str = typed(
        "", "PATTERN", None,
        "ann@example.com, *@example.com, postmaster, or an RE2 regular expression with --kind regex", nargs="+",
    )  # fmt: skip
    kind: PatternKind = typed(
        "--kind", "", None, "pattern type; default: wildcard if it contains * or ?", choices=get_args(PatternKind)
    )
    comment: str = typed("--comment", "TEXT", parse_reason, "a note to show in listings", default="")

    def _id(self) -> str:
        return f"{self.kind} {self.pattern}"


class LocalAddresses:
    """An immutable set of patterns."""

    def __init__(self, entries: Iterable[LocalAddress]) -> None:
        """Compile *rules*. Patterns are validated when added, so any that fail to compile here are skipped."""
        self._exact: dict[str, LocalAddress] = {}
        self._domains: dict[str, LocalAddress] = {}
        self._by_domain: dict[str, list[tuple[Matcher, LocalAddress]]] = {}
        self._anywhere: list[tuple[Matcher, LocalAddress]] = []
        self._answers: dict[str, LocalAddress | None] = {}
        for entry in entries:
            self._add(entry)

    def _add(self, entry: LocalAddress) -> None:
        local_part, _, domain = entry.pattern.rpartition("@")
        is_bound = entry.kind == "wildcard" and not set(domain) & set("*?")
        if entry.kind == "exact":
            self._exact[entry.pattern] = entry
        elif is_bound and local_part == "*":
            self._domains[domain] = entry
        else:
            try:
                matcher = compiled(entry.pattern, entry.kind)
            except ValueError:
                return
            (self._by_domain.setdefault(domain, []) if is_bound else self._anywhere).append((matcher, entry))

    def find(self, address: Address) -> LocalAddress | None:
        """Return a rule that matches *address*, or ``None``."""
        text = plain_text(address)
        found = self._exact.get(text) or self._domains.get(address.domain)
        if found is not None or not (self._anywhere or address.domain in self._by_domain):
            return found
        try:
            return self._answers[text]
        except KeyError:
            pass
        if len(self._answers) >= _REMEMBERED:
            self._answers.clear()
        answer = self._answers[text] = self._match(text, address.domain)
        return answer

    def _match(self, text: str, domain: str) -> LocalAddress | None:
        octets = text.encode()
        for matchers in (self._by_domain.get(domain, ()), self._anywhere):
            for matcher, entry in matchers:
                if matcher.fullmatch(octets) is not None:
                    return entry
        return None


def _read(values: dict[str, Any]) -> dict[str, Any]:
    pattern, kind = parse_pattern(values["pattern"], values.get("kind"))
    if kind != "exact":
        compiled(pattern, kind)
    return values | {"pattern": pattern, "kind": kind}


def _test(control: LiveControl, values: Mapping[str, Any]) -> list[Row]:
    table: LocalAddresses = control.tables.get("local_addresses") or LocalAddresses(())
    found = [(address, table.find(address)) for address in values["addresses"]]
    return [
        {
            "address": str(address),
            "local": entry is not None,
            "pattern": None if entry is None else entry.pattern,
            "kind": None if entry is None else entry.kind,
        }
        for address, entry in found
    ]


Kind(
    name="local_addresses",
    entry=LocalAddress,
    table=LocalAddresses,
    verb="local",
    adding="accept mail for these addresses as local",
    each="pattern",
    named_by=("pattern", "kind"),
    said=lambda entry, is_new: f"{'added' if is_new else 'already exists:'} {entry.pattern} ({entry.kind})",
    nothing="no local addresses",
    row=lambda entry: {
        "pattern": entry.pattern,
        "kind": entry.kind,
        "comment": entry.comment,
        "added": entry.created_at,
    },
    order=lambda entry: (entry.kind, entry.pattern.rpartition("@")[::-1]),
    without=("reason", "expires_at"),
    read=_read,
    test=Test(
        "show whether addresses are local and which pattern matches; exit status 1 if any is not local",
        "",
        {"addresses": argument("", "ADDRESS", parse_address, "a recipient address", nargs="+")},
        _test,
        fails=lambda rows: not all(row["local"] for row in rows),
    ),
    for_reception=True,
    is_bounded=False,
)
