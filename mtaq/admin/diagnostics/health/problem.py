"""The result type of the health assessment."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from mtaq.admin.diagnostics.finding import ERROR, Finding, Severity


@dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """Something that stops or delays mail, or soon will.

    Attributes:
        rule: The name of the check, optionally followed by a space and its subject. Published by the API.
        severity: ``ERROR`` if mail has stopped, otherwise ``WARNING``.
        title: The cause, without a full stop.
        text: Details. May quote remote servers, so it must be escaped for display.
        fix: The next step, with commands in backticks.
        messages: The number of affected messages; 0 if unknown.
        since: The Unix time at which the problem began, if known.
        site: The affected site, if there is only one.
        pause_id: The pause that is responsible, if there is only one.
    """

    rule: str
    severity: Severity
    title: str
    text: str = ""
    fix: str
    messages: int = 0
    since: float | None = None
    site: str = ""
    pause_id: str = ""

    @property
    def check(self) -> str:
        """The name of the check; the ``rule`` label of ``mtaq_concerns``."""
        return self.rule.partition(" ")[0]

    @property
    def level(self) -> Literal["error", "warning"]:
        """``error`` or ``warning``."""
        return "error" if self.severity is ERROR else "warning"

    def to_json(self) -> dict[str, str | int]:
        """Return the problem as ``mtaq status`` prints it."""
        return {
            "rule": self.rule, "severity": self.level, "title": self.title, "text": self.text, "fix": self.fix,
            "messages": self.messages,
        }  # fmt: skip

    def to_finding(self) -> Finding:
        """Return the problem as a line of ``mtaq doctor``."""
        return Finding(self.severity, f"{self.title}. {self.text}".strip(), self.fix)


def count_messages(count: int) -> str:
    """Format a message count with the matching verb: “1 message is” or “8,412 messages are”."""
    return f"{count:,} {'message is' if count == 1 else 'messages are'}"


def as_sentence(text: str) -> str:
    """Capitalise *text* and end it with a full stop. Empty text stays empty."""
    return text and f"{text[:1].upper()}{text[1:].rstrip('.')}."
