"""Matching of SMTP replies against flood and response patterns.

Rules are looked up by scope, and all text patterns of a scope are matched in one pass. Reply text is untrusted, so only
its beginning is examined.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeVar

from mtaq.state.control import LiveControl
from mtaq.state.entry import Argument, Entry, Test, argument, in_order, part, typed
from mtaq.state.patterns import PatternSet
from mtaq.state.scopes import Scope, ScopeTable, Way, way_arguments, way_of
from mtaq.state.values import parse_code, parse_count, parse_status, parse_text

#: Patterns see only this many bytes of a reply; servers put the relevant part first.
MOST_TEXT = 1000


@dataclass(frozen=True, slots=True)
class ReplyPattern:
    """Conditions on an SMTP reply. All fields that are not ``None`` must match."""

    code: str | None = typed("--code", "CODE", parse_code, "reply code or prefix, such as 4 or 42", default=None)
    status: str | None = typed(
        "--status", "STATUS", parse_status, "enhanced status code or prefix, such as 4.7", default=None
    )
    text: str | None = typed(
        "--text", "PATTERN", parse_text,
        "case-insensitive RE2 regular expression to search for in the reply text", default=None,
    )  # fmt: skip

    def __str__(self) -> str:
        said = (("code", self.code), ("status", self.status), ("text", self.text))
        return ", ".join(f"{name} {value}" for name, value in said if value is not None) or "*"


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplyRule(Entry):
    """Base class of flood and response patterns."""

    position: int = in_order()
    reply: ReplyPattern = part(ReplyPattern)
    scope: Scope = part(Scope, default=Scope())

    def _check(self) -> None:
        if self.reply == ReplyPattern():
            raise ValueError("every reply would match; expected a code, a status or a text")


R = TypeVar("R", bound=ReplyRule)


class _Group(NamedTuple, Generic[R]):
    """The rules of one scope, ordered by position."""

    id: str
    scope: Scope
    rules: Sequence[R]
    texts: PatternSet


class ReplyRules(Generic[R]):
    """An immutable index of flood patterns or response patterns."""

    def __init__(self, rules: Iterable[R]) -> None:
        by_scope: dict[Scope, list[R]] = {}
        for rule in sorted(rules, key=lambda rule: (rule.position, rule.id)):
            by_scope.setdefault(rule.scope, []).append(rule)
        self._groups: ScopeTable[_Group[R]] = ScopeTable(
            _Group(
                str(scope), scope, found, PatternSet([(rule.reply.text or "", "regex") for rule in found], whole=False)
            )
            for scope, found in by_scope.items()
        )

    def find(self, code: int | None, status: str | None, text: str, way: Way) -> list[R]:
        """Return the rules that match a reply or connection failure, ordered by position."""
        octets = text[:MOST_TEXT].encode("utf-8", "replace")[:MOST_TEXT]
        found = [
            rule
            for group in self._groups.find(way)
            for rule in (group.rules[index] for index in group.texts.matching(octets))
            if _begins(rule.reply.code, "" if code is None else str(code)) and _begins_status(rule.reply.status, status)
        ]
        return sorted(found, key=lambda rule: (rule.position, rule.id))


def _begins(wanted: str | None, there: str) -> bool:
    return wanted is None or there.startswith(wanted)


def _begins_status(wanted: str | None, there: str | None) -> bool:
    # Compare whole components: 4.7 must not match 4.71.1.
    return wanted is None or (there is not None and f"{there}.".startswith(f"{wanted}."))


def rules_for(
    control: LiveControl, kind: str, *, code: int | None, status: str | None, text: str, way: Way
) -> Iterator[Any]:
    """Return the active rules that match a reply or connection failure, in order. *rule_type* must have a table."""
    return control.in_force(control.tables[kind].find(code, status, text, control.placed(way)))


def reply_test(kind: str) -> Test:
    """Build the ``test`` subcommand that lists the rules of *rule_type* matching a reply."""

    def answer(control: LiveControl, values: Mapping[str, Any]) -> Sequence[Any]:
        if kind not in control.tables:
            return ()
        reply = {name: values.get(name) for name in ("code", "status")}
        return list(rules_for(control, kind, **reply, text=values["text"], way=way_of(values)))

    arguments: dict[str, Argument] = {
        "text": argument("", "TEXT", None, "the reply text"),
        "code": argument("--code", "CODE", parse_count, "the reply code"),
        "status": argument("--status", "STATUS", None, "the enhanced status code"),
    }
    words = "list the patterns that match a reply (the first one applies); exit status 1 if none matches"
    return Test(words, "", arguments | way_arguments(needs_domain=False), answer)
