"""Unvalidated settings with the source of each value, so that errors can name a file and line."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from mtaq.config.errors import ConfigProblems
from mtaq.config.inbound import ReceiveOptions
from mtaq.config.reader import Assignment
from mtaq.config.settings import Settings


@dataclass(frozen=True)
class DraftSettings:
    """Settings that have been parsed but not yet validated.

    Attributes:
        settings: The settings built from the values that parsed.
        assignments: The assignment for each explicitly set ``key`` or ``key@port``.
    """

    settings: Settings
    assignments: dict[str, Assignment]

    def ports(self) -> list[int]:
        """Return all configured SMTP ports, including disabled ones."""
        return [*self.settings.listen.smtp_port, *self.settings.listen.smtp_secure_port]

    def enabled_ports(self) -> Iterator[tuple[int, ReceiveOptions]]:
        """Yield each enabled port with its options."""
        for port in self.ports():
            if self.settings.receive(port).smtp_enabled:
                yield port, self.settings.receive(port)

    def report_error(self, problems: ConfigProblems, problem: str, *keys: str, port: int | None = None) -> None:
        """Report an error at the location of the first given key that is set, or of its ``@port`` override if any."""
        assignment = self._find_assignment(keys, port)
        if assignment is None:
            problems.error(problem, source="default", key=keys[0])
        elif not any(error.key == assignment.name and error.problem == problem for error in problems.errors):
            problems.error(problem, source=assignment.source, line=assignment.line, key=assignment.name)

    def report_warning(self, problems: ConfigProblems, problem: str, *keys: str, port: int | None = None) -> None:
        """Report a warning at the location of the first given key that is set. Defaults never cause warnings."""
        assignment = self._find_assignment(keys, port)
        if assignment is not None:
            problems.warn(problem, source=assignment.source, line=assignment.line, key=assignment.name)

    def _find_assignment(self, keys: tuple[str, ...], port: int | None) -> Assignment | None:
        names = [name for key in keys for name in (f"{key}@{port}", key)]
        return next((self.assignments[name] for name in names if name in self.assignments), None)
