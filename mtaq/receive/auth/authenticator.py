"""Authenticate users against the ``smtp-auth`` backends, in order.

The first backend to accept wins. If none accepts and at least one was unavailable, the result is a temporary failure.
Each backend has a timeout and a concurrency limit, and its errors go to ``on_unavailable`` instead of being raised. The
session delays and counts failed logins.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import NamedTuple

from mtaq.model.login import AuthVerdict
from mtaq.protocols.smtp.scram import ScramKeys
from mtaq.receive.auth.backend import TIMEOUT_S, Backend
from mtaq.receive.auth.hardcoded import HardcodedBackend
from mtaq.receive.auth.recent import LoginCache

#: How long successful logins are cached. An old password keeps working for this long after a change.
CACHE_TTL_S = 60.0
_MAX_CACHE_ENTRIES = 10_000
_MAX_USER_BYTES = 255
_MAX_PASSWORD_BYTES = 1024


class BackendResult(NamedTuple):
    """The result from one backend.

    Attributes:
        verdict: Accepted, rejected or unavailable.
        reason: Why the backend was unavailable, safe to log; otherwise empty.
    """

    verdict: AuthVerdict
    reason: str = ""


class LimitedBackend:
    """A backend with a timeout and a concurrency limit.

    Attributes:
        name: The backend URL without secrets.
    """

    def __init__(self, backend: Backend, *, timeout_s: float = TIMEOUT_S) -> None:
        self.name = backend.name
        self.backend = backend
        self._slots = asyncio.Semaphore(backend.max_concurrency)
        self._timeout_s = timeout_s

    async def check(self, user: str, password: str, client_ip: str) -> BackendResult:
        """Verify well-formed credentials with this backend. Never raises.

        Time spent waiting because of the concurrency limit counts toward the timeout.
        """
        try:
            async with asyncio.timeout(self._timeout_s) as timeout, self._slots:
                return BackendResult(await self.backend.check(user, password, client_ip))
        except OSError as error:
            is_timeout = isinstance(error, TimeoutError) and (timeout.expired() or not str(error))
            return BackendResult(AuthVerdict.UNAVAILABLE, "timed out" if is_timeout else str(error))
        except Exception as error:  # the exception text may contain credentials
            return BackendResult(AuthVerdict.UNAVAILABLE, f"internal error: {type(error).__name__}")


class Authenticator:
    """Verifies SMTP AUTH credentials for one listening port."""

    def __init__(
        self,
        backends: Sequence[Backend],
        *,
        clock: Callable[[], float],
        on_unavailable: Callable[[str, str], None],
        timeout_s: float = TIMEOUT_S,
        cache_ttl_s: float = CACHE_TTL_S,
    ) -> None:
        """Use *backends* in order.

        Args:
            clock: A monotonic clock, in seconds.
            on_unavailable: Called with the backend name and reason when a backend fails.
            timeout_s: The timeout for each backend.
            cache_ttl_s: How long a successful login is cached.
        """
        self.backends = tuple(LimitedBackend(backend, timeout_s=timeout_s) for backend in backends)
        self._hardcoded_backends = [backend for backend in backends if isinstance(backend, HardcodedBackend)]
        self._cache = LoginCache(ttl_s=cache_ttl_s, max_entries=_MAX_CACHE_ENTRIES)
        self._clock = clock
        self._on_unavailable = on_unavailable

    @property
    def supports_scram(self) -> bool:
        """Whether every backend supports SCRAM.

        Clients pick the strongest advertised mechanism and do not fall back, so partial support would lock out the
        other backends' users.
        """
        return len(self._hardcoded_backends) == len(self.backends) > 0

    async def check(self, user: str, password: str, *, client_ip: str) -> AuthVerdict:
        """Verify credentials, rejecting malformed ones without calling a backend. Never raises."""
        if not is_well_formed(user, password):
            return AuthVerdict.REFUSED
        key = self._cache.make_key(user, password, client_ip)
        if self._cache.contains(key, now_s=self._clock()):
            return AuthVerdict.ACCEPTED
        verdict = AuthVerdict.REFUSED
        for limited_backend in self.backends:
            result = await limited_backend.check(user, password, client_ip)
            if result.verdict is AuthVerdict.ACCEPTED:
                self._cache.add(key, now_s=self._clock())
                return AuthVerdict.ACCEPTED
            if result.verdict is AuthVerdict.UNAVAILABLE:
                self._on_unavailable(limited_backend.name, result.reason)
                verdict = AuthVerdict.UNAVAILABLE
        return verdict

    async def scram_keys(self, user: str) -> ScramKeys | None:
        """Return the SCRAM keys for the SASLprep-normalized *user*, or ``None`` if unknown."""
        # Query all backends, to equalize timing.
        results = [await backend.scram_keys(user) for backend in self._hardcoded_backends]
        return next((keys for keys in results if keys is not None), None)

    async def close(self) -> None:
        """Close all backends."""
        for limited_backend in self.backends:
            await limited_backend.backend.close()


def is_well_formed(user: str, password: str) -> bool:
    """Return whether the username and password are non-empty, not too long, and free of NUL, CR and LF."""
    return _is_valid_credential(user, _MAX_USER_BYTES) and _is_valid_credential(password, _MAX_PASSWORD_BYTES)


def _is_valid_credential(text: str, max_bytes: int) -> bool:
    try:
        return 0 < len(text.encode()) <= max_bytes and not set(text) & set("\0\r\n")
    except UnicodeEncodeError:  # lone surrogates
        return False
