"""Collect configuration errors, so that the operator can fix them all at once."""

from __future__ import annotations

from collections.abc import Sequence

from mtaq.model.errors import ConfigError, MtaqError

#: Further errors are only counted.
MAX_ERRORS_SHOWN = 20


class ConfigErrors(MtaqError):
    """The configuration is invalid.

    Attributes:
        errors: All errors, ordered by source and line; never empty. ``str()`` lists only the first few, since
            passing the wrong file can produce thousands.
        warnings: Non-fatal problems.
    """

    def __init__(self, errors: Sequence[ConfigError], warnings: Sequence[str] = ()) -> None:
        self.errors = tuple(errors)
        self.warnings = tuple(warnings)
        lines = [str(error) for error in self.errors[:MAX_ERRORS_SHOWN]]
        if len(self.errors) > MAX_ERRORS_SHOWN:
            lines.append(f"and {len(self.errors) - MAX_ERRORS_SHOWN} more errors")
        super().__init__("\n".join(lines))


class ConfigProblems:
    """The errors and warnings collected while loading a configuration.

    Attributes:
        errors: Problems that make the configuration invalid.
        warnings: Non-fatal problems, formatted as ``location: key: text``.
    """

    def __init__(self) -> None:
        self.errors: list[ConfigError] = []
        self.warnings: list[str] = []

    def error(self, problem: str, *, source: str, line: int | None = None, key: str | None = None) -> None:
        """Record an error. *problem* should state the expected value and must not contain secrets."""
        self.errors.append(ConfigError(problem, source=source, line=line, key=key))

    def warn(self, problem: str, *, source: str, line: int | None = None, key: str | None = None) -> None:
        """Record a warning, ignoring duplicates."""
        text = str(ConfigError(problem, source=source, line=line, key=key))
        if text not in self.warnings:
            self.warnings.append(text)
