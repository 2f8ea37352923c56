"""Rewrite addresses, tags and properties before delivery.

Rules apply in order, each to the result of the previous ones. After a match only later rules are considered, so each
rule applies at most once and rewriting always terminates.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, get_args

from mtaq.model.masking import mask_properties
from mtaq.state.control import LiveControl
from mtaq.state.entry import (
    Entry,
    Kind,
    Row,
    Test,
    argument,
    digest,
    in_order,
    new_properties,
    new_tags,
    only_tag,
    spelled,
    typed,
)
from mtaq.state.patterns import AddressPatterns, Matcher, PatternKind, compiled
from mtaq.state.values import parse_note, parse_pattern, parse_tag

#: Maximum number of rules applied to one message; more than this suggests a mistake.
MOST_APPLIED = 50
#: Maximum address length before and after rewriting (RFC 5321 §4.5.3.1.3).
LONGEST_PATH = 320

_find_references = re.compile(r"\\(?:([0-9])|(\\))").sub


@dataclass(frozen=True, slots=True, kw_only=True)
class RewriteRule(Entry):
    """A rule that modifies messages before delivery. It needs at least one pattern, and all conditions must match.

    Attributes:
        recipient: The recipient pattern; ``None`` matches all.
        envelope: The envelope sender pattern; ``None`` matches all, and an empty string matches the null sender.
        new_recipient: The replacement recipient, in which ``\\1`` etc. refer to the wildcards or groups of *recipient*.
            ``None`` keeps the recipient.
        new_envelope: The replacement sender. References are to *envelope*, or to *recipient* if there is no sender
            pattern.
    """

    position: int = in_order()
    kind: PatternKind = typed(
        "--kind", "", None, "the type of both patterns; default: wildcard", usually="wildcard",
        choices=get_args(PatternKind),
    )  # fmt: skip
    recipient: str | None = typed("--recipient", "PATTERN", None, "recipient pattern: *@example.com", default=None)
    envelope: str | None = typed(
        "--envelope", "PATTERN", None, "envelope sender pattern; empty matches the null sender", default=None
    )
    tag: str | None = only_tag()
    new_recipient: str | None = typed(
        "--new-recipient", "ADDRESS", None, r"the new recipient; \1, \2 … insert the matched wildcards or groups",
        default=None,
    )  # fmt: skip
    new_envelope: str | None = typed(
        "--new-envelope",
        "ADDRESS",
        None,
        "the new envelope sender, in the same format; empty for the null sender",
        default=None,
    )
    properties: Mapping[str, Any] = new_properties()
    add_tags: tuple[str, ...] = new_tags()
    remove_tags: tuple[str, ...] = typed(
        "--remove-tag", "TAG", parse_tag, "remove a tag; may be repeated", action="append", default=()
    )
    is_last: bool = typed(
        "--last", "", None, "skip all later rules if this one matches", action="store_true", default=False
    )

    def _check(self) -> None:
        if self.recipient is None and self.envelope is None:
            raise ValueError("no pattern given; expected a recipient pattern, an envelope sender pattern, or both")
        news = (self.new_recipient, self.new_envelope)
        if not (self.properties or self.add_tags or self.remove_tags or self.is_last) and news == (None, None):
            raise ValueError("the rule has no effect; expected a new address, a property, a tag, or --last")
        recipient, to_recipient = _checked(self.recipient, self.kind)
        envelope, to_envelope = _checked(self.envelope, self.kind)
        if self.new_recipient is not None and recipient is None:
            raise ValueError("a new recipient requires a recipient pattern")
        for template, groups in ((self.new_recipient, to_recipient), (self.new_envelope, to_envelope or to_recipient)):
            if template is not None:
                _check_template(parse_note(template, "the new address"), groups)
        self._set(recipient=recipient, envelope=envelope)

    def _id(self) -> str:
        return digest("rewrite", self.kind, self.recipient, self.envelope, self.tag)


def _checked(pattern: str | None, kind: PatternKind) -> tuple[str | None, int]:
    """Return the normalized pattern and its number of capture groups."""
    if pattern is None:
        return None, 0
    if len(pattern) > LONGEST_PATH:
        raise ValueError(f"the pattern has {len(pattern)} characters; expected at most {LONGEST_PATH}")
    if kind != "regex" and "@" in pattern:
        pattern, _ = parse_pattern(pattern, kind)
    elif kind == "wildcard" and pattern == "*":
        pattern = "*@*"
    elif kind != "regex" and pattern:
        raise ValueError(f"{pattern!r} has no @; expected a full address pattern like *@example.com")
    else:
        parse_note(pattern, "the pattern")
    return pattern, compiled(pattern, kind, captures=True).groups


def _check_template(template: str, groups: int) -> None:
    """Raise ``ValueError`` if *template* refers to a group number above *groups*."""
    highest = max((int(found[0]) for found in re.findall(r"\\(?:([0-9])|(\\))", template) if found[0]), default=0)
    if highest > groups:
        raise ValueError(f"{template!r} refers to \\{highest}, but the pattern has {groups} wildcards or groups")


@dataclass(frozen=True, slots=True, kw_only=True)
class Rewritten:
    """The result of rewriting. It applies to one attempt only; a retry starts from the original message.

    Attributes:
        envelope: The envelope sender; empty for the null sender.
        recipient: The recipient address.
        tags: The complete list of tags.
        properties: The properties to set; a value of ``None`` removes the property.
        rules: The IDs of the applied rules, in order.
    """

    envelope: str
    recipient: str
    tags: tuple[str, ...]
    properties: Mapping[str, Any]
    rules: tuple[str, ...]


def rewrite(control: LiveControl, envelope: str, recipient: str, *, tags: Sequence[str]) -> Rewritten | None:
    """Apply the rewrite rules, or return ``None`` if none matches. The resulting addresses are not validated."""
    rules: RewriteRules | None = control.tables.get("rewrite_rules")
    return None if rules is None else rules.apply(envelope, recipient, tags, control.now())


class RewriteRules:
    """An immutable index of rewrite rules."""

    def __init__(self, rules: Iterable[RewriteRule]) -> None:
        self._rules = sorted(rules, key=lambda rule: (rule.position, rule.id))
        self._of_recipient = _Side([rule.recipient for rule in self._rules], self._rules)
        by_envelope = [rule.envelope if rule.recipient is None else None for rule in self._rules]
        self._of_envelope = _Side(by_envelope, self._rules)

    def apply(self, envelope: str, recipient: str, tags: Sequence[str], now: datetime) -> Rewritten | None:
        """Rewrite a message, or return ``None`` if no rule matches."""
        draft = _Draft(envelope, recipient, tags)
        place = -1
        while len(draft.rules) < MOST_APPLIED:
            index = next((each for each in self._candidates(draft, place) if draft.take(self._rules[each], now)), None)
            if index is None or self._rules[index].is_last:
                break
            place = index
        return draft.result() if draft.rules else None

    def _candidates(self, draft: _Draft, after: int) -> list[int]:
        """Return the indexes, greater than *after*, of the rules whose first pattern matches."""
        found = {*self._of_recipient.matching(draft.recipient), *self._of_envelope.matching(draft.envelope)}
        return sorted(index for index in found if index > after)


class _Side:
    """An index of either the recipient patterns or the sender patterns."""

    def __init__(self, patterns: Sequence[str | None], rules: Sequence[RewriteRule]) -> None:
        self._indexes = [index for index, pattern in enumerate(patterns) if pattern is not None]
        self._patterns = AddressPatterns([(patterns[index] or "", rules[index].kind) for index in self._indexes])

    def matching(self, path: str) -> list[int]:
        if not self._indexes or len(path) > LONGEST_PATH:
            return []
        return [self._indexes[found] for found in self._patterns.matching(path.lower())]


class _Draft:
    """The mutable state of a message during rewriting."""

    def __init__(self, envelope: str, recipient: str, tags: Sequence[str]) -> None:
        self.envelope = envelope
        self.recipient = recipient
        self.rules: list[str] = []
        self._tags = dict.fromkeys(tags)
        self._properties: dict[str, Any] = {}

    def take(self, rule: RewriteRule, now: datetime) -> bool:
        """Apply *rule* if all its conditions match, and return whether they did."""
        if rule.is_over(now) or (rule.tag is not None and rule.tag not in self._tags):
            return False
        to_recipient = _match(rule, rule.recipient, self.recipient)
        to_envelope = _match(rule, rule.envelope, self.envelope)
        if (rule.recipient is not None and to_recipient is None) or (rule.envelope is not None and to_envelope is None):
            return False
        recipient = _filled(rule.new_recipient, to_recipient, self.recipient)
        envelope = _filled(rule.new_envelope, to_envelope or to_recipient, self.envelope)
        if len(recipient) > LONGEST_PATH or len(envelope) > LONGEST_PATH:
            return False
        self.recipient, self.envelope = recipient, envelope
        self._properties |= rule.properties
        self._tags |= dict.fromkeys(rule.add_tags)
        for tag in rule.remove_tags:
            self._tags.pop(tag, None)
        self.rules.append(rule.id)
        return True

    def result(self) -> Rewritten:
        return Rewritten(
            envelope=self.envelope,
            recipient=self.recipient,
            tags=tuple(self._tags),
            properties=self._properties,
            rules=tuple(self.rules),
        )


def _match(rule: RewriteRule, pattern: str | None, path: str) -> Matcher | None:
    if pattern is None:
        return None
    return compiled(pattern, rule.kind, captures=True).fullmatch(path.encode("utf-8", "replace"))


def _filled(template: str | None, match: Matcher | None, unchanged: str) -> str:
    """Expand group references (``\\1``) and escaped backslashes (``\\\\``) in *template*."""
    if template is None:
        return unchanged

    def fill(reference: re.Match[str]) -> str:
        if reference[2]:
            return "\\"
        held: bytes | None = match.group(int(reference[1])) if match is not None else None
        return (held or b"").decode("utf-8", "replace")

    return _find_references(fill, template)


def _test(control: LiveControl, values: Mapping[str, Any]) -> Mapping[str, Any]:
    found = rewrite(control, values.get("envelope", ""), values["recipient"], tags=values.get("tags", ()))
    if found is None:
        return {}
    return {
        "recipient": found.recipient,
        "envelope": found.envelope,
        "tags": list(found.tags),
        "properties": mask_properties(found.properties),
        "rules": list(found.rules),
    }


def _row(rule: RewriteRule) -> Row:
    changes = [f"recipient {rule.new_recipient}"] if rule.new_recipient is not None else []
    changes += [f"envelope {rule.new_envelope or '<>'}"] if rule.new_envelope is not None else []
    changes += [f"{name}={json.dumps(value)}" for name, value in mask_properties(rule.properties).items()]
    changes += [f"+{tag}" for tag in rule.add_tags] + [f"-{tag}" for tag in rule.remove_tags]
    return {
        "position": str(rule.position),
        "recipient": rule.recipient,
        "envelope": spelled(rule.envelope),
        "tag": rule.tag,
        "changes": ", ".join([*changes, "last"] if rule.is_last else changes),
    }


Kind(
    name="rewrite_rules",
    entry=RewriteRule,
    table=RewriteRules,
    verb="rewrite",
    adding="rewrite messages with matching addresses; replaces any rule with the same conditions",
    one="rewrite rule",
    nothing="no rewrite rules",
    row=_row,
    test=Test(
        "show how a message would be rewritten; exit status 1 if no rule applies",
        "no rule applies",
        {
            "recipient": argument("", "RECIPIENT", None, "the recipient address"),
            "envelope": argument("--envelope", "ADDRESS", None, "the envelope sender; default: the null sender"),
            "tags": argument("--tag", "TAG", None, "a message tag; may be repeated", action="append"),
        },
        _test,
    ),
)
