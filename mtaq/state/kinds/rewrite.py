"""Changes of messages before they are delivered.

Rules are applied in order; each sees what those before it have made, and each is applied at most once, so they always
come to an end. After a change only later rules are looked for again.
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

#: Most rules applied to one message; whoever needs more has written a loop by hand.
MOST_APPLIED = 50
#: Longest path that is rewritten, before and after; SMTP knows none that is longer (RFC 5321 §4.5.3.1.3).
LONGEST_PATH = 320

_find_references = re.compile(r"\\(?:([0-9])|(\\))").sub


@dataclass(frozen=True, slots=True, kw_only=True)
class RewriteRule(Entry):
    """A change of messages before they are delivered. All conditions must hold; one of the patterns is there.

    Attributes:
        recipient: Pattern of forward-paths; ``None`` for any.
        envelope: Pattern of reverse-paths; ``None`` for any; the null reverse-path is the empty text.
        new_recipient: The new forward-path, ``\\1`` … for what the ``*``, ``?`` or groups of *recipient* matched;
            ``None`` leaves it.
        new_envelope: The new reverse-path, likewise with *envelope*, or with *recipient* when there is no pattern of
            reverse-paths.
    """

    position: int = in_order()
    kind: PatternKind = typed(
        "--kind", "", None, "how both patterns are read; default: wildcard", usually="wildcard",
        choices=get_args(PatternKind),
    )  # fmt: skip
    recipient: str | None = typed("--recipient", "PATTERN", None, "recipients: *@example.com", default=None)
    envelope: str | None = typed(
        "--envelope", "PATTERN", None, "reverse-paths; an empty one is the null reverse-path", default=None
    )
    tag: str | None = only_tag()
    new_recipient: str | None = typed(
        "--new-recipient", "ADDRESS", None, r"\1, \2 … are what * and ?, or the groups, of the pattern matched",
        default=None,
    )  # fmt: skip
    new_envelope: str | None = typed(
        "--new-envelope", "ADDRESS", None, "likewise; an empty one is the null reverse-path", default=None
    )
    properties: Mapping[str, Any] = new_properties()
    add_tags: tuple[str, ...] = new_tags()
    remove_tags: tuple[str, ...] = typed(
        "--remove-tag", "TAG", parse_tag, "take a tag off; may be repeated", action="append", default=()
    )
    is_last: bool = typed(
        "--last", "", None, "look at no further rule after this one", action="store_true", default=False
    )

    def _check(self) -> None:
        if self.recipient is None and self.envelope is None:
            raise ValueError("no pattern; expected one for recipients, one for reverse-paths, or both")
        news = (self.new_recipient, self.new_envelope)
        if not (self.properties or self.add_tags or self.remove_tags or self.is_last) and news == (None, None):
            raise ValueError("nothing changes; expected a new path, a property, a tag, or that no further rule follows")
        recipient, to_recipient = _checked(self.recipient, self.kind)
        envelope, to_envelope = _checked(self.envelope, self.kind)
        if self.new_recipient is not None and recipient is None:
            raise ValueError("a new recipient goes with a pattern of recipients")
        for template, groups in ((self.new_recipient, to_recipient), (self.new_envelope, to_envelope or to_recipient)):
            if template is not None:
                _check_template(parse_note(template, "the new path"), groups)
        self._set(recipient=recipient, envelope=envelope)

    def _id(self) -> str:
        return digest("rewrite", self.kind, self.recipient, self.envelope, self.tag)


def _checked(pattern: str | None, kind: PatternKind) -> tuple[str | None, int]:
    """Return a pattern in its one spelling, and how many parts a new path may take from it."""
    if pattern is None:
        return None, 0
    if len(pattern) > LONGEST_PATH:
        raise ValueError(f"the pattern has {len(pattern)} characters; expected at most {LONGEST_PATH}")
    if kind != "regex" and "@" in pattern:
        pattern, _ = parse_pattern(pattern, kind)
    elif kind == "wildcard" and pattern == "*":
        pattern = "*@*"
    elif kind != "regex" and pattern:
        raise ValueError(f"{pattern!r} has no @; expected a pattern of whole addresses like *@example.com")
    else:
        parse_note(pattern, "the pattern")
    return pattern, compiled(pattern, kind, captures=True).groups


def _check_template(template: str, groups: int) -> None:
    """Refuse a template that names groups beyond *groups*."""
    highest = max((int(found[0]) for found in re.findall(r"\\(?:([0-9])|(\\))", template) if found[0]), default=0)
    if highest > groups:
        raise ValueError(f"{template!r} asks for \\{highest}, but the pattern has {groups} parts to take from")


@dataclass(frozen=True, slots=True, kw_only=True)
class Rewritten:
    """A message after the rules. It belongs to one attempt: at the next one they see the message as it was.

    Attributes:
        envelope: Reverse-path as text; empty for the null one.
        recipient: Forward-path as text.
        tags: All of its tags.
        properties: Property → its new value; ``None`` takes it out.
        rules: The ids of the rules that were applied, in order.
    """

    envelope: str
    recipient: str
    tags: tuple[str, ...]
    properties: Mapping[str, Any]
    rules: tuple[str, ...]


def rewrite(control: LiveControl, envelope: str, recipient: str, *, tags: Sequence[str]) -> Rewritten | None:
    """Apply the rewrite rules to both paths as text; ``None`` when none applies. What comes back is not validated."""
    rules: RewriteRules | None = control.tables.get("rewrite_rules")
    return None if rules is None else rules.apply(envelope, recipient, tags, control.now())


class RewriteRules:
    """All rewrite rules. Immutable."""

    def __init__(self, rules: Iterable[RewriteRule]) -> None:
        self._rules = sorted(rules, key=lambda rule: (rule.position, rule.id))
        self._of_recipient = _Side([rule.recipient for rule in self._rules], self._rules)
        by_envelope = [rule.envelope if rule.recipient is None else None for rule in self._rules]
        self._of_envelope = _Side(by_envelope, self._rules)

    def apply(self, envelope: str, recipient: str, tags: Sequence[str], now: datetime) -> Rewritten | None:
        """Return what becomes of a message; ``None`` when no rule applies."""
        draft = _Draft(envelope, recipient, tags)
        place = -1
        while len(draft.rules) < MOST_APPLIED:
            index = next((each for each in self._candidates(draft, place) if draft.take(self._rules[each], now)), None)
            if index is None or self._rules[index].is_last:
                break
            place = index
        return draft.result() if draft.rules else None

    def _candidates(self, draft: _Draft, after: int) -> list[int]:
        """Return the numbers of the rules behind *after* whose first pattern holds."""
        found = {*self._of_recipient.matching(draft.recipient), *self._of_envelope.matching(draft.envelope)}
        return sorted(index for index in found if index > after)


class _Side:
    """The patterns of one path."""

    def __init__(self, patterns: Sequence[str | None], rules: Sequence[RewriteRule]) -> None:
        self._indexes = [index for index, pattern in enumerate(patterns) if pattern is not None]
        self._patterns = AddressPatterns([(patterns[index] or "", rules[index].kind) for index in self._indexes])

    def matching(self, path: str) -> list[int]:
        if not self._indexes or len(path) > LONGEST_PATH:
            return []
        return [self._indexes[found] for found in self._patterns.matching(path.lower())]


class _Draft:
    """A message while rules are applied to it."""

    def __init__(self, envelope: str, recipient: str, tags: Sequence[str]) -> None:
        self.envelope = envelope
        self.recipient = recipient
        self.rules: list[str] = []
        self._tags = dict.fromkeys(tags)
        self._properties: dict[str, Any] = {}

    def take(self, rule: RewriteRule, now: datetime) -> bool:
        """Apply *rule* if all of its conditions hold; did they?"""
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
    """Return *template* with what the groups of *match* hold in place of ``\\1`` …, and ``\\\\`` for a backslash."""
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
    adding="change messages whose addresses match, in place of a rule with the same conditions",
    one="rewrite rule",
    nothing="nothing is rewritten",
    row=_row,
    test=Test(
        "print what the rules make of a message; exit status 1 when none applies",
        "no rule applies",
        {
            "recipient": argument("", "RECIPIENT", None, "its recipient"),
            "envelope": argument("--envelope", "ADDRESS", None, "its reverse-path; default: the null one"),
            "tags": argument("--tag", "TAG", None, "one of its tags; may be repeated", action="append"),
        },
        _test,
    ),
)
