"""Fail or defer mail to given recipients without sending it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from mtaq.model.address import Address
from mtaq.rules.patterns import AddressPatterns, recipient_pattern_kind
from mtaq.rules.rule import (
    Row,
    Rule,
    RuleType,
    cli_field,
    format_sender,
    hash_rule_id,
    sender_filter_field,
    tag_filter_field,
)
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.values import check_address_pattern, normalize_address, parse_count, parse_plain_text, parse_recipients

_STATUS = re.compile(r"[45]\.[0-9]{1,3}\.[0-9]{1,3}", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class ForcedError(Rule):
    """A simulated error reply, used instead of contacting the remote server.

    Attributes:
        status: An enhanced status code in the same class as *code*; defaults to ``4.0.0`` or ``5.0.0``.
    """

    pattern: str = cli_field(
        "", "RECIPIENTS", parse_recipients, "an address, a domain, or a wildcard: *.example.com, info*@example.com"
    )
    sender_domain: str | None = sender_filter_field()
    tag: str | None = tag_filter_field()
    code: int = cli_field("--code", "CODE", parse_count, "SMTP reply code, 400-599; 4xx is retried", required=True)
    status: str = cli_field("--status", "STATUS", None, "enhanced status code; default: 4.0.0 or 5.0.0", cli_default="")
    text: str = cli_field("--text", "TEXT", None, "the reply text", cli_default="refused by the operator")

    def _validate(self) -> None:
        if not 400 <= self.code <= 599:
            raise ValueError(f"{self.code} is not an error code; expected a reply code from 400 to 599")
        status = self.status or f"{self.code // 100}.0.0"
        if not _STATUS.fullmatch(status) or status[0] != str(self.code)[0]:
            raise ValueError(f"{status!r} does not match {self.code}; expected a status like {self.code // 100}.7.1")
        self._set(status=status, text=parse_plain_text(self.text, "the text"))

    def check_usable(self) -> None:
        """See ``Rule``."""
        check_address_pattern(self.pattern)

    def _compute_id(self) -> str:
        return hash_rule_id("forced-error", self.pattern, self.sender_domain, self.tag)


def find_forced_error(
    rules: LiveRules, recipient: Address, *, sender_domain: str, tags: Sequence[str]
) -> ForcedError | None:
    """Return the most specific forced error for a message, or ``None``."""
    if "forced_errors" not in rules.tables:
        return None
    candidates: Iterable[ForcedError] = rules.tables["forced_errors"].matching(normalize_address(recipient))
    applicable_errors = (
        error
        for error in candidates
        if error.sender_domain in (None, sender_domain) and (error.tag is None or error.tag in tags)
    )
    return next(rules.filter_active(applicable_errors), None)


class ForcedErrors:
    """An immutable index of forced errors."""

    def __init__(self, errors: Iterable[ForcedError]) -> None:
        self._errors = sorted(errors, key=lambda error: (_specificity_key(error.pattern), error.id))
        self._patterns = AddressPatterns(
            [(error.pattern, recipient_pattern_kind(error.pattern)) for error in self._errors]
        )

    def matching(self, address: str) -> Iterable[ForcedError]:
        """Return the forced-error rules that match a normalized recipient address, most specific first."""
        return (self._errors[index] for index in self._patterns.matching(address))


def _specificity_key(pattern: str) -> tuple[int, int]:
    """Return a key that sorts the most specific recipient patterns first.

    The order is addresses, domains, domain wildcards, then other wildcards; longer patterns come first.
    """
    if recipient_pattern_kind(pattern) == "exact":
        return (0 if "@" in pattern else 1), 0
    return (3 if "@" in pattern else 2), -len(pattern)


def _format_row(error: ForcedError) -> Row:
    return {
        "recipients": error.pattern,
        "sender": format_sender(error.sender_domain),
        "tag": error.tag,
        "reply": f"{error.code} {error.status} {error.text}",
    }


RuleType(
    name="forced_errors",
    rule_class=ForcedError,
    table=ForcedErrors,
    command="force-error",
    add_help="fail or defer mail to these recipients with a fixed reply, without sending it",
    singular_name="forced error",
    empty_text="no forced errors",
    row=_format_row,
)
