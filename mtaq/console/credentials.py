"""Fingerprint a user's ``www-auth`` credentials, so that sessions end when they change."""

from __future__ import annotations

import contextlib
import pwd
from collections.abc import Sequence

from mtaq.config.logins import FileLogin, HardcodedLogin, Login, SystemLogin
from mtaq.smtpauth.users_file import UsersFile


class Credentials:
    """Looks users up without a password. Remote backends cannot do that, so only their configuration counts."""

    def __init__(self, logins: Sequence[Login]) -> None:
        self._logins = logins
        self._files = {login.path: UsersFile(login.path) for login in logins if isinstance(login, FileLogin)}

    def look_up(self, user: str) -> str:
        """Return a secret text that changes when *user* is removed or gets a new password."""
        entries = []
        for login in self._logins:
            with contextlib.suppress(KeyError, ValueError, OSError):  # this backend does not know the user
                entries.append(self._read_entry(login, user))
        return repr(entries)

    def _read_entry(self, login: Login, user: str) -> str:
        match login:
            case HardcodedLogin(passwords):
                return dict(passwords)[user]
            case FileLogin(path):
                return self._files[path].read_hashes()[user]
            case SystemLogin():
                return f"{login} {pwd.getpwnam(user).pw_uid}"
        return repr(login)
