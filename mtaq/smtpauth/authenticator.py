"""Authenticate users against the ``smtp-auth`` backends, in order.

The first backend to accept wins. If none accepts and at least one was unavailable, the result is a temporary failure.
Each backend has a timeout and a concurrency limit, and its errors go to ``on_unavailable`` instead of being raised. The
session delays and counts failed logins.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import NamedTuple

from mtaq.model.login import LoginVerdict
from mtaq.smtp.scram import ScramKeys
from mtaq.smtpauth.backend import TIMEOUT_S, Backend
from mtaq.smtpauth.hardcoded import Hardcoded
from mtaq.smtpauth.recent import RecentlyAccepted

#: How long successful logins are cached. An old password keeps working for this long after a change.
REMEMBER_S = 60.0
_MOST_REMEMBERED = 10_000
_MAX_USER_BYTES = 255
_MAX_PASSWORD_BYTES = 1024


class FormAnswer(NamedTuple):
    """The result from one backend.

    Attributes:
        verdict: Accepted, rejected or unavailable.
        reason: Why the backend was unavailable, safe to log; otherwise empty.
    """

    verdict: LoginVerdict
    reason: str = ""


class Form:
    """A backend with a timeout and a concurrency limit.

    Attributes:
        name: The backend URL without secrets.
    """

    def __init__(self, backend: Backend, *, timeout_s: float = TIMEOUT_S) -> None:
        self.name = backend.name
        self.backend = backend
        self._room = asyncio.Semaphore(backend.at_once)
        self._timeout_s = timeout_s

    async def ask(self, user: str, password: str, client_ip: str) -> FormAnswer:
        """Check a well-formed login. The timeout includes waiting for a slot. Never raises."""
        try:
            async with asyncio.timeout(self._timeout_s) as limit, self._room:
                return FormAnswer(await self.backend.check(user, password, client_ip))
        except OSError as error:
            silent = isinstance(error, TimeoutError) and (limit.expired() or not str(error))
            return FormAnswer(LoginVerdict.UNAVAILABLE, "no answer in time" if silent else str(error))
        except Exception as error:  # the exception text may contain credentials
            return FormAnswer(LoginVerdict.UNAVAILABLE, f"internal error: {type(error).__name__}")


class Authenticator:
    """Authenticates the users of one port."""

    def __init__(
        self,
        backends: Sequence[Backend],
        *,
        clock: Callable[[], float],
        on_unavailable: Callable[[str, str], None],
        timeout_s: float = TIMEOUT_S,
        remember_s: float = REMEMBER_S,
    ) -> None:
        """Use *backends* in order.

        Args:
            clock: A monotonic clock, in seconds.
            on_unavailable: Called with the backend name and reason when a backend fails.
            timeout_s: The timeout for each backend.
            cache_ttl_s: How long a successful login is cached.
        """
        self.forms = tuple(Form(backend, timeout_s=timeout_s) for backend in backends)
        self._hardcoded = [backend for backend in backends if isinstance(backend, Hardcoded)]
        self._recent = RecentlyAccepted(keep_s=remember_s, most=_MOST_REMEMBERED)
        self._clock = clock
        self._on_unavailable = on_unavailable

    @property
    def knows_passwords(self) -> bool:
        """Whether every backend supports SCRAM.

        Clients pick the strongest advertised mechanism and do not fall back, so partial support would lock out the
        other backends' users.
        """
        return len(self._hardcoded) == len(self.forms) > 0

    async def check(self, user: str, password: str, *, client_ip: str) -> LoginVerdict:
        """Verify credentials, rejecting malformed ones without calling a backend. Never raises."""
        if not may_be_asked(user, password):
            return LoginVerdict.REFUSED
        key = self._recent.key_of(user, password, client_ip)
        if self._recent.holds(key, now_s=self._clock()):
            return LoginVerdict.ACCEPTED
        verdict = LoginVerdict.REFUSED
        for form in self.forms:
            answer = await form.ask(user, password, client_ip)
            if answer.verdict is LoginVerdict.ACCEPTED:
                self._recent.add(key, now_s=self._clock())
                return LoginVerdict.ACCEPTED
            if answer.verdict is LoginVerdict.UNAVAILABLE:
                self._on_unavailable(form.name, answer.reason)
                verdict = LoginVerdict.UNAVAILABLE
        return verdict

    async def scram_keys(self, user: str) -> ScramKeys | None:
        """Return the SCRAM keys for the SASLprep-normalized *user*, or ``None`` if unknown."""
        found = [await backend.scram_keys(user) for backend in self._hardcoded]  # query all, to equalize timing
        return next((keys for keys in found if keys is not None), None)

    async def close(self) -> None:
        """Close all backends."""
        for form in self.forms:
            await form.backend.close()


def may_be_asked(user: str, password: str) -> bool:
    """Return whether both values are non-empty, within the length limits, and free of NUL, CR and LF."""
    return _is_plain(user, _MAX_USER_BYTES) and _is_plain(password, _MAX_PASSWORD_BYTES)


def _is_plain(text: str, most_bytes: int) -> bool:
    try:
        return 0 < len(text.encode()) <= most_bytes and not set(text) & set("\0\r\n")
    except UnicodeEncodeError:  # lone surrogates
        return False
