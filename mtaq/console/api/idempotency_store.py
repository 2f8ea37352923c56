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
import time
from collections import OrderedDict
from pathlib import Path
from typing import NamedTuple, Protocol

from mtaq.cluster.api_requests import EarlierRequest, LocalRequest
from mtaq.console.problems import FieldError
from mtaq.limits.lru import lru_put
from mtaq.localdb.group_commit import DiskError
from mtaq.localdb.local_store import LocalStore, StoreSpec
from mtaq.storage import catalogue

#: The oldest requests are evicted beyond this number.
MAX_REQUESTS = 100_000
#: Responses that contain a new token are kept only in memory.
MAX_SECRET_RESPONSES = 100
IDEMPOTENCY_HEADER = "Idempotency-Key"

_PRUNE_INTERVAL_S = 2.0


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
        lru_put(self._bodies, request_id, (redacted_body, response.body), max_size=MAX_SECRET_RESPONSES)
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
    """The ``RequestStore`` of a single host. Its file is created on first use."""

    def __init__(self, path: Path, *, ttl_s: int) -> None:
        self._ttl_s = ttl_s
        self._running_request_ids: set[bytes] = set()
        self._secret_responses = SecretResponses()
        self._store = LocalStore(
            StoreSpec(
                name="API requests", path=path, database=catalogue.API_REQUESTS_DB, timeout_s=15.0,
                prune=self._prune, prune_interval_s=_PRUNE_INTERVAL_S, erases=True,
            )
        )  # fmt: skip

    async def run(self) -> None:
        """Keep an existing file open until cancelled, so that expired responses are erased."""
        try:
            if self._store.exists():
                with contextlib.suppress(DiskError):  # the next request tries again, and reports it
                    await self._store.open()
            await asyncio.Event().wait()
        finally:
            await self._store.close()

    async def begin(self, request_id: bytes, content: bytes, legacy_id: bytes | None = None) -> StoredResponse | None:
        """Mark a request as started, or return its stored response.

        Args:
            request_id: A hash of the caller, URL and idempotency key.
            content: The request body.
            legacy_id: The ID under which an older version would have stored this exact request.

        Raises:
            FieldError: The key was used with another body, the earlier outcome is unknown, or storage failed.
        """
        digest, now = hashlib.sha256(content).digest(), int(time.time())

        def find_or_insert(db: sqlite3.Connection) -> tuple[bytes, int | None, bytes | None] | None:
            db.execute("DELETE FROM requests WHERE name = ? AND ends_at <= ?", (request_id, now))
            rename_sql = "UPDATE OR IGNORE requests SET name = ?, content = ? WHERE name = ? AND ends_at > ?"
            db.execute(rename_sql, (request_id, digest, legacy_id, now))
            if row := db.execute(
                "SELECT content, status, answer FROM requests WHERE name = ?", [request_id]
            ).fetchone():
                return row[0], row[1], row[2]
            insert_sql = "INSERT INTO requests (name, content, ends_at) VALUES (?, ?, ?)"
            number = db.execute(insert_sql, (request_id, digest, now + self._ttl_s)).lastrowid or 0
            db.execute("DELETE FROM requests WHERE number <= ?", (number - MAX_REQUESTS,))
            return None

        try:
            row = await self._store.write(find_or_insert)
        except DiskError as error:
            raise make_storage_error(error) from error
        if row is None:
            self._running_request_ids.add(request_id)
            return None
        earlier_request = EarlierRequest(*row, is_running=request_id in self._running_request_ids)
        return self._secret_responses.restore(request_id, replay_response(earlier_request, digest))

    async def finish(self, request_id: bytes, response: StoredResponse) -> None:
        """Store the response to a request."""
        statement = "UPDATE requests SET status = ?, answer = ? WHERE name = ?"
        await self._end_request(request_id, statement, *self._secret_responses.redact(request_id, response))

    async def discard(self, request_id: bytes) -> None:
        """Discard a failed request so that it can be retried."""
        await self._end_request(request_id, "DELETE FROM requests WHERE name = ?")

    async def list_requests(self, after_id: bytes, limit: int) -> list[LocalRequest]:
        """Return a page of the unexpired requests, ordered by ID.

        Raises:
            DiskError: The file cannot be read.
        """
        if not self._store.exists():
            return []
        query = (
            "SELECT name, content, ends_at - :now, status, answer FROM requests"
            " WHERE name > :id AND ends_at > :now ORDER BY name LIMIT :limit"
        )
        parameters = {"id": after_id, "now": int(time.time()), "limit": limit}
        return await self._store.read(lambda db: [LocalRequest(*row) for row in db.execute(query, parameters)])

    async def _end_request(self, request_id: bytes, statement: str, *values: object) -> None:
        with contextlib.suppress(DiskError):  # the request has run, so respond anyway
            await self._store.write(lambda db: db.execute(statement, (*values, request_id)).rowcount)
        self._running_request_ids.discard(request_id)

    def _prune(self, db: sqlite3.Connection) -> int:
        rows = db.execute("DELETE FROM requests WHERE ends_at <= ? RETURNING name", (int(time.time()),)).fetchall()
        for (request_id,) in rows:
            self._secret_responses.forget(request_id)
        return len(rows)
