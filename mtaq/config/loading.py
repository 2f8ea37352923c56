"""Load settings from the configuration file, the environment and the command line.

Precedence, lowest first: default, file, environment, command line. ``key@port`` always overrides ``key``. All errors
are raised together as ``ConfigErrors``.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from mtaq.config.checks import CHECKS, check_open_relay
from mtaq.config.draft import Draft
from mtaq.config.errors import ConfigErrors, Findings
from mtaq.config.process import cpu_count
from mtaq.config.reader import COMMAND_LINE, ENVIRONMENT, Assignment, read_command_line, read_environment, read_file
from mtaq.config.settings import Given, Settings, build
from mtaq.config.table import OPTIONS

DEFAULT_PATH = "/etc/mtaq/mtaq.conf"


def load(*, path: str | None, environ: Mapping[str, str], overrides: Sequence[str]) -> Settings:
    """Load and validate the configuration.

    Args:
        path: The configuration file; ``None`` for the default file, which need not exist.
        environ: The environment; only ``MTAQ_`` variables are read.
        overrides: Command-line arguments, ``--key=value`` or ``--key``.

    Raises:
        ConfigErrors: The configuration is invalid.
    """
    findings = Findings()
    entries = _read(path, environ, overrides, findings)
    broken = {entry.key for entry in entries if not _parses(entry, findings)}
    effective = {entry.name: entry for entry in entries if entry.key not in broken}
    _cap_processes(effective, findings)
    settings = build({name: Given(entry.text, entry.origin) for name, entry in effective.items()})
    _check(Draft(settings, effective), broken, findings)
    _refuse_mistakes(findings)
    return replace(settings, warnings=tuple(findings.warnings))


def load_some(
    keys: Collection[str], *, path: str | None, environ: Mapping[str, str], overrides: Sequence[str]
) -> Settings:
    """Like ``load``, but read only *keys* and skip the consistency checks.

    For commands that only connect to an instance and may lack permission to read its certificates.

    Raises:
        ConfigErrors: One of *keys* has an invalid value, or a key is unknown (it may be a typo for one of them).
    """
    findings = Findings()
    entries = [entry for entry in _read(path, environ, overrides, findings) if entry.key in keys]
    given = {entry.name: Given(entry.text, entry.origin) for entry in entries if _parses(entry, findings)}
    _refuse_mistakes(findings)
    return build(given)


def _read(
    path: str | None, environ: Mapping[str, str], overrides: Sequence[str], findings: Findings
) -> list[Assignment]:
    return [
        *read_file(path or DEFAULT_PATH, findings, may_be_absent=path is None),
        *read_environment(environ, findings),
        *read_command_line(overrides, findings),
    ]


def _refuse_mistakes(findings: Findings) -> None:
    if findings.errors:
        errors = sorted(findings.errors, key=lambda error: (_rank(error.source), error.line or 0))
        raise ConfigErrors(errors, findings.warnings)


def check_merged(settings: Settings) -> None:
    """Check that a partially applied reload does not create an open relay.

    The old and new files can each be safe while their mix is not: a wider ``smtp-range`` applies immediately, but the
    inbox stays the outbox until a restart.

    Raises:
        ConfigErrors: The merged settings are an open relay.
    """
    findings = Findings()
    check_open_relay(Draft(settings, {name: _entry(name, given) for name, given in settings.given.items()}), findings)
    if findings.errors:
        raise ConfigErrors(findings.errors)


def _entry(name: str, given: Given) -> Assignment:
    key, _, port = name.partition("@")
    return Assignment(key, int(port) if port else None, given.text, given.origin)


def _parses(entry: Assignment, findings: Findings) -> bool:
    try:
        OPTIONS[entry.key].parser(entry.text)
    except ValueError as error:
        findings.error(str(error), source=entry.source, line=entry.line, key=entry.name)
        return False
    return True


def _cap_processes(effective: dict[str, Assignment], findings: Findings) -> None:
    entry, available = effective.get("smtp-threads"), cpu_count()
    if entry is not None and int(entry.text) > available:
        problem = f"{entry.text} is more than the {available} CPUs available; using {available}"
        findings.warn(problem, source=entry.source, line=entry.line, key=entry.key)
        effective["smtp-threads"] = replace(entry, text=str(available))


def _check(draft: Draft, broken: set[str], findings: Findings) -> None:
    for keys, check in CHECKS:
        if broken.isdisjoint(keys):
            check(draft, findings)


def _rank(source: str) -> int:
    return {ENVIRONMENT: 1, COMMAND_LINE: 2}.get(source, 0)
