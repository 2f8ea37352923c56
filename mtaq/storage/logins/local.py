"""Failed logins beyond a service's own counters. ``mtaq.storage.logins.shared`` counts them across hosts."""

from __future__ import annotations

from typing import NamedTuple


class FailureCounts(NamedTuple):
    """A client's failed logins within the window.

    Attributes:
        for_user: Failures with one username.
        distinct: The number of different username and password pairs that failed.
    """

    for_user: int = 0
    distinct: int = 0


class LoginFailureStore:
    """A lower bound on a client's failed logins; callers use their own count if that is higher.

    On a single host their count is complete, so this class stores nothing.
    """

    def start(self) -> None:
        """Start deleting expired failures."""

    async def close(self) -> None:
        """Stop deleting expired failures."""

    async def count(self, client: bytes, user: str = "") -> FailureCounts:
        """Return a client's recent failed login counts."""
        return FailureCounts()

    async def add(self, client: bytes, user: str = "", password: str = "") -> FailureCounts:
        """Record a failure, and return the new counts."""
        return FailureCounts()
