"""The ``hardcoded://`` backend: users and passwords listed in the configuration.

This is the only backend with plaintext passwords, and so the only one that supports SCRAM. Neither responses nor timing
reveal which users exist: salts are derived in the same way for known and unknown users, and the keys of all users are
derived together on first use.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import secrets
from collections.abc import Mapping

from mtaq.model.login import AuthVerdict
from mtaq.protocols.smtp.saslprep import saslprep
from mtaq.protocols.smtp.scram import ScramKeys, derive_keys, derive_salt


class HardcodedBackend:
    """Authenticates against a fixed set of passwords."""

    max_concurrency = 1000

    def __init__(self, passwords: Mapping[str, str], *, scram_secret: bytes) -> None:
        """Store *passwords* by user.

        *scram_secret* must match the secret passed to ``mtaq.protocols.smtp.scram.make_fake_keys``.
        """
        self._digest_key = secrets.token_bytes(32)
        self._scram_secret = scram_secret
        self._digests = {user: self._compute_digest(password) for user, password in passwords.items()}
        self._scram_passwords = {
            name: password for user, password in passwords.items() if (name := _normalize_user(user))
        }
        self._derive_task: asyncio.Task[dict[str, ScramKeys]] | None = None

    @property
    def name(self) -> str:
        """The backend URL without credentials."""
        return "hardcoded://"

    async def check(self, user: str, password: str, client_ip: str) -> AuthVerdict:
        """Verify the password, taking the same time for unknown users."""
        expected_digest = self._digests.get(user, self._digest_key)
        is_match = hmac.compare_digest(self._compute_digest(password), expected_digest)
        return AuthVerdict.ACCEPTED if is_match else AuthVerdict.REFUSED

    async def scram_keys(self, user: str) -> ScramKeys | None:
        """Return the SCRAM keys for a username normalized with SASLprep, or ``None`` if the user has none."""
        if self._derive_task is None:
            self._derive_task = asyncio.create_task(asyncio.to_thread(self._derive_scram_keys))
        keys = await asyncio.shield(self._derive_task)  # keep deriving if this client disconnects
        return keys.get(user)

    async def close(self) -> None:
        """Do nothing; there are no resources to release."""

    def _derive_scram_keys(self) -> dict[str, ScramKeys]:
        """Derive SCRAM keys for every user whose password passes SASLprep. Takes a few milliseconds per user."""
        keys = {}
        for user, password in self._scram_passwords.items():
            with contextlib.suppress(ValueError):
                keys[user] = derive_keys(password, salt=derive_salt(user, secret=self._scram_secret))
        return keys

    def _compute_digest(self, password: str) -> bytes:
        return hmac.digest(self._digest_key, password.encode(), "sha256")


def _normalize_user(user: str) -> str:
    """Apply SASLprep to *user*; return an empty string if it is invalid."""
    try:
        return saslprep(user)
    except ValueError:
        return ""
