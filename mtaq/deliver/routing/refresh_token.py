"""Keep track of a refresh token that the provider replaces whenever it is used (RFC 6749 §6)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from functools import partial

from mtaq.config.smarthost import OAuth2Login
from mtaq.rules.blocking import run_in_thread
from mtaq.rules.database import StateUnavailable
from mtaq.rules.refresh_tokens import RefreshTokenStore

DATABASE_TIMEOUT_S = 10.0
#: How often to check whether another process has finished with the token.
LEASE_POLL_S = 0.2


class RefreshToken:
    """One process's view of a login's refresh token. While the database is unavailable, it is kept in memory.

    Args:
        on_unsaved: Called with the reason when a new token cannot be saved.

    Attributes:
        value: The token to present; ``None`` for the client credentials grant.
        is_unsaved: Whether a restart would lose the token.
    """

    def __init__(self, login: OAuth2Login, store: RefreshTokenStore | None, on_unsaved: Callable[[str], None]) -> None:
        self.value = login.refresh_token
        self.is_unsaved = False
        self._login = login
        self._store = store if login.refresh_token is not None else None
        self._on_unsaved = on_unsaved
        self._stored_value: str | None = None

    def replace(self, value: str) -> None:
        """Switch to the token that came with an access token."""
        if self.value is not None and value != self.value:
            self.value, self.is_unsaved = value, self._store is not None

    def handle_rejection(self) -> None:
        """Alternate between the configured and the stored token, since either may still be valid."""
        configured_value = self._login.refresh_token
        self.value = (self._stored_value or self.value) if self.value == configured_value else configured_value
        self.is_unsaved = False

    @contextlib.asynccontextmanager
    async def lease(self) -> AsyncIterator[None]:
        """Load the newest token, keep other processes from using it during the block, and save its replacement."""
        if self._store is None:
            yield
            return
        leased_at = None
        with contextlib.suppress(StateUnavailable, TimeoutError):
            leased_at = await self._load(self._store)
        try:
            yield
        finally:
            await self._save(self._store, leased_at)

    async def _load(self, store: RefreshTokenStore) -> str | None:
        """Wait for the lease, load the token, and return the time that identifies the lease."""
        try_lease = partial(store.try_lease, self._login)
        while (stored := await run_in_thread(try_lease, timeout_s=DATABASE_TIMEOUT_S)) is None:  # noqa: ASYNC110
            await asyncio.sleep(LEASE_POLL_S)
        if stored.token not in (None, self._stored_value):  # replaced by another process
            self.value = self._stored_value = stored.token
            self.is_unsaved = False
        return stored.leased_at

    async def _save(self, store: RefreshTokenStore, leased_at: str | None) -> None:
        new_value = self.value if self.is_unsaved else None
        try:
            await run_in_thread(partial(store.release, self._login, leased_at, new_value), timeout_s=DATABASE_TIMEOUT_S)
        except (StateUnavailable, TimeoutError) as error:
            if self.is_unsaved:
                self._on_unsaved(str(error) or "the rule database did not respond")
        else:
            self._stored_value, self.is_unsaved = new_value or self._stored_value, False
