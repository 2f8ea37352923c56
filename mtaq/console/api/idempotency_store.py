"""Storage for API requests that have an ``Idempotency-Key``, so that each runs only once.

The key is stored before the request runs and the response afterwards; retries get that response. If the process dies in
between, the outcome is unknown and retries get a 409. Rejected requests may be retried.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import sqlite3
import threading
import time
from collections import OrderedDict
from pathlib import Path
from typing import NamedTuple, Protocol

from mtaq.cluster.api_requests import EarlierRequest, LocalRequest
from mtaq.console.problems import FieldError
from mtaq.localdb.temp_files import choose_temp_store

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


class RequestStore(Protocol):
    """Storage for idempotent API requests: either a local file or the cluster's database."""

    async def begin(self, request_id: bytes, content: bytes, legacy_id: bytes | None = None) -> StoredResponse | None:
        """See ``IdempotencyStore.begin``."""

    async def finish(self, request_id: bytes, response: StoredResponse) -> None:
        """Store the response to a request."""

    async def discard(self, request_id: bytes) -> None:
        """Discard a failed request so that it can be retried."""


class SecretResponses:
    """An in-memory store for responses that contain a new API token, so that the token is never written to disk."""

    def __init__(self) -> None:
        self._bodies: OrderedDict[bytes, tuple[bytes, bytes]] = OrderedDict()  # (redacted, original)

    def redact(self, request_id: bytes, response: StoredResponse) -> StoredResponse:
        """Return the response with its API token removed, so that it is safe to store."""
        payload = json.loads(response.body)
        if not isinstance(payload, dict) or not payload.get("token"):
            return response
        redacted_body = json.dumps(payload | {"token": None}).encode()
        self._bodies[request_id] = redacted_body, response.body
        while len(self._bodies) > MAX_SECRET_RESPONSES:
            self._bodies.popitem(last=False)
        return response._replace(body=redacted_body)

    def restore(self, request_id: bytes, response: StoredResponse) -> StoredResponse:
        """Put the API token back into a redacted response, if this process still has it in memory."""
        redacted_body, original_body = self._bodies.get(request_id, (None, b""))
        return response._replace(body=original_body) if redacted_body == response.body else response

    def forget(self, request_id: bytes) -> None:
        """Drop the token of an expired request."""
        self._bodies.pop(request_id, None)


def replay_response(earlier_request: EarlierRequest, digest: bytes) -> StoredResponse:
    """Return the stored response for a retried request. *digest* is the hash of the retry's body.

    Raises:
        FieldError: The key was used with another body, or the earlier request has no response.
    """
    if earlier_request.digest != digest:
        raise FieldError(IDEMPOTENCY_HEADER, "This key was already used for a different request. Use a new key.")
    if earlier_request.status is not None and earlier_request.response is not None:
        return StoredResponse(earlier_request.status, earlier_request.response)
    if earlier_request.is_running:
        raise FieldError(IDEMPOTENCY_HEADER, "The same request is still in progress. Retry to get its response.", 409)
    raise FieldError(
        IDEMPOTENCY_HEADER,
        "The console was restarted during this request, so the request may have completed. Check before retrying "
        "with a new key.",
        409,
    )


def make_storage_error(error: Exception) -> FieldError:
    """Return the error for a request whose key cannot be stored."""
    text = f"The request was not run: its idempotency key cannot be stored ({error}). Try again later."
    return FieldError(IDEMPOTENCY_HEADER, text, 503)


