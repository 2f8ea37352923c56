"""The newest OAuth2 refresh token of each smarthost login, shared by all processes and kept across restarts.

Some providers accept a refresh token only once, so a process takes a lease on it for the duration of a request.

The tokens are rows of the shared rules table, with a ``kind`` that is not a rule type. They therefore need no schema
change, and are neither listed nor exported.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from typing import NamedTuple

from sqlalchemy import Connection, text

from mtaq.config.smarthost import OAuth2Login
from mtaq.model.times import format_time, parse_time, utc_now
from mtaq.rules.database import Database

#: The lease of a process that died ends after this long. It exceeds the timeouts of a token request.
LEASE = timedelta(seconds=45)
#: A token that has not been used for this long is deleted.
LIFETIME = timedelta(days=400)

_KIND = "refresh_tokens"
#: The update changes nothing, but locks an existing row. A version counter would make all workers recheck their mail.
_LOCK = (
    "INSERT INTO mtaq_control VALUES (:kind, :id, '{}', NULL, TRUE)"
    " ON CONFLICT (kind, id) DO UPDATE SET entry = mtaq_control.entry"
)
_SELECT = "SELECT entry FROM mtaq_control WHERE kind = :kind AND id = :id"
_UPDATE = "UPDATE mtaq_control SET entry = :entry, expires_at = :expires_at WHERE kind = :kind AND id = :id"
_DELETE_EXPIRED = "DELETE FROM mtaq_control WHERE kind = :kind AND expires_at < :now"


class StoredToken(NamedTuple):
    """A login's row.

    Attributes:
        token: ``None`` until the configured token has been replaced.
        leased_at: When a process began to use the token, formatted; ``None`` if none is using it.
    """

    token: str | None = None
    leased_at: str | None = None


class RefreshTokenStore:
    """Rotated refresh tokens in the rule database. All methods block, and may raise ``StateUnavailable``."""

    def __init__(self, database_address: str, clock: Callable[[], datetime] = utc_now) -> None:
        self._address = database_address
        self._clock = clock

    def try_lease(self, login: OAuth2Login) -> StoredToken | None:
        """Lease the login's token, and return the new row, or ``None`` if another process has the lease."""
        now = self._clock()
        with self._transaction() as connection:
            stored = _lock_and_read(connection, login)
            if stored.leased_at is not None and abs(now - parse_time(stored.leased_at)) < LEASE:
                return None
            leased = stored._replace(leased_at=format_time(now))
            _write(connection, login, leased, now)
            return leased

    def release(self, login: OAuth2Login, leased_at: str | None, new_token: str | None) -> None:
        """End the lease that began at *leased_at*, but no other, and save *new_token* if there is one."""
        now = self._clock()
        with self._transaction() as connection:
            stored = _lock_and_read(connection, login)
            other_lease = None if stored.leased_at == leased_at else stored.leased_at
            _write(connection, login, StoredToken(new_token or stored.token, other_lease), now)
            connection.execute(text(_DELETE_EXPIRED), {"kind": _KIND, "now": format_time(now)})

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[Connection]:
        """Open a transaction on a new connection; tokens are refreshed too rarely to keep one."""
        with (
            contextlib.closing(Database(self._address)) as database,
            database.transaction(writes=True) as connection,
        ):
            yield connection


def _make_id(login: OAuth2Login) -> str:
    """Identify a login by its configured token, so that configuring a new one takes effect."""
    return hashlib.sha256(json.dumps([login.token_url, login.client_id, login.refresh_token]).encode()).hexdigest()


def _lock_and_read(connection: Connection, login: OAuth2Login) -> StoredToken:
    key = {"kind": _KIND, "id": _make_id(login)}
    connection.execute(text(_LOCK), key)
    values = json.loads(connection.execute(text(_SELECT), key).scalar_one())
    return StoredToken(values.get("token"), values.get("leased_at"))


def _write(connection: Connection, login: OAuth2Login, stored: StoredToken, now: datetime) -> None:
    entry, expires_at = json.dumps(stored._asdict()), format_time(now + LIFETIME)
    connection.execute(text(_UPDATE), {"kind": _KIND, "id": _make_id(login), "entry": entry, "expires_at": expires_at})
