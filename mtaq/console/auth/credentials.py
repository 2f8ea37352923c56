"""Fingerprint a user's ``www-auth`` credentials, so that sessions end when they change."""

from __future__ import annotations

import contextlib
import pwd
from collections.abc import Sequence

from mtaq.config.logins import AuthBackendConfig, FileAuthConfig, HardcodedAuthConfig, SystemAuthConfig
from mtaq.receive.auth.users_file import PasswordFileBackend


class Credentials:
    """Looks up a user's stored credentials without needing the password.

    Remote backends do not allow such a lookup, so their configuration is fingerprinted instead.
    """

    def __init__(self, backends: Sequence[AuthBackendConfig]) -> None:
        self._backends = backends
        self._files = {
            backend.path: PasswordFileBackend(backend.path)
            for backend in backends
            if isinstance(backend, FileAuthConfig)
        }

    def fingerprint(self, user: str) -> str:
        """Return a secret string that changes when *user* is removed or gets a new password."""
        entries = []
        for backend in self._backends:
            with contextlib.suppress(KeyError, ValueError, OSError):  # this backend does not know the user
                entries.append(self._read_entry(backend, user))
        return repr(entries)

    def _read_entry(self, backend: AuthBackendConfig, user: str) -> str:
        match backend:
            case HardcodedAuthConfig(passwords):
                return dict(passwords)[user]
            case FileAuthConfig(path):
                return self._files[path].read_hashes()[user]
            case SystemAuthConfig():
                return f"{backend} {pwd.getpwnam(user).pw_uid}"
        return repr(backend)
