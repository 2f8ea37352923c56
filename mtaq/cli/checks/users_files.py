"""Validation of ``smtp-auth`` user files for ``mtaq config check``.

They are not checked at startup, because users can be added while mtaq is running.
"""

from __future__ import annotations

import sys

from mtaq.config import Settings
from mtaq.config.logins import FileAuthConfig
from mtaq.receive.auth.users_file import check_password_file
from mtaq.runtime import exits

_MAX_WARNINGS = 20


def check_users_files(settings: Settings) -> bool:
    """Print each file's user count and invalid lines. Return whether every file has a usable entry."""
    options = [settings.reception, *settings.ports.values()]
    backends = (backend for port_options in options for backend in port_options.smtp_auth)
    paths = dict.fromkeys(backend.path for backend in backends if isinstance(backend, FileAuthConfig))
    return False not in [_check_users_file(path) for path in paths]


def _check_users_file(path: str) -> bool:
    try:
        report = check_password_file(path)
    except OSError as error:
        print(f"smtp-auth: {exits.format_os_error(error)}", file=sys.stderr)
        return False
    for line_number, reason in report.unusable[:_MAX_WARNINGS]:
        print(f"warning: {path}:{line_number}: {reason}", file=sys.stderr)
    if (omitted_count := len(report.unusable) - _MAX_WARNINGS) > 0:
        print(f"warning: {path}: {omitted_count} more lines are invalid", file=sys.stderr)
    if not report.usable:
        print(f"smtp-auth: no valid users in {path}; expected lines of user:hash", file=sys.stderr)
        return False
    print(f"{path}: {report.usable} {'user' if report.usable == 1 else 'users'} can log in")
    return True
