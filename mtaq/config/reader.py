"""Read raw option values from the configuration file, the environment and the command line.

Unknown keys, malformed lines and missing files are recorded as problems rather than raised. Values are never echoed,
since a malformed line may contain a password.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from mtaq.config.errors import MAX_ERRORS_SHOWN, ConfigProblems
from mtaq.config.table import ALIASES, OPTIONS, REJECTED_KEYS, find_replacement, is_key, suggest_key
from mtaq.config.values import parse_boolean
from mtaq.model.secret_file import decode_secret
from mtaq.model.text_file import to_utf8

ENVIRONMENT = "environment"
COMMAND_LINE = "command line"

_OPTION_NAME_PATTERN = re.compile(r"([A-Za-z0-9_-]+)(?:@([^\s:=@]*))?", re.ASCII)
_COMMENT = re.compile(r"(^|\s)#.*")
# A fully quoted value, optionally followed by a comment.
_QUOTED_VALUE_PATTERN = re.compile(r"""\s*(["'])((?:(?!\1).)*)\1\s*(?:\s#.*)?""")
_ENVIRONMENT_PREFIX = "MTAQ_"
_MAILERQ_PREFIX = "MAILERQ_"
#: The environment variable equivalent to ``--config``.
PATH_VARIABLE = "MTAQ_CONFIG"
# Kubernetes (and Docker's links) set these variables for every service named "mtaq" or "mtaq-something".
_SERVICE_LINK = re.compile(r"\w+_(SERVICE_(HOST|PORT(_\w+)?)|PORT_[0-9]+_(TCP|UDP|SCTP)(_[A-Z]+)?)", re.ASCII)


@dataclass(frozen=True)
class Assignment:
    """The raw value of one option and where it was set.

    Attributes:
        key: The canonical key.
        port: The port of a ``key@port`` override, or ``None``.
        text: The value, stripped of whitespace.
        source: A file path, ``environment`` or ``command line``.
        line: The line number, if the source is a file.
    """

    key: str
    port: int | None
    text: str
    source: str
    line: int | None = None

    @property
    def name(self) -> str:
        """``key`` or ``key@port``."""
        return self.key if self.port is None else f"{self.key}@{self.port}"

    @property
    def origin(self) -> str:
        """The location for display: ``file:line``, ``environment`` or ``command line``."""
        return self.source if self.line is None else f"{self.source}:{self.line}"


def read_file(path: str, problems: ConfigProblems, *, missing_ok: bool = False) -> list[Assignment]:
    """Read ``key: value`` lines. An unquoted ``#`` at the start of a line or after whitespace starts a comment."""
    try:
        text = to_utf8(Path(path).read_bytes())
        lines = text.split(b"\n" if b"\n" in text else b"\r")
    except FileNotFoundError:
        if not missing_ok:
            problems.error("no such file; expected a configuration file", source=path)
        return []
    except OSError as error:
        problems.error(f"cannot be read: {error.strerror}", source=path)
        return []
    numbered_lines = ((line_number, _decode_line(line)) for line_number, line in enumerate(lines, start=1))
    return _reject_duplicates(_read_lines(numbered_lines, path, problems), problems)


def _decode_line(line: bytes) -> str | None:
    try:
        return line.decode().strip()
    except UnicodeDecodeError:
        return None


def _read_lines(lines: Iterable[tuple[int, str | None]], path: str, problems: ConfigProblems) -> Iterator[Assignment]:
    for line_number, line in lines:
        if line == "" or (line or "").startswith("#"):
            continue
        name, colon, text = _COMMENT.sub("", line or "").partition(":")
        if line is None:
            problems.error("invalid encoding; expected UTF-8", source=path, line=line_number)
        elif not colon:
            problems.error("no colon on this line; expected `key: value`", source=path, line=line_number)
        else:
            for assignment in _parse_assignment(name.strip(), text.strip(), path, line_number, problems):
                yield _unquote(assignment, (line or "").partition(":")[2].strip(), problems)


def _unquote(assignment: Assignment, raw_value: str, problems: ConfigProblems) -> Assignment:
    """Strip the quotes from *assignment*'s value, if any. *raw_value* is everything after the colon."""
    quoted_match = _QUOTED_VALUE_PATTERN.fullmatch(raw_value)
    if quoted_match is None:
        if _comment_may_be_value(assignment, raw_value):
            problem = "the text after # is treated as a comment; quote the whole value to include it"
            problems.warn(problem, source=assignment.source, line=assignment.line, key=assignment.name)
        return assignment
    if (
        OPTIONS[assignment.key].secret is not None
        and "#" not in quoted_match[2]
        and quoted_match[2].strip() == quoted_match[2]
    ):
        problem = "the quotes are not part of the value; to include them, wrap the value in the other kind of quotes"
        problems.warn(problem, source=assignment.source, line=assignment.line, key=assignment.name)
    return replace(assignment, text=quoted_match[2])


def _comment_may_be_value(assignment: Assignment, raw_value: str) -> bool:
    """Return whether text that was stripped as a comment may have been meant as part of the value.

    A ``#`` followed by a space is assumed to start a real comment, unless the value is a secret.
    """
    if raw_value == assignment.text or (OPTIONS[assignment.key].secret is None and re.search(r"\s#(\s|$)", raw_value)):
        return False
    try:
        OPTIONS[assignment.key].parser(raw_value)
    except ValueError:
        return False
    return True


def _reject_duplicates(assignments: Iterable[Assignment], problems: ConfigProblems) -> list[Assignment]:
    by_name: dict[str, Assignment] = {}
    for assignment in assignments:
        first_assignment = by_name.setdefault(assignment.name, assignment)
        if first_assignment is not assignment:
            location = "under two names" if first_assignment.line is None else f"first on line {first_assignment.line}"
            problem = f"given twice, {location}; expected once"
            problems.error(problem, source=assignment.source, line=assignment.line, key=assignment.name)
    return list(by_name.values())


def read_environment(environ: Mapping[str, str], problems: ConfigProblems) -> list[Assignment]:
    """Read variables of the form ``MTAQ_KEY``, ``MTAQ_KEY__port`` and ``MTAQ_KEY_FILE`` (value in a file)."""
    _warn_about_mailerq_variables(environ, problems)
    assignments: list[Assignment] = []
    values = {name: text.strip() for name, text in environ.items() if name.startswith(_ENVIRONMENT_PREFIX)}
    values = {name: text for name, text in values.items() if name != PATH_VARIABLE and not _is_service_link(name, text)}
    values = {name: text for name, text in values.items() if text or not _empty_means_unset(name, values)}
    for variable, text in sorted(values.items()):
        if not text or _is_known(_to_option_name(variable)) or not variable.endswith("_FILE"):
            assignments.extend(
                _parse_assignment(_to_option_name(variable), text, ENVIRONMENT, None, problems, display_name=variable)
            )
        elif (base_variable := variable.removesuffix("_FILE")) in values:
            problems.error(
                f"conflicts with {base_variable}; expected only one of them", source=ENVIRONMENT, key=variable
            )
        elif (content := _read_value_file(variable, text, problems)) is not None:
            assignments.extend(
                _parse_assignment(
                    _to_option_name(base_variable), content, ENVIRONMENT, None, problems, display_name=variable
                )
            )
    return _reject_duplicates(assignments, problems)


def _warn_about_mailerq_variables(environ: Mapping[str, str], problems: ConfigProblems) -> None:
    for variable in sorted(name for name in environ if name.startswith(_MAILERQ_PREFIX)):
        equivalent = _ENVIRONMENT_PREFIX + variable.removeprefix(_MAILERQ_PREFIX)
        if equivalent not in environ and not _is_service_link(variable, environ[variable]):
            key = _to_option_name(equivalent)
            advice = REJECTED_KEYS.get(key) or (None if key in OPTIONS or key in ALIASES else find_replacement(key))
            problems.warn(
                f"has no effect in mtaq; replacement: {advice or equivalent}", source=ENVIRONMENT, key=variable
            )


def _is_service_link(variable: str, text: str) -> bool:
    """Return whether *variable* was set by Kubernetes or Docker to describe a service, rather than to configure mtaq.

    A service named mtaq-smtp sets ``MTAQ_SMTP_PORT``, which is also a configuration key, so the value is checked too.
    """
    is_url = variable.endswith("_PORT") and text.startswith(("tcp://", "udp://", "sctp://"))
    return is_url or _SERVICE_LINK.fullmatch(variable) is not None


def _empty_means_unset(variable: str, environ: Mapping[str, str]) -> bool:
    """Return whether to ignore an empty variable. Compose passes an undefined ``${NAME}`` as an empty string.

    It is kept if the empty string is a valid value for its key, or if the key is unknown, so that typos are reported.
    """
    name = _to_option_name(variable)
    if not _is_known(name):
        return _is_known(_to_option_name(variable.removesuffix("_FILE")))
    if environ.get(f"{variable}_FILE"):
        return True
    key = name.partition("@")[0]
    option = OPTIONS.get(ALIASES.get(key, key))
    if option is None:
        return False
    try:
        option.parser("")
    except ValueError:
        return True
    return False


def _to_option_name(variable: str) -> str:
    key, port_separator, port = variable.removeprefix(_ENVIRONMENT_PREFIX).lower().partition("__")
    return key.replace("_", "-") + ("@" if port_separator else "") + port


def _is_known(name: str) -> bool:
    """Return whether *name* is a configuration key, as opposed to an unknown name or a key plus ``-file``."""
    key, _, port = name.partition("@")
    if port.endswith("file"):
        return False
    if key.removesuffix("-file") in OPTIONS:  # MailerQ patterns such as www-* would also match www-auth-file
        return key in OPTIONS or key in ALIASES
    return is_key(key)


def _read_value_file(variable: str, path: str, problems: ConfigProblems) -> str | None:
    try:
        return decode_secret(Path(path).read_bytes())
    except OSError as error:
        problems.error(f"the file cannot be read: {error.strerror}", source=ENVIRONMENT, key=variable)
    except ValueError:
        problems.error("the file is not valid UTF-8", source=ENVIRONMENT, key=variable)
    return None


def read_command_line(overrides: Sequence[str], problems: ConfigProblems) -> list[Assignment]:
    """Read ``--key=value`` arguments. A bare ``--key`` sets a boolean to true. The last occurrence wins."""
    assignments: dict[str, Assignment] = {}
    for argument in overrides:
        name, equals, text = argument.removeprefix("--").partition("=")
        option = OPTIONS.get(ALIASES.get(name.partition("@")[0], name.partition("@")[0]))
        if not equals and option is not None and option.parser is not parse_boolean:
            problems.error(f"no value; expected --{name}=value", source=COMMAND_LINE, key=name)
            continue
        for assignment in _parse_assignment(
            name, text.strip() if equals else "true", COMMAND_LINE, None, problems, display_name=name
        ):
            assignments[assignment.name] = assignment
    return list(assignments.values())


def _parse_assignment(
    name: str, text: str, source: str, line: int | None, problems: ConfigProblems, *, display_name: str | None = None
) -> Iterator[Assignment]:
    """Yield the ``Assignment`` for one option, or record why it is invalid.

    *display_name* is the key as the operator wrote it.
    """
    match = _OPTION_NAME_PATTERN.fullmatch(name)
    if match is None:
        problems.error("invalid option name; expected `key: value`", source=source, line=line, key=display_name)
        return
    raw_key, port_text = match[1], match[2]
    key = ALIASES.get(raw_key, raw_key)
    display_name = display_name or name
    port = _parse_port(port_text)
    if key not in OPTIONS:
        _report_unknown_key(key, display_name, source, line, problems)
    elif port_text is not None and not OPTIONS[key].per_port:
        problems.error(
            "cannot be set per port; expected the key without @port", source=source, line=line, key=display_name
        )
    elif port_text is not None and port is None:
        problems.error("expected a port from 1 to 65535 after @", source=source, line=line, key=display_name)
    elif not text.isprintable():
        problems.error(
            "the value contains control characters; expected plain text", source=source, line=line, key=display_name
        )
    else:
        _warn_if_deprecated(key, raw_key, display_name, source, line, problems)
        yield Assignment(key, port, text, source, line)


def _parse_port(text: str | None) -> int | None:
    return int(text) if text and re.fullmatch("[0-9]{1,5}", text) and 0 < int(text) < 65536 else None


def _warn_if_deprecated(
    key: str, raw_key: str, display_name: str, source: str, line: int | None, problems: ConfigProblems
) -> None:
    if raw_key != key:
        problems.warn(f"deprecated spelling; use {key}", source=source, line=line, key=display_name)
    if OPTIONS[key].obsolete:
        problems.warn(f"has no effect. {OPTIONS[key].obsolete}", source=source, line=line, key=display_name)


def _report_unknown_key(key: str, display_name: str, source: str, line: int | None, problems: ConfigProblems) -> None:
    if key in REJECTED_KEYS:
        problems.error(
            f"not supported by mtaq; expected {REJECTED_KEYS[key]}", source=source, line=line, key=display_name
        )
        return
    alternative = find_replacement(key)
    if alternative is not None:
        problems.warn(f"has no effect in mtaq; replacement: {alternative}", source=source, line=line, key=display_name)
        return
    suggestion = suggest_key(key) if len(problems.errors) < MAX_ERRORS_SHOWN else None  # fuzzy matching is slow
    hint = f"did you mean {suggestion}?" if suggestion else "see `mtaq config docs`"
    problems.error(f"unknown key; {hint}", source=source, line=line, key=display_name)
