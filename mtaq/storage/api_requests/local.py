"""Storage for API requests that have an ``Idempotency-Key``, so that each runs only once.

The key is stored before the request runs and the response afterwards; retries get that response. If the process dies in
between, the outcome is unknown and retries get a 409. Rejected requests may be retried.

``mtaq.storage.api_requests.shared`` extends this store to several hosts.
"""

from __future__ import annotations

import contextlib
import json
import sqlite3
import time
from collections import OrderedDict
from pathlib import Path
from typing import NamedTuple

from mtaq.limits.lru import lru_put
from mtaq.runtime.tasks import BackgroundTasks
from mtaq.storage import catalogue
from mtaq.storage.sqlite.group_commit import DiskError
from mtaq.storage.sqlite.local_store import LocalStore, StoreSpec

#: The oldest requests are evicted beyond this number.
MAX_REQUESTS = 100_000
#: Responses that contain a new token are kept only in memory.
MAX_SECRET_RESPONSES = 100

_PRUNE_INTERVAL_S = 2.0


class StoredResponse(NamedTuple):
    """The saved response to a request."""

    status: int
    body: bytes


class EarlierRequest(NamedTuple):
    """An earlier API request with the same key. *status* and *response* are ``None`` until it completes."""

    digest: bytes
    status: int | None
    response: bytes | None
    is_running: bool


class LocalRequest(NamedTuple):
    """A request read from a console's local store. It expires in *ttl_s* seconds."""

    id: bytes
    digest: bytes
    ttl_s: int
    status: int | None
    response: bytes | None


class _SecretResponses:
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

    def restore(self, request_id: bytes, request: EarlierRequest) -> EarlierRequest:
        """Put the API token back into a redacted response, if this process still has it in memory."""
        redacted_body, original_body = self._bodies.get(request_id, (b"", b""))
        return request._replace(response=original_body) if redacted_body == request.response else request

    def forget(self, request_id: bytes) -> None:
        """Drop the token of an expired request."""
        self._bodies.pop(request_id, None)


class RequestStore:
    """One console's access to the API requests. Its file is created on first use."""

    def __init__(self, data_directory: Path, *, ttl_s: int) -> None:
        self._tasks = BackgroundTasks()
        self._ttl_s = ttl_s
        self._running_request_ids: set[bytes] = set()
        self._secret_responses = _SecretResponses()
        self._store = LocalStore(
            StoreSpec(
                name="API requests", path=data_directory / catalogue.API_REQUESTS_DB,
                database=catalogue.API_REQUESTS_DB, timeout_s=15.0,
                prune=self._prune, prune_interval_s=_PRUNE_INTERVAL_S, erases=True,
            )
        )  # fmt: skip

    def start(self) -> None:
        """Open the file if it exists, so that expired responses are erased."""
        self._tasks.keep_running(self._open_existing)

    async def close(self) -> None:
        """Stop the background tasks and close the file."""
        await self._tasks.stop()
        await self._store.close()

    async def begin(self, request_id: bytes, digest: bytes, legacy_id: bytes | None = None) -> EarlierRequest | None:
        """Mark a request as started, or return the earlier request with the same ID.

        Args:
            request_id: A hash of the caller, URL and idempotency key.
            digest: A hash of the request body.
            legacy_id: The ID under which an older version would have stored this exact request.

        Raises:
            DiskError: The request must not run, since its key cannot be stored.
            DatabaseUnavailable: The same, in a cluster.
        """
        earlier_request = await self._begin(request_id, digest, legacy_id)
        return None if earlier_request is None else self._secret_responses.restore(request_id, earlier_request)

    async def finish(self, request_id: bytes, response: StoredResponse) -> None:
        """Store the response to a request."""
        await self._end(request_id, self._secret_responses.redact(request_id, response))

    async def discard(self, request_id: bytes) -> None:
        """Discard a failed request so that it can be retried."""
        await self._end(request_id, None)

    async def _open_existing(self) -> None:
        if self._store.exists():
            with contextlib.suppress(DiskError):  # the next request tries again, and reports it
                await self._store.open()

    async def _begin(self, request_id: bytes, digest: bytes, legacy_id: bytes | None) -> EarlierRequest | None:
        now = int(time.time())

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

        if (row := await self._store.write(find_or_insert)) is None:
            self._running_request_ids.add(request_id)
            return None
        return EarlierRequest(*row, is_running=request_id in self._running_request_ids)

    async def _end(self, request_id: bytes, response: StoredResponse | None) -> None:
        update_sql = "UPDATE requests SET status = ?, answer = ? WHERE name = ?"
        statement = "DELETE FROM requests WHERE name = ?" if response is None else update_sql
        with contextlib.suppress(DiskError):  # the request has run, so respond anyway
            await self._store.write(lambda db: db.execute(statement, (*(response or ()), request_id)).rowcount)
        self._running_request_ids.discard(request_id)

    async def _list_local_requests(self, after_id: bytes, limit: int) -> list[LocalRequest]:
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

    def _prune(self, db: sqlite3.Connection) -> int:
        rows = db.execute("DELETE FROM requests WHERE ends_at <= ? RETURNING name", (int(time.time()),)).fetchall()
        for (request_id,) in rows:
            self._secret_responses.forget(request_id)
        return len(rows)
