"""Matching of SMTP replies against flood and response patterns.

Rules are looked up by scope, and all text patterns of a scope are matched in one pass. Reply text is untrusted, so only
its beginning is examined.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeVar

from mtaq.rules.patterns import PatternSet
from mtaq.rules.rule import Argument, Rule, RuleTestCommand, argument, cli_field, nested_field, position_field
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.scopes import DeliveryPath, Scope, ScopeTable, path_arguments, path_from_arguments
from mtaq.rules.values import parse_code, parse_count, parse_regex, parse_status

#: Patterns see only this many bytes of a reply; servers put the relevant part first.
MAX_TEXT_BYTES = 1000


@dataclass(frozen=True, slots=True)
class ReplyPattern:
    """Conditions on an SMTP reply. All fields that are not ``None`` must match."""

    code: str | None = cli_field("--code", "CODE", parse_code, "reply code or prefix, such as 4 or 42", default=None)
    status: str | None = cli_field(
        "--status", "STATUS", parse_status, "enhanced status code or prefix, such as 4.7", default=None
    )
    text: str | None = cli_field(
        "--text", "PATTERN", parse_regex,
        "case-insensitive RE2 regular expression to search for in the reply text", default=None,
    )  # fmt: skip

    def __str__(self) -> str:
        conditions = (("code", self.code), ("status", self.status), ("text", self.text))
        return ", ".join(f"{name} {value}" for name, value in conditions if value is not None) or "*"


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplyRule(Rule):
    """Base class of flood and response patterns."""

    position: int = position_field()
    reply: ReplyPattern = nested_field(ReplyPattern)
    scope: Scope = nested_field(Scope, default=Scope())

    def _validate(self) -> None:
        if self.reply == ReplyPattern():
            raise ValueError("the rule would match every reply; expected a code, a status or a text pattern")

    def check_usable(self) -> None:
        """See ``Rule``."""
        if any(code is not None and code.startswith("2") for code in (self.reply.code, self.reply.status)):
            raise ValueError("patterns are never applied to successful replies; expected a 4xx or 5xx code")


R = TypeVar("R", bound=ReplyRule)


class _ScopeGroup(NamedTuple, Generic[R]):
    """The flood or response patterns that share a scope, in evaluation order."""

    id: str
    scope: Scope
    rules: Sequence[R]
    texts: PatternSet


class ReplyRules(Generic[R]):
    """An immutable index of flood patterns or response patterns."""

    def __init__(self, rules: Iterable[R]) -> None:
        rules_by_scope: dict[Scope, list[R]] = {}
        for rule in sorted(rules, key=lambda rule: (rule.position, rule.id)):
            rules_by_scope.setdefault(rule.scope, []).append(rule)
        self._groups: ScopeTable[_ScopeGroup[R]] = ScopeTable(
            _ScopeGroup(
                str(scope),
                scope,
                group,
                PatternSet([(rule.reply.text or "", "regex") for rule in group], full_match=False),
            )
            for scope, group in rules_by_scope.items()
        )

    def find(self, code: int | None, status: str | None, text: str, path: DeliveryPath) -> list[R]:
        """Return the rules that match a reply or connection failure, ordered by position."""
        encoded_text = text[:MAX_TEXT_BYTES].encode("utf-8", "replace")[:MAX_TEXT_BYTES]
        matches = [
            rule
            for group in self._groups.find(path)
            for rule in (group.rules[index] for index in group.texts.matching(encoded_text))
            if _code_matches(rule.reply.code, "" if code is None else str(code))
            and _status_matches(rule.reply.status, status)
        ]
        return sorted(matches, key=lambda rule: (rule.position, rule.id))


def _code_matches(prefix: str | None, actual_value: str) -> bool:
    return prefix is None or actual_value.startswith(prefix)


def _status_matches(prefix: str | None, actual_value: str | None) -> bool:
    # Compare whole components: 4.7 must not match 4.71.1.
    return prefix is None or (actual_value is not None and f"{actual_value}.".startswith(f"{prefix}."))


def find_reply_rules(
    rules: LiveRules, rule_type: str, *, code: int | None, status: str | None, text: str, path: DeliveryPath
) -> Iterator[Any]:
    """Return the active rules that match a reply or connection failure, in order.

    At least one rule of this type must be loaded.
    """
    return rules.filter_active(rules.tables[rule_type].find(code, status, text, rules.with_pools(path)))


def build_reply_test(rule_type: str) -> RuleTestCommand:
    """Build the ``test`` subcommand that lists the rules of *rule_type* matching a reply."""

    def run(rules: LiveRules, values: Mapping[str, Any]) -> Sequence[Any]:
        if rule_type not in rules.tables:
            return ()
        reply = {name: values.get(name) for name in ("code", "status")}
        return list(find_reply_rules(rules, rule_type, **reply, text=values["text"], path=path_from_arguments(values)))

    arguments: dict[str, Argument] = {
        "text": argument("", "TEXT", None, "the reply text"),
        "code": argument("--code", "CODE", parse_count, "the reply code"),
        "status": argument("--status", "STATUS", None, "the enhanced status code"),
    }
    help_text = "list the patterns that match a reply (the first one applies); exits with 1 if none matches"
    return RuleTestCommand(help_text, "", arguments | path_arguments(needs_domain=False), run)
