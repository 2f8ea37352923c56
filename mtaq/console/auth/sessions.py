"""Console sessions: signed cookies that survive a restart.

The signature also covers the user's current credentials, so removing the user or changing the password ends the
session. Logouts are recorded beside the signing key until the cookie expires. Roles are looked up on each request.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import os
import secrets
from collections.abc import Callable
from pathlib import Path

from mtaq.storage import catalogue

SESSION_COOKIE = "mtaq-session"
SESSION_TTL_S = 12 * 3600
_KEY_BYTES = 32


class Sessions:
    """Creates and verifies session cookies."""

    def __init__(self, key_file: Path, credentials: Callable[[str], str] = lambda user: "") -> None:
        """Load or create the signing key. *credentials* returns a fingerprint of a user's credentials.

        Raises:
            OSError: The key cannot be read or created.
        """
        try:
            descriptor = os.open(key_file, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            with os.fdopen(descriptor, "wb") as file:
                file.write(secrets.token_bytes(_KEY_BYTES))
        except FileExistsError:
            pass
        self._get_fingerprint = credentials
        self._logout_directory = key_file.with_name(catalogue.CONSOLE_LOGOUTS.name)
        self._revoked_session_ids = {path.name for path in self._logout_directory.glob("*-*")}
        self._key = key_file.read_bytes()
        if len(self._key) < _KEY_BYTES:
            raise OSError(
                f"{key_file} is not a valid session key; delete it to generate a new one (this logs out all users)"
            )

    def create(self, user: str, now: float) -> str:
        """Start a session for *user* and return its cookie."""
        payload = f"{int(now + SESSION_TTL_S)}-{secrets.token_hex(16)}:{user}"
        return f"{base64.urlsafe_b64encode(payload.encode()).decode()}.{self._sign(payload)}"

    def authenticate(self, cookie: str, now: float) -> str | None:
        """Return the session's user, or ``None`` if the cookie is invalid, expired or revoked."""
        session = self._verify(cookie, now)
        return None if session is None else session[1]

    def revoke(self, cookie: str, now: float) -> None:
        """End a session, including all copies of its cookie.

        Raises:
            OSError: The logout could not be stored, so the cookie becomes valid again after a restart.
        """
        session = self._verify(cookie, now)
        if session is None:
            return
        self._revoked_session_ids.add(session[0])
        self._logout_directory.mkdir(mode=0o700, exist_ok=True)
        (self._logout_directory / session[0]).touch()
        for expired_id in [session_id for session_id in self._revoked_session_ids if _is_expired(session_id, now)]:
            self._revoked_session_ids.remove(expired_id)
            (self._logout_directory / expired_id).unlink(missing_ok=True)

    def _verify(self, cookie: str, now: float) -> tuple[str, str] | None:
        """Return the session ID and user of a valid cookie."""
        encoded_payload, _, signature = cookie.partition(".")
        try:
            payload = base64.urlsafe_b64decode(encoded_payload).decode()
        except ValueError:
            return None
        if not hmac.compare_digest(self._sign(payload).encode(), signature.encode()):
            return None
        session_id, _, user = payload.partition(":")
        return None if session_id in self._revoked_session_ids or _is_expired(session_id, now) else (session_id, user)

    def _sign(self, payload: str) -> str:
        signed_text = repr((payload, self._get_fingerprint(payload.partition(":")[2])))
        return hmac.new(self._key, signed_text.encode(), hashlib.sha256).hexdigest()


def _is_expired(session_id: str, now: float) -> bool:
    expires_at = session_id.partition("-")[0]
    return not expires_at.isdecimal() or now >= int(expires_at)
