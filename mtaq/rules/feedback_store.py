"""SQL storage for feedback: the token secret, the mail that has tokens, and the feedback that was published.

The secret is in the rule database. The other tables are written for every message, so with SQLite they are in a file of
their own next to it. None of the tables is a migration, so that older versions can still open the database.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from datetime import datetime
from typing import Literal
from urllib.parse import quote

from sqlalchemy import text

from mtaq.rules.database import Database
from mtaq.rules.engine import sqlite_path
from mtaq.rules.suppression_store import SuppressionStore
from mtaq.rules.suppressions import Suppression
from mtaq.storage import catalogue

#: After this time, an unfinished claim counts as abandoned.
CLAIM_TIMEOUT_S = 60
_PRUNE_BATCH_SIZE = 5000

_PUT = (
    "INSERT INTO mtaq_feedback VALUES (:key, :value, :expires_at)"
    " ON CONFLICT (key) DO UPDATE SET value = excluded.value, expires_at = excluded.expires_at"
)
_GET = "SELECT value FROM mtaq_feedback WHERE key = :key AND expires_at > :now"
_PRUNE = (
    "DELETE FROM mtaq_feedback WHERE expires_at <= :now"
    " AND key IN (SELECT key FROM mtaq_feedback WHERE expires_at <= :now LIMIT :limit)"
)

ClaimResult = Literal["claimed", "busy", "published"]


class FeedbackStore:
    """Blocking access to the feedback tables. Not thread-safe; every method may raise ``StateUnavailable``."""

    def __init__(self, address: str) -> None:
        """Prepare to use the rule database at *address*."""
        path = sqlite_path(address)
        self._rules = self._entries = Database(address)
        if path is not None:
            entries_path = path.with_suffix(catalogue.FEEDBACK_DB_SUFFIX)
            self._entries = Database(f"sqlite://{quote(str(entries_path))}", migrations=())

    def close(self) -> None:
        """Close the connections."""
        self._rules.close()
        self._entries.close()

    def load_secret(self) -> bytes:
        """Return the secret, which is generated on first use."""
        with self._rules.versioned_transaction("feedback") as connection:  # one process at a time
            connection.execute(text(catalogue.FEEDBACK_SECRET.script))
            connection.execute(
                text("INSERT INTO mtaq_feedback_secret VALUES (1, :secret) ON CONFLICT DO NOTHING"),
                {"secret": secrets.token_hex(32)},
            )
            secret = connection.execute(text("SELECT secret FROM mtaq_feedback_secret")).scalar_one()
        return bytes.fromhex(secret)

    def set_up(self) -> bytes:
        """Create whatever is missing, and return the secret."""
        is_shared = self._entries is self._rules
        lock = self._rules.versioned_transaction("feedback") if is_shared else self._entries.transaction(writes=True)
        with lock as connection:
            for statement in catalogue.FEEDBACK.statements:
                connection.execute(text(statement))
        return self.load_secret()

    def put(self, values: Mapping[str, str], expires_at: int) -> None:
        """Add or replace entries. *expires_at* is a Unix time."""
        rows = [{"key": key, "value": values[key], "expires_at": expires_at} for key in sorted(values)]
        with self._entries.transaction(writes=True) as connection:
            connection.execute(text(_PUT), rows)

    def get(self, key: str, now: int) -> str | None:
        """Return the value of an unexpired entry."""
        with self._entries.transaction() as connection:
            value: str | None = connection.execute(text(_GET), {"key": key, "now": now}).scalar()
        return value

    def claim(self, key: str, now: int) -> ClaimResult:
        """Try to become the one process that publishes the feedback *key*."""
        row = {"key": key, "value": "claimed", "expires_at": now + CLAIM_TIMEOUT_S, "now": now}
        with self._entries.transaction(writes=True) as connection:
            if connection.execute(text(f"{_PUT} WHERE mtaq_feedback.expires_at <= :now"), row).rowcount:
                return "claimed"
        return "published" if self.get(key, now) == "published" else "busy"

    def prune(self, now: int) -> bool:
        """Delete a batch of expired entries, and return whether there may be more."""
        with self._entries.transaction(writes=True) as connection:
            deleted = connection.execute(text(_PRUNE), {"now": now, "limit": _PRUNE_BATCH_SIZE})
            return deleted.rowcount == _PRUNE_BATCH_SIZE

    def suppress(self, suppression: Suppression, now: datetime) -> bool:
        """See ``SuppressionStore.put_unless_present``."""
        return SuppressionStore(self._rules).put_unless_present(suppression, now=now)