class IdempotencyStore:
    """A thread-safe store of this host's started and completed requests. Calls block briefly."""

    def __init__(self, path: Path, *, ttl_s: int) -> None:
        """Set up the store. Its file is created on first use, and idempotency keys expire after *ttl_s* seconds."""
        self._path = path
        self._ttl_s = ttl_s
        self._db: sqlite3.Connection | None = None
        self._running_request_ids: set[bytes] = set()
        self._secret_responses = SecretResponses()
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
                    rename_sql = "UPDATE OR IGNORE requests SET name = ?, content = ? WHERE name = ?"
                    self._connection().execute(rename_sql, (request_id, digest, legacy_id))
                return self._begin(request_id, digest, int(time.time()))
        except sqlite3.Error as error:
            raise make_storage_error(error) from error

    def _begin(self, request_id: bytes, digest: bytes, now: int) -> StoredResponse | None:
        db = self._connection()
        self._delete_expired(now)
        insert_cursor = db.execute(
            "INSERT OR IGNORE INTO requests (name, content, ends_at) VALUES (?, ?, ?)",
            (request_id, digest, now + self._ttl_s),
        )
        if insert_cursor.rowcount:
            db.execute("DELETE FROM requests WHERE number <= ?", ((insert_cursor.lastrowid or 0) - MAX_REQUESTS,))
            self._running_request_ids.add(request_id)
            return None
        stored_digest, status, response = db.execute(
            "SELECT content, status, answer FROM requests WHERE name = ?", (request_id,)
        ).fetchone()
        earlier_request = EarlierRequest(
            stored_digest, status, response, is_running=request_id in self._running_request_ids
        )
        return self._secret_responses.restore(request_id, replay_response(earlier_request, digest))

    def finish(self, request_id: bytes, response: StoredResponse) -> None:
        """Store the response to a request."""
        with self._lock, contextlib.suppress(sqlite3.Error):  # the request succeeded, so respond anyway
            self._running_request_ids.discard(request_id)
            statement = "UPDATE requests SET status = ?, answer = ? WHERE name = ?"
            self._connection().execute(statement, (*self._secret_responses.redact(request_id, response), request_id))

    def discard(self, request_id: bytes) -> None:
        """Discard a failed request so that it can be retried."""
        with self._lock, contextlib.suppress(sqlite3.Error):
            self._running_request_ids.discard(request_id)
            self._connection().execute("DELETE FROM requests WHERE name = ?", (request_id,))

    def list_requests(self, after_id: bytes, limit: int) -> list[LocalRequest]:
        """Return a page of the unexpired requests, ordered by ID.

        Raises:
            sqlite3.Error: The file cannot be read.
        """
        query = (
            "SELECT name, content, ends_at - :now, status, answer FROM requests"
            " WHERE name > :id AND ends_at > :now ORDER BY name LIMIT :limit"
        )
        with self._lock:
            if not self._path.exists():
                return []
            rows = self._connection().execute(query, {"id": after_id, "now": int(time.time()), "limit": limit})
            return [LocalRequest(*row) for row in rows]

    def delete_expired(self) -> None:
        """Delete the requests older than the TTL, whose responses may contain addresses. Never raises."""
        with self._lock, contextlib.suppress(sqlite3.Error):
            if self._path.exists() and self._delete_expired(int(time.time())):
                self._connection().execute("PRAGMA wal_checkpoint(TRUNCATE)")

    def _delete_expired(self, now: int) -> int:
        expired_rows = (
            self._connection().execute("DELETE FROM requests WHERE ends_at <= ? RETURNING name", (now,)).fetchall()
        )
        for (request_id,) in expired_rows:
            self._secret_responses.forget(request_id)
        return len(expired_rows)

    def _connection(self) -> sqlite3.Connection:
        if self._db is None:
            self._db = sqlite3.connect(self._path, isolation_level=None, check_same_thread=False)
            self._db.executescript(f"PRAGMA {choose_temp_store()}; {_SCHEMA}")
        return self._db


class LocalRequests:
    """The ``RequestStore`` of a single host, which calls an ``IdempotencyStore`` in a thread."""

    def __init__(self, store: IdempotencyStore) -> None:
        self._store = store

    async def begin(self, request_id: bytes, content: bytes, legacy_id: bytes | None = None) -> StoredResponse | None:
        """See ``IdempotencyStore.begin``."""
        return await asyncio.to_thread(self._store.begin, request_id, content, legacy_id)

    async def finish(self, request_id: bytes, response: StoredResponse) -> None:
        """Store the response to a request."""
        await asyncio.to_thread(self._store.finish, request_id, response)

    async def discard(self, request_id: bytes) -> None:
        """Discard a failed request so that it can be retried."""
        await asyncio.to_thread(self._store.discard, request_id)
