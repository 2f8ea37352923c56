"""Validation of ``smtp-auth`` user files for ``mtaq config check``.

They are not checked at startup, because users can be added while mtaq is running.
"""

from __future__ import annotations

import sys

from mtaq.cli import exits
from mtaq.config import Settings
from mtaq.config.logins import FileLogin
from mtaq.smtpauth.users_file import examine

_MOST_TOLD = 20


def check_users_files(settings: Settings) -> bool:
    """Print each file's user count and invalid lines. Return whether every file has a usable entry."""
    options = [settings.reception, *settings.ports.values()]
    logins = (login for each in options for login in each.smtp_auth)
    paths = dict.fromkeys(login.path for login in logins if isinstance(login, FileLogin))
    return False not in [_check(path) for path in paths]


def _check(path: str) -> bool:
    try:
        found = examine(path)
    except OSError as error:
        print(f"smtp-auth: {exits.explain(error)}", file=sys.stderr)
        return False
    for number, reason in found.unusable[:_MOST_TOLD]:
        print(f"warning: {path}:{number}: {reason}", file=sys.stderr)
    if (more := len(found.unusable) - _MOST_TOLD) > 0:
        print(f"warning: {path}: {more} more lines are invalid", file=sys.stderr)
    if not found.usable:
        print(f"smtp-auth: no valid users in {path}; expected lines of user:hash", file=sys.stderr)
        return False
    print(f"{path}: {found.usable} {'user' if found.usable == 1 else 'users'} can log in")
    return True
