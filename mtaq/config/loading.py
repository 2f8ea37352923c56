"""Load settings from the configuration file, the environment and the command line.

Precedence, lowest first: default, file, environment, command line. ``key@port`` always overrides ``key``. All errors
are raised together as ``ConfigErrors``.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from mtaq.config.checks import CHECKS, check_open_relay
from mtaq.config.draft import DraftSettings
from mtaq.config.errors import ConfigErrors, ConfigProblems
from mtaq.config.process import cpu_count
from mtaq.config.reader import COMMAND_LINE, ENVIRONMENT, Assignment, read_command_line, read_environment, read_file
from mtaq.config.settings import RawValue, Settings, build_settings
from mtaq.config.table import OPTIONS

DEFAULT_PATH = "/etc/mtaq/mtaq.conf"

_PEM_FILE_KEYS = ("smtp-certificate", "smtp-key", "smtp-tls-client-ca", "www-certificate", "www-private-key")


def load(*, path: str | None, environ: Mapping[str, str], overrides: Sequence[str]) -> Settings:
    """Load and validate the configuration.

    Args:
        path: The configuration file; ``None`` for the default file, which need not exist.
        environ: The environment; only ``MTAQ_`` variables are read.
        overrides: Command-line arguments, ``--key=value`` or ``--key``.

    Raises:
        ConfigErrors: The configuration is invalid.
    """
    problems = ConfigProblems()
    assignments = _read_assignments(path, environ, overrides, problems)
    invalid_keys = {assignment.key for assignment in assignments if not _validate_value(assignment, problems)}
    effective_assignments = {
        assignment.name: assignment for assignment in assignments if assignment.key not in invalid_keys
    }
    _cap_processes(effective_assignments, problems)
    settings = build_settings(
        {name: RawValue(assignment.text, assignment.origin) for name, assignment in effective_assignments.items()}
    )
    _run_checks(DraftSettings(settings, effective_assignments), invalid_keys, problems)
    _raise_if_errors(problems)
    return replace(settings, warnings=tuple(problems.warnings))


def load_keys(
    keys: Collection[str], *, path: str | None, environ: Mapping[str, str], overrides: Sequence[str]
) -> Settings:
    """Like ``load``, but read only *keys* and skip the consistency checks.

    For commands that only connect to an instance and may lack permission to read its certificates.

    Raises:
        ConfigErrors: One of *keys* has an invalid value, or a key is unknown (it may be a typo for one of them).
    """
    problems = ConfigProblems()
    assignments = [
        assignment for assignment in _read_assignments(path, environ, overrides, problems) if assignment.key in keys
    ]
    raw_values = {
        assignment.name: RawValue(assignment.text, assignment.origin)
        for assignment in assignments
        if _validate_value(assignment, problems)
    }
    _raise_if_errors(problems)
    return build_settings(raw_values)


def _read_assignments(
    path: str | None, environ: Mapping[str, str], overrides: Sequence[str], problems: ConfigProblems
) -> list[Assignment]:
    assignments = [
        *read_file(path or DEFAULT_PATH, problems, missing_ok=path is None),
        *read_environment(environ, problems),
        *read_command_line(overrides, problems),
    ]
    return [_resolve_relative_path(assignment, path or DEFAULT_PATH) for assignment in assignments]


def _resolve_relative_path(assignment: Assignment, config_path: str) -> Assignment:
    """Make the path of a certificate or key absolute. Symbolic links are kept, since renewal may replace them."""
    if assignment.key not in _PEM_FILE_KEYS or not assignment.text or assignment.text.startswith("/"):
        return assignment
    return replace(assignment, text=str(Path(config_path).absolute().parent / assignment.text))


def _raise_if_errors(problems: ConfigProblems) -> None:
    if problems.errors:
        errors = sorted(problems.errors, key=lambda error: (_rank_source(error.source), error.line or 0))
        raise ConfigErrors(errors, problems.warnings)


def check_merged(settings: Settings) -> None:
    """Check that a partially applied reload does not create an open relay.

    The old and new files can each be safe while their mix is not: a wider ``smtp-range`` applies immediately, while
    separating the inbox from the outbox takes a restart.

    Raises:
        ConfigErrors: The merged settings are an open relay.
    """
    problems = ConfigProblems()
    check_open_relay(
        DraftSettings(
            settings, {name: _to_assignment(name, raw_value) for name, raw_value in settings.raw_values.items()}
        ),
        problems,
    )
    if problems.errors:
        raise ConfigErrors(problems.errors)


def _to_assignment(name: str, raw_value: RawValue) -> Assignment:
    key, _, port = name.partition("@")
    return Assignment(key, int(port) if port else None, raw_value.text, raw_value.origin)


def _validate_value(assignment: Assignment, problems: ConfigProblems) -> bool:
    try:
        OPTIONS[assignment.key].parser(assignment.text)
    except ValueError as error:
        problems.error(str(error), source=assignment.source, line=assignment.line, key=assignment.name)
        return False
    return True


def _cap_processes(effective_assignments: dict[str, Assignment], problems: ConfigProblems) -> None:
    assignment, available_cpus = effective_assignments.get("smtp-threads"), cpu_count()
    if assignment is not None and int(assignment.text) > available_cpus:
        problem = f"{assignment.text} is more than the {available_cpus} CPUs available; using {available_cpus}"
        problems.warn(problem, source=assignment.source, line=assignment.line, key=assignment.key)
        effective_assignments["smtp-threads"] = replace(assignment, text=str(available_cpus))


def _run_checks(draft: DraftSettings, invalid_keys: set[str], problems: ConfigProblems) -> None:
    for keys, check in CHECKS:
        if invalid_keys.isdisjoint(keys):
            check(draft, problems)


def _rank_source(source: str) -> int:
    return {ENVIRONMENT: 1, COMMAND_LINE: 2}.get(source, 0)
