"""A spam filter's result, formatted for ``checks[]`` and Authentication-Results.

The filter clients are in ``mtaq.receive.spam``. Although the operator runs the filter, its rule names may come from
third-party rule sets. They are therefore validated, and their number is limited.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Literal, Self

from mtaq.protocols.mailauth.verdict import Verdict

SpamVerdict = Literal["spam", "ham", "none", "temperror"]
"""Respectively: over the filter's threshold, under it, not scanned, and filter unavailable."""

MAX_RULES = 100
_RULE_NAME_PATTERN = re.compile(r"[!#-+\--:<-~]{1,100}")  # printable ASCII except space, quote, comma and semicolon


@dataclass(frozen=True, slots=True)
class SpamResult:
    """The result of a spam scan.

    Attributes:
        result: The classification.
        engine: The filter's name.
        score: The spam score, if any.
        threshold: The score at which a message counts as spam.
        rules: The names of the matching rules, in the filter's order.
        action: Rspamd's recommended action; empty for other filters.
        reason: Why there is no score; otherwise empty.
    """

    result: SpamVerdict
    engine: str
    score: float | None = None
    threshold: float | None = None
    rules: tuple[str, ...] = ()
    action: str = ""
    reason: str = ""

    @classmethod
    def from_score(
        cls, result: SpamVerdict, engine: str, *, score: float, threshold: float, rules: Iterable[str], action: str = ""
    ) -> Self:
        """Create a result, omitting invalid rule names and rules beyond ``MAX_RULES``.

        Raises:
            ValueError: The score or threshold is not finite.
        """
        if not math.isfinite(score) or not math.isfinite(threshold):
            raise ValueError("the score or threshold is not a finite number")
        valid_rules = [rule for rule in rules if _RULE_NAME_PATTERN.fullmatch(rule)][:MAX_RULES]
        rounded_score, rounded_threshold = round(score, 3) + 0.0, round(threshold, 3) + 0.0  # no -0.0
        return cls(result, engine, rounded_score, rounded_threshold, tuple(valid_rules), action)

    def to_json(self) -> list[dict[str, Any]]:
        """Return the ``checks[]`` entry."""
        item: dict[str, Any] = {"spam": self.result}
        if self.score is not None:
            item |= {"score": self.score, "threshold": self.threshold, "rules": list(self.rules)}
        item["engine"] = self.engine
        item |= {name: text for name, text in (("action", self.action), ("reason", self.reason)) if text}
        return [item]

    def verdicts(self) -> list[Verdict]:
        """Return the Authentication-Results entry, which uses an unregistered method (RFC 8601 §2.7.6)."""
        properties = []
        if self.score is not None:
            properties = [("policy.score", f"{self.score:g}"), ("policy.threshold", f"{self.threshold:g}")]
        return [Verdict("x-spam", self.result, self.reason or None, tuple(properties))]
