"""Storage for API requests that have an ``Idempotency-Key``, so that each runs only once.

The key is stored before the request runs and the response afterwards; retries get that response. If the process dies in
between, the outcome is unknown and retries get a 409. Rejected requests may be retried.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import sqlite3
import threading
import time
from collections import OrderedDict
from pathlib import Path
from typing import NamedTuple

from mtaq.console.problems import FieldError

#: The oldest requests are evicted beyond this number.
MOST_KEPT = 100_000
#: Responses that contain a new token are kept only in memory.
MOST_SECRET = 100
FIELD = "Idempotency-Key"

_SCHEMA = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS requests (
  number INTEGER PRIMARY KEY, name BLOB UNIQUE NOT NULL, content BLOB NOT NULL, ends_at INTEGER NOT NULL,
  status INTEGER, answer BLOB
);
"""


class GivenAnswer(NamedTuple):
    """The saved response to a request."""

    status: int
    body: bytes


class OnceOnly:
    """A thread-safe store of started and completed requests. Calls block briefly."""

    def __init__(self, path: Path, *, lasts_s: int) -> None:
        """Initialize. The file at *path* is created on first use, and keys expire after *ttl_s*."""
        self._path = path
        self._lasts_s = lasts_s
        self._db: sqlite3.Connection | None = None
        self._running: set[bytes] = set()
        self._secret: OrderedDict[bytes, bytes] = OrderedDict()
        self._lock = threading.Lock()

    def begin(self, name: bytes, content: bytes, legacy_name: bytes | None = None) -> GivenAnswer | None:
        """Mark a request as started, or return its stored response.

        Args:
            request_id: A hash of the caller, URL and idempotency key.
            content: The request body.
            legacy_id: The ID under which an older version would have stored this exact request.

        Raises:
            FieldError: The key was used with another body, the earlier outcome is unknown, or storage failed.
        """
        digest = hashlib.sha256(content).digest()
        try:
            with self._lock:
                if legacy_name is not None:
                    rename = "UPDATE OR IGNORE requests SET name = ?, content = ? WHERE name = ?"
                    self._opened().execute(rename, (name, digest, legacy_name))
                return self._begin(name, digest, int(time.time()))
        except sqlite3.Error as error:
            text = f"Nothing was done: the idempotency key cannot be stored ({error}). Try again later."
            raise FieldError(FIELD, text, 503) from error

    def _begin(self, name: bytes, digest: bytes, now: int) -> GivenAnswer | None:
        db = self._opened()
        db.execute("DELETE FROM requests WHERE name = ? AND ends_at <= ?", (name, now))
        made = db.execute(
            "INSERT OR IGNORE INTO requests (name, content, ends_at) VALUES (?, ?, ?)",
            (name, digest, now + self._lasts_s),
        )
        if made.rowcount:
            db.execute("DELETE FROM requests WHERE number <= ?", ((made.lastrowid or 0) - MOST_KEPT,))
            self._running.add(name)
            return None
        said, status, answer = db.execute(
            "SELECT content, status, answer FROM requests WHERE name = ?", (name,)
        ).fetchone()
        if said != digest:
            raise FieldError(FIELD, "This key was used for another request. Use a new key for each request.")
        if status is not None:
            return GivenAnswer(status, self._secret.get(name, answer))
        if name in self._running:
            raise FieldError(FIELD, "The same request is still in progress. Retry to get its response.", 409)
        raise FieldError(
            FIELD,
            "The console was restarted during this request, so it may have completed. Check before retrying "
            "with a new key.",
            409,
        )

    def end(self, name: bytes, answer: GivenAnswer) -> None:
        """Store the response to a request."""
        kept = answer.body
        with self._lock, contextlib.suppress(sqlite3.Error):  # the request succeeded, so respond anyway
            self._running.discard(name)
            said = json.loads(kept)
            if isinstance(said, dict) and said.get("token"):
                self._secret[name] = answer.body
                while len(self._secret) > MOST_SECRET:
                    self._secret.popitem(last=False)
                kept = json.dumps(said | {"token": None}).encode()
            statement = "UPDATE requests SET status = ?, answer = ? WHERE name = ?"
            self._opened().execute(statement, (answer.status, kept, name))

    def forget(self, name: bytes) -> None:
        """Discard a failed request so that it can be retried."""
        with self._lock, contextlib.suppress(sqlite3.Error):
            self._running.discard(name)
            self._opened().execute("DELETE FROM requests WHERE name = ?", (name,))

    def _opened(self) -> sqlite3.Connection:
        if self._db is None:
            self._db = sqlite3.connect(self._path, isolation_level=None, check_same_thread=False)
            self._db.executescript(_SCHEMA)
        return self._db
