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
MAX_REQUESTS = 100_000
#: Responses that contain a new token are kept only in memory.
MAX_SECRET_RESPONSES = 100
IDEMPOTENCY_HEADER = "Idempotency-Key"

_SCHEMA = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
PRAGMA secure_delete = ON;
CREATE TABLE IF NOT EXISTS requests (
  number INTEGER PRIMARY KEY, name BLOB UNIQUE NOT NULL, content BLOB NOT NULL, ends_at INTEGER NOT NULL,
  status INTEGER, answer BLOB
);
CREATE INDEX IF NOT EXISTS by_expiry ON requests (ends_at);
"""


class StoredResponse(NamedTuple):
    """The saved response to a request."""

    status: int
    body: bytes


class IdempotencyStore:
    """A thread-safe store of started and completed requests. Calls block briefly."""

    def __init__(self, path: Path, *, ttl_s: int) -> None:
        """Initialize. The file at *path* is created on first use, and keys expire after *ttl_s*."""
        self._path = path
        self._ttl_s = ttl_s
        self._db: sqlite3.Connection | None = None
        self._running: set[bytes] = set()
        self._secret_responses: OrderedDict[bytes, bytes] = OrderedDict()
        self._lock = threading.Lock()

    def begin(self, request_id: bytes, content: bytes, legacy_id: bytes | None = None) -> StoredResponse | None:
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
                if legacy_id is not None:
                    rename = "UPDATE OR IGNORE requests SET name = ?, content = ? WHERE name = ?"
                    self._connection().execute(rename, (request_id, digest, legacy_id))
                return self._begin(request_id, digest, int(time.time()))
        except sqlite3.Error as error:
            text = f"Nothing was done: the idempotency key cannot be stored ({error}). Try again later."
            raise FieldError(IDEMPOTENCY_HEADER, text, 503) from error

    def _begin(self, request_id: bytes, digest: bytes, now: int) -> StoredResponse | None:
        db = self._connection()
        self._delete_expired(now)
        inserted = db.execute(
            "INSERT OR IGNORE INTO requests (name, content, ends_at) VALUES (?, ?, ?)",
            (request_id, digest, now + self._ttl_s),
        )
        if inserted.rowcount:
            db.execute("DELETE FROM requests WHERE number <= ?", ((inserted.lastrowid or 0) - MAX_REQUESTS,))
            self._running.add(request_id)
            return None
        stored_digest, status, response = db.execute(
            "SELECT content, status, answer FROM requests WHERE name = ?", (request_id,)
        ).fetchone()
        if stored_digest != digest:
            raise FieldError(
                IDEMPOTENCY_HEADER, "This key was used for another request. Use a new key for each request."
            )
        if status is not None:
            return StoredResponse(status, self._secret_responses.get(request_id, response))
        if request_id in self._running:
            raise FieldError(
                IDEMPOTENCY_HEADER, "The same request is still in progress. Retry to get its response.", 409
            )
        raise FieldError(
            IDEMPOTENCY_HEADER,
            "The console was restarted during this request, so it may have completed. Check before retrying "
            "with a new key.",
            409,
        )

    def finish(self, request_id: bytes, response: StoredResponse) -> None:
        """Store the response to a request."""
        stored_body = response.body
        with self._lock, contextlib.suppress(sqlite3.Error):  # the request succeeded, so respond anyway
            self._running.discard(request_id)
            payload = json.loads(stored_body)
            if isinstance(payload, dict) and payload.get("token"):
                self._secret_responses[request_id] = response.body
                while len(self._secret_responses) > MAX_SECRET_RESPONSES:
                    self._secret_responses.popitem(last=False)
                stored_body = json.dumps(payload | {"token": None}).encode()
            statement = "UPDATE requests SET status = ?, answer = ? WHERE name = ?"
            self._connection().execute(statement, (response.status, stored_body, request_id))

    def discard(self, request_id: bytes) -> None:
        """Discard a failed request so that it can be retried."""
        with self._lock, contextlib.suppress(sqlite3.Error):
            self._running.discard(request_id)
            self._connection().execute("DELETE FROM requests WHERE name = ?", (request_id,))

    def delete_expired(self) -> None:
        """Delete the requests older than the TTL, whose responses may contain addresses. Never raises."""
        with self._lock, contextlib.suppress(sqlite3.Error):
            if self._path.exists() and self._delete_expired(int(time.time())):
                self._connection().execute("PRAGMA wal_checkpoint(TRUNCATE)")

    def _delete_expired(self, now: int) -> int:
        expired = (
            self._connection().execute("DELETE FROM requests WHERE ends_at <= ? RETURNING name", (now,)).fetchall()
        )
        for (request_id,) in expired:
            self._secret_responses.pop(request_id, None)
        return len(expired)

    def _connection(self) -> sqlite3.Connection:
        if self._db is None:
            self._db = sqlite3.connect(self._path, isolation_level=None, check_same_thread=False)
            self._db.executescript(_SCHEMA)
        return self._db
