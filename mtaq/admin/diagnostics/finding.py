"""The result type of every check."""

from __future__ import annotations

import enum
from dataclasses import dataclass


class Severity(enum.StrEnum):
    """How serious a finding is. The values appear in ``--json`` output and must not change."""

    OK = "right"
    WARNING = "warning"  #: works for now, or could not be checked
    ERROR = "wrong"

    @property
    def symbol(self) -> str:
        """The marker used in terminal output."""
        return {Severity.OK: "✓", Severity.WARNING: "!", Severity.ERROR: "✗"}[self]


OK, WARNING, ERROR = Severity.OK, Severity.WARNING, Severity.ERROR


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check.

    Attributes:
        text: May quote DNS records or SMTP replies, so it must be escaped for display.
        fix: A command to run or a step to take, if any.
        records: DNS records that would fix the problem, in zone file syntax.
    """

    severity: Severity
    text: str
    fix: str = ""
    records: tuple[str, ...] = ()

    @property
    def sentence(self) -> str:
        """The text, capitalised and with a full stop."""
        return f"{self.text[:1].upper()}{self.text[1:]}."
