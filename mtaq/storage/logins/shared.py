"""Failed logins, counted across all hosts. Callers also count locally, which covers database outages.

Hosts have no secret in common, so usernames and passwords are stored as hashes that are too short to confirm a guess.
The hashes only need to distinguish the few failed attempts of one client.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import NamedTuple

from mtaq.runtime.tasks import BackgroundTasks
from mtaq.storage import catalogue
from mtaq.storage.logins.local import FailureCounts, LoginFailureStore
from mtaq.storage.postgresql.batcher import Batcher
from mtaq.storage.postgresql.database import DatabaseUnavailable, SharedDatabase
from mtaq.storage.postgresql.expiry import keep_deleting_expired

#: The longest that a login waits for the database.
TIMEOUT_S = 2.0
_USER_HASH_BYTES, _PASSWORD_HASH_BYTES = 3, 2

_INSERT = """
INSERT INTO mtaq_login_failures
SELECT *, now() + make_interval(secs => %s) FROM unnest(%b::bytea[], %b::bytea[], %b::bytea[])"""
_SELECT = """
SELECT client, user_hash, password_hash FROM mtaq_login_failures
WHERE client = ANY(%b::bytea[]) AND expires_at > now()"""


class _Login(NamedTuple):
    client: bytes
    user_hash: bytes
    failed_password_hash: bytes | None


class SharedLoginFailures(LoginFailureStore):
    """Counts one service's failed logins in the last *window_s* seconds. Counts are 0 during a database outage."""

    def __init__(self, database: SharedDatabase, service: str, *, window_s: float) -> None:
        self._database = database
        self._prefix = f"{service} ".encode()
        self._window_s = window_s
        self._tasks = BackgroundTasks()
        self._batcher = Batcher(self._record_and_count, timeout_s=TIMEOUT_S)
        database.add_schema(*catalogue.CLUSTER_LOGINS.statements)

    def start(self) -> None:
        """Start deleting expired failures."""
        self._tasks.keep_running(lambda: keep_deleting_expired(self._database, "mtaq_login_failures"))

    async def close(self) -> None:
        """Stop deleting expired failures."""
        await self._tasks.stop()

    async def count(self, client: bytes, user: str = "") -> FailureCounts:
        """Return a client's recent failed login counts, across all hosts."""
        return await self._submit(client, user, None)

    async def add(self, client: bytes, user: str = "", password: str = "") -> FailureCounts:
        """Record a failure, and return the new counts."""
        return await self._submit(client, user, _hash(client, f"{user}\0{password}", _PASSWORD_HASH_BYTES))

    async def _submit(self, client: bytes, user: str, failed_password_hash: bytes | None) -> FailureCounts:
        client_hash = hashlib.sha256(self._prefix + client).digest()[:16]
        try:
            return await self._batcher.submit(
                _Login(client_hash, _hash(client, user, _USER_HASH_BYTES), failed_password_hash)
            )
        except DatabaseUnavailable:
            return FailureCounts()

    async def _record_and_count(self, logins: Sequence[_Login]) -> list[FailureCounts]:
        """Record a failure, then count in a separate statement, to include simultaneous failures on other hosts."""
        if failed_logins := [login for login in logins if login.failed_password_hash is not None]:
            await self._database.query(_INSERT, [self._window_s, *map(list, zip(*failed_logins, strict=True))])
        failures: dict[bytes, list[tuple[bytes, bytes]]] = {login.client: [] for login in logins}
        for client, user_hash, password_hash in await self._database.query(_SELECT, [list(failures)]):
            failures[client].append((user_hash, password_hash))
        return [
            FailureCounts(
                for_user=sum(user_hash == login.user_hash for user_hash, _ in failures[login.client]),
                distinct=len(set(failures[login.client])),
            )
            for login in logins
        ]


def _hash(client: bytes, text: str, size_bytes: int) -> bytes:
    return hashlib.sha256(client + text.encode(errors="replace")).digest()[:size_bytes]
