"""Cache successful logins, so that clients with many connections do not hit the backend each time.

No passwords are stored: keys are HMACs under a random per-process secret. Failed logins are never cached.
"""

from __future__ import annotations

import hmac
import secrets
from collections import OrderedDict

from mtaq.limits.lru import lru_put


class LoginCache:
    """A size-limited cache of successful logins."""

    def __init__(self, *, ttl_s: float, max_entries: int) -> None:
        """Keep up to *max_entries* logins for *ttl_s* seconds each."""
        self._secret = secrets.token_bytes(32)
        self._ttl_s = ttl_s
        self._max_entries = max_entries
        self._expiry_by_key: OrderedDict[bytes, float] = OrderedDict()

    def make_key(self, user: str, password: str, client_ip: str) -> bytes:
        """Return the cache key for a login. It includes the client IP, on which a backend's decision may depend."""
        parts = (part.encode() for part in (user, password, client_ip))
        message = b"".join(len(part).to_bytes(4) + part for part in parts)
        return hmac.digest(self._secret, message, "sha256")

    def contains(self, key: bytes, *, now_s: float) -> bool:
        """Return whether the login is in the cache and has not expired."""
        expires_at_s = self._expiry_by_key.get(key)
        if expires_at_s is None:
            return False
        if now_s < expires_at_s:
            return True
        del self._expiry_by_key[key]
        return False

    def add(self, key: bytes, *, now_s: float) -> None:
        """Cache a successful login, evicting the oldest if the cache is full."""
        lru_put(self._expiry_by_key, key, now_s + self._ttl_s, max_size=self._max_entries)
