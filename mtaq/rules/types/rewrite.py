"""Rewrite addresses, tags and properties before delivery.

Rules apply in order, each to the result of the previous ones. After a match only later rules are considered, so each
rule applies at most once and rewriting always terminates.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, get_args

from mtaq.model.masking import mask_properties
from mtaq.protocols.smtp.grammar import parse_mailbox
from mtaq.rules.patterns import AddressPatterns, Matcher, PatternKind, compile_pattern
from mtaq.rules.rule import (
    Row,
    Rule,
    RuleTestCommand,
    RuleType,
    add_tags_field,
    argument,
    cli_field,
    format_sender,
    hash_rule_id,
    position_field,
    properties_field,
    tag_filter_field,
)
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.values import check_address_pattern, check_properties, parse_pattern, parse_plain_text, parse_tag

#: Maximum number of rules applied to one message; more than this suggests a mistake.
MAX_APPLIED_RULES = 50
#: Maximum address length before and after rewriting (RFC 5321 §4.5.3.1.3).
MAX_ADDRESS_LENGTH = 320

_substitute_references = re.compile(r"\\(?:([0-9])|(\\))").sub


@dataclass(frozen=True, slots=True, kw_only=True)
class RewriteRule(Rule):
    """A rule that modifies messages before delivery. It needs at least one pattern, and all conditions must match.

    Attributes:
        recipient: The recipient pattern; ``None`` matches all.
        envelope: The envelope sender pattern; ``None`` matches all, and an empty string matches the null sender.
        new_recipient: The replacement recipient, in which ``\\1`` etc. refer to the wildcards or groups of *recipient*.
            ``None`` keeps the recipient.
        new_envelope: The replacement sender. References are to *envelope*, or to *recipient* if there is no sender
            pattern.
    """

    position: int = position_field()
    kind: PatternKind = cli_field(
        "--kind", "", None, "how to interpret --recipient and --envelope; default: wildcard", cli_default="wildcard",
        choices=get_args(PatternKind),
    )  # fmt: skip
    recipient: str | None = cli_field(
        "--recipient", "PATTERN", None, "recipient pattern, such as *@example.com", default=None
    )
    envelope: str | None = cli_field(
        "--envelope", "PATTERN", None, "envelope sender pattern; empty matches the null sender", default=None
    )
    tag: str | None = tag_filter_field()
    new_recipient: str | None = cli_field(
        "--new-recipient", "ADDRESS", None, r"the new recipient; \1, \2 … insert the matched wildcards or groups",
        default=None,
    )  # fmt: skip
    new_envelope: str | None = cli_field(
        "--new-envelope",
        "ADDRESS",
        None,
        "the new envelope sender, in the same format as --new-recipient; empty for the null sender",
        default=None,
    )
    properties: Mapping[str, Any] = properties_field()
    add_tags: tuple[str, ...] = add_tags_field()
    remove_tags: tuple[str, ...] = cli_field(
        "--remove-tag", "TAG", parse_tag, "remove a tag; may be repeated", action="append", default=()
    )
    is_last: bool = cli_field(
        "--last", "", None, "skip all later rules if this one matches", action="store_true", default=False
    )

    def _validate(self) -> None:
        if self.recipient is None and self.envelope is None:
            raise ValueError("no pattern given; expected a recipient pattern, an envelope sender pattern, or both")
        replacements = (self.new_recipient, self.new_envelope)
        if not (self.properties or self.add_tags or self.remove_tags or self.is_last) and replacements == (None, None):
            raise ValueError("the rule has no effect; expected a new address, a property, a tag, or --last")
        recipient, recipient_group_count = _normalize_pattern(self.recipient, self.kind)
        envelope, envelope_group_count = _normalize_pattern(self.envelope, self.kind)
        if self.new_recipient is not None and recipient is None:
            raise ValueError("rewriting the recipient requires a recipient pattern")
        for template, group_count in (
            (self.new_recipient, recipient_group_count),
            (self.new_envelope, envelope_group_count or recipient_group_count),
        ):
            if template is not None:
                _check_template(parse_plain_text(template, "the new address"), group_count)
        self._set(recipient=recipient, envelope=envelope)

    def check_usable(self) -> None:
        """See ``Rule``."""
        if self.recipient == "":
            raise ValueError("the recipient pattern is empty; expected a pattern like *@example.com")
        for pattern in filter(None, (self.recipient, self.envelope)):
            check_address_pattern(pattern, self.kind)
        for template in (self.new_recipient, self.new_envelope or None):
            if template is not None and not _can_produce_address(template, self.kind):
                raise ValueError(
                    f"{template!r} is not a single address; expected one like ann@example.com "
                    "(a consumer script can copy mail to several recipients)"
                )
        check_properties(self.properties)

    def _compute_id(self) -> str:
        return hash_rule_id("rewrite", self.kind, self.recipient, self.envelope, self.tag)


def _normalize_pattern(pattern: str | None, kind: PatternKind) -> tuple[str | None, int]:
    """Return the normalized pattern and its number of capture groups."""
    if pattern is None:
        return None, 0
    if len(pattern) > MAX_ADDRESS_LENGTH:
        raise ValueError(f"the pattern has {len(pattern)} characters; expected at most {MAX_ADDRESS_LENGTH}")
    if kind != "regex" and "@" in pattern:
        pattern, _ = parse_pattern(pattern, kind)
    elif kind == "wildcard" and pattern == "*":
        pattern = "*@*"
    elif kind != "regex" and pattern:
        raise ValueError(f"{pattern!r} has no @; expected a full address pattern like *@example.com")
    else:
        parse_plain_text(pattern, "the pattern")
    return pattern, compile_pattern(pattern, kind, captures=True).groups


def _check_template(template: str, group_count: int) -> None:
    """Raise ``ValueError`` if the replacement text refers to a capture group that the pattern does not have."""
    highest_reference = max(
        (int(reference[0]) for reference in re.findall(r"\\(?:([0-9])|(\\))", template) if reference[0]), default=0
    )
    if highest_reference > group_count:
        raise ValueError(
            f"{template!r} refers to \\{highest_reference}, but the pattern has {group_count} wildcards or groups"
        )


def _can_produce_address(template: str, kind: PatternKind) -> bool:
    """Return whether the replacement text is a single valid address for some values of its references."""
    if re.search(r"[\s,;]", re.sub(r'^".*"@', "", template)):
        return False
    if "@" not in template:  # a reference must supply the @, which the wildcards of an address pattern never capture
        return re.search(r"\\[0-9]" if kind == "regex" else r"\\0", template) is not None
    for sample in ("1", "192.0.2.1"):  # the second one fits an address literal
        with contextlib.suppress(ValueError):
            parse_mailbox(_substitute_references(sample, template), strict=False, smtputf8=True)
            return True
    return False


@dataclass(frozen=True, slots=True, kw_only=True)
class RewriteResult:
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


def rewrite(rules: LiveRules, envelope: str, recipient: str, *, tags: Sequence[str]) -> RewriteResult | None:
    """Apply the rewrite rules, or return ``None`` if none matches. The resulting addresses are not validated."""
    index: RewriteRules | None = rules.tables.get("rewrite_rules")
    return None if index is None else index.apply(envelope, recipient, tags, rules.now())


class RewriteRules:
    """An immutable index of rewrite rules."""

    def __init__(self, rules: Iterable[RewriteRule]) -> None:
        self._rules = sorted(rules, key=lambda rule: (rule.position, rule.id))
        self._by_recipient = _PatternIndex([rule.recipient for rule in self._rules], self._rules)
        envelope_patterns = [rule.envelope if rule.recipient is None else None for rule in self._rules]
        self._by_envelope = _PatternIndex(envelope_patterns, self._rules)

    def apply(self, envelope: str, recipient: str, tags: Sequence[str], now: datetime) -> RewriteResult | None:
        """Rewrite a message, or return ``None`` if no rule matches.

        A bare name such as ``root`` is undeliverable. If the rules leave it bare, they run again on ``root@``, which
        ``*@*`` and ``root@*`` match, and that result is used if it supplies the missing domain.
        """
        result = self._apply_in_order(envelope, recipient, tags, now)
        addresses = (envelope, recipient) if result is None else (result.envelope, result.recipient)
        if any(address and "@" not in address for address in addresses):
            qualified = self._apply_in_order(_add_empty_domain(envelope), _add_empty_domain(recipient), tags, now)
            if qualified is not None and not qualified.envelope.endswith("@") and not qualified.recipient.endswith("@"):
                return qualified
        return result

    def _apply_in_order(
        self, envelope: str, recipient: str, tags: Sequence[str], now: datetime
    ) -> RewriteResult | None:
        draft = _Draft(envelope, recipient, tags)
        last_index = -1
        while len(draft.rules) < MAX_APPLIED_RULES:
            index = next(
                (
                    candidate
                    for candidate in self._find_candidates(draft, last_index)
                    if draft.try_apply(self._rules[candidate], now)
                ),
                None,
            )
            if index is None or self._rules[index].is_last:
                break
            last_index = index
        return draft.result() if draft.rules else None

    def _find_candidates(self, draft: _Draft, after_index: int) -> list[int]:
        """Return the indexes of the remaining rules whose first pattern matches the message.

        Rules up to and including *after_index* are skipped.
        """
        indexes = {*self._by_recipient.matching(draft.recipient), *self._by_envelope.matching(draft.envelope)}
        return sorted(index for index in indexes if index > after_index)


def _add_empty_domain(address: str) -> str:
    return f"{address}@" if address and "@" not in address else address


class _PatternIndex:
    """An index of either the recipient patterns or the sender patterns."""

    def __init__(self, patterns: Sequence[str | None], rules: Sequence[RewriteRule]) -> None:
        self._indexes = [index for index, pattern in enumerate(patterns) if pattern is not None]
        self._patterns = AddressPatterns([(patterns[index] or "", rules[index].kind) for index in self._indexes])

    def matching(self, address: str) -> list[int]:
        if not self._indexes or len(address) > MAX_ADDRESS_LENGTH:
            return []
        return [self._indexes[position] for position in self._patterns.matching(address.lower())]


class _Draft:
    """The mutable state of a message during rewriting."""

    def __init__(self, envelope: str, recipient: str, tags: Sequence[str]) -> None:
        self.envelope = envelope
        self.recipient = recipient
        self.rules: list[str] = []
        self._tags = dict.fromkeys(tags)
        self._properties: dict[str, Any] = {}

    def try_apply(self, rule: RewriteRule, now: datetime) -> bool:
        """Apply *rule* if all its conditions match, and return whether they did."""
        if rule.is_expired(now) or (rule.tag is not None and rule.tag not in self._tags):
            return False
        recipient_match = _match(rule, rule.recipient, self.recipient)
        envelope_match = _match(rule, rule.envelope, self.envelope)
        if (rule.recipient is not None and recipient_match is None) or (
            rule.envelope is not None and envelope_match is None
        ):
            return False
        recipient = _expand_template(rule.new_recipient, recipient_match, self.recipient)
        envelope = _expand_template(rule.new_envelope, envelope_match or recipient_match, self.envelope)
        if len(recipient) > MAX_ADDRESS_LENGTH or len(envelope) > MAX_ADDRESS_LENGTH:
            return False
        self.recipient, self.envelope = recipient, envelope
        self._properties |= rule.properties
        self._tags |= dict.fromkeys(rule.add_tags)
        for tag in rule.remove_tags:
            self._tags.pop(tag, None)
        self.rules.append(rule.id)
        return True

    def result(self) -> RewriteResult:
        return RewriteResult(
            envelope=self.envelope,
            recipient=self.recipient,
            tags=tuple(self._tags),
            properties=self._properties,
            rules=tuple(self.rules),
        )


def _match(rule: RewriteRule, pattern: str | None, address: str) -> Matcher | None:
    if pattern is None:
        return None
    return compile_pattern(pattern, rule.kind, captures=True).fullmatch(address.encode("utf-8", "replace"))


def _expand_template(template: str | None, match: Matcher | None, original_text: str) -> str:
    """Expand group references (``\\1``) and escaped backslashes (``\\\\``) in *template*."""
    if template is None:
        return original_text

    def fill(reference: re.Match[str]) -> str:
        if reference[2]:
            return "\\"
        captured_text: bytes | None = match.group(int(reference[1])) if match is not None else None
        return (captured_text or b"").decode("utf-8", "replace")

    return _substitute_references(fill, template)


def _run_test(rules: LiveRules, values: Mapping[str, Any]) -> Mapping[str, Any]:
    result = rewrite(rules, values.get("envelope", ""), values["recipient"], tags=values.get("tags", ()))
    if result is None:
        return {}
    return {
        "recipient": result.recipient,
        "envelope": result.envelope,
        "tags": list(result.tags),
        "properties": mask_properties(result.properties),
        "rules": list(result.rules),
    }


def _format_row(rule: RewriteRule) -> Row:
    changes = [f"recipient {rule.new_recipient}"] if rule.new_recipient is not None else []
    changes += [f"envelope {rule.new_envelope or '<>'}"] if rule.new_envelope is not None else []
    changes += [f"{name}={json.dumps(value)}" for name, value in mask_properties(rule.properties).items()]
    changes += [f"+{tag}" for tag in rule.add_tags] + [f"-{tag}" for tag in rule.remove_tags]
    return {
        "position": str(rule.position),
        "recipient": rule.recipient,
        "envelope": format_sender(rule.envelope),
        "tag": rule.tag,
        "changes": ", ".join([*changes, "last"] if rule.is_last else changes),
    }


RuleType(
    name="rewrite_rules",
    rule_class=RewriteRule,
    table=RewriteRules,
    command="rewrite",
    add_help="rewrite messages with matching addresses; replaces any rule with the same conditions",
    singular_name="rewrite rule",
    empty_text="no rewrite rules",
    row=_format_row,
    test=RuleTestCommand(
        "show how a message would be rewritten; exits with 1 if no rule applies",
        "no rule applies",
        {
            "recipient": argument("", "RECIPIENT", None, "the recipient address"),
            "envelope": argument("--envelope", "ADDRESS", None, "the envelope sender; default: the null sender"),
            "tags": argument("--tag", "TAG", None, "a message tag; may be repeated", action="append"),
        },
        _run_test,
    ),
)
