"""The interface of authentication backends."""

from __future__ import annotations

from typing import Protocol

from mtaq.model.login import AuthVerdict

TIMEOUT_S = 10.0
"""The timeout for a backend, including waiting for a slot."""


class Backend(Protocol):
    """An ``smtp-auth`` backend."""

    @property
    def name(self) -> str:
        """The backend URL without secrets."""

    @property
    def max_concurrency(self) -> int:
        """The maximum number of concurrent checks."""

    async def check(self, user: str, password: str, client_ip: str) -> AuthVerdict:
        """Verify credentials.

        Args:
            user: 1 to 255 bytes of UTF-8, without NUL, CR or LF.
            password: The same, but up to 1024 bytes.

        Raises:
            OSError: The backend is unavailable. The message must not contain the password. Any other exception is
                a bug and is handled the same way.
        """

    async def close(self) -> None:
        """Release the backend's resources."""
