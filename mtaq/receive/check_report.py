"""Check results, formatted for ``checks[]``, Authentication-Results, logs and metrics."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, cast

from mtaq.config.message_checks import Check
from mtaq.protocols.mailauth.verdict import CheckResult, Verdict
from mtaq.telemetry.event_types import Fields


@dataclass(frozen=True, slots=True)
class InconclusiveResult:
    """A check that timed out or failed internally. ``reason`` never contains untrusted text."""

    check: Check
    reason: str

    def to_json(self) -> list[dict[str, Any]]:
        """Return this check's entry in ``checks[]``."""
        return [{self.check: "temperror", "reason": self.reason}]

    def verdicts(self) -> list[Verdict]:
        """Return this check's Authentication-Results entry."""
        return [Verdict("x-spam" if self.check == "spam" else self.check, "temperror", self.reason)]


@dataclass(frozen=True)
class CheckReport:
    """The outcome of a message's checks.

    Attributes:
        results: The results of the requested checks, in ``checks[]`` order.
        client_name: The client's forward-confirmed reverse DNS name, if it was looked up and exists.
    """

    results: Mapping[Check, CheckResult]
    client_name: str = ""

    @cached_property
    def items(self) -> Mapping[Check, list[dict[str, Any]]]:
        """The entries of the ``checks[]`` JSON property, grouped by check."""
        return {check: list(result.to_json()) for check, result in self.results.items()}

    def to_json(self) -> list[dict[str, Any]]:
        """Return the value of the message's ``checks[]`` JSON property."""
        return [item for check_items in self.items.values() for item in check_items]

    def verdicts(self) -> list[Verdict]:
        """Return the Authentication-Results entries, in ``checks[]`` order."""
        return [verdict for result in self.results.values() for verdict in result.verdicts()]

    def result_codes(self, check: Check) -> list[str]:
        """Return a check's result codes, such as ``pass``.

        DKIM has one code per signature. The result is empty if the check did not run.
        """
        return [str(item[check]) for item in self.items.get(check, ())]

    def log_fields(self) -> Fields:
        """Return each check's distinct results as log fields."""
        return cast(Fields, {check: ",".join(dict.fromkeys(self.result_codes(check))) for check in self.items})
