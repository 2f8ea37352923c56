"""The ``Idempotency-Key`` store of a cluster, in which a retry may reach another console; see ``idempotency_store``.

While the database is unavailable, requests with a key get a 503. The outcomes of requests that were already running
are kept in memory and stored later.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import secrets

from mtaq.cluster.api_requests import ApiRequestTable
from mtaq.cluster.database import DatabaseUnavailable, SharedDatabase
from mtaq.console.api.idempotency_store import (
    IdempotencyStore,
    SecretResponses,
    StoredResponse,
    make_storage_error,
    replay_response,
)
from mtaq.localdb.group_commit import DiskError

SYNC_INTERVAL_S = 2.0
UPLOAD_PAGE_SIZE = 500


class SharedRequests:
    """A ``RequestStore`` in the cluster's database. Requests in this host's local store are copied to it."""

    def __init__(self, database: SharedDatabase, local: IdempotencyStore, *, ttl_s: int) -> None:
        self._database = database
        self._table = ApiRequestTable(database)
        self._local_store = local
        self._ttl_s = ttl_s
        self._upload_lock = asyncio.Lock()
        self._upload_after_id: bytes | None = b""  # None once the upload is complete
        self._running_attempts: dict[bytes, int] = {}  # attempts by request ID
        self._unsaved_outcomes: dict[tuple[bytes, int], StoredResponse | None] = {}  # None discards the attempt
        self._secret_responses = SecretResponses()

    async def run(self) -> None:
        """Keep the table up to date until cancelled."""
        await asyncio.gather(self._keep_syncing(), self._table.keep_deleting_expired())

    async def begin(self, request_id: bytes, content: bytes, legacy_id: bytes | None = None) -> StoredResponse | None:
        """See ``IdempotencyStore.begin``."""
        digest, attempt = hashlib.sha256(content).digest(), secrets.randbits(63)
        try:
            await self._upload_local_requests()
            await self._save_outcomes()
        except (DatabaseUnavailable, DiskError) as error:
            raise make_storage_error(error) from error
        was_available = self._database.is_available
        try:
            earlier_request = await self._table.begin(
                request_id, digest, legacy_id=legacy_id, attempt=attempt, ttl_s=self._ttl_s
            )
        except DatabaseUnavailable as error:
            if was_available:  # the row may have been stored, and would block retries
                self._unsaved_outcomes[request_id, attempt] = None
            raise make_storage_error(error) from error
        if earlier_request is not None:
            return self._secret_responses.restore(request_id, replay_response(earlier_request, digest))
        self._running_attempts[request_id] = attempt
        return None

    async def finish(self, request_id: bytes, response: StoredResponse) -> None:
        """Store the response to a request."""
        await self._end_request(request_id, self._secret_responses.redact(request_id, response))

    async def discard(self, request_id: bytes) -> None:
        """Discard a failed request so that it can be retried."""
        await self._end_request(request_id, None)

    async def _end_request(self, request_id: bytes, response: StoredResponse | None) -> None:
        attempt = self._running_attempts.pop(request_id, None)
        if attempt is None:  # it outlasted its key, and a retry has taken over
            return
        try:
            await self._save_outcome(request_id, attempt, response)
        except DatabaseUnavailable:
            self._unsaved_outcomes[request_id, attempt] = response

    async def _save_outcome(self, request_id: bytes, attempt: int, response: StoredResponse | None) -> None:
        if response is None:
            await self._table.discard(request_id, attempt)
        else:
            await self._table.finish(request_id, attempt, *response)

    async def _save_outcomes(self) -> None:
        for key, response in list(self._unsaved_outcomes.items()):
            await self._save_outcome(*key, response)
            self._unsaved_outcomes.pop(key, None)

    async def _upload_local_requests(self) -> None:
        async with self._upload_lock:
            while self._upload_after_id is not None:
                page = await self._local_store.list_requests(self._upload_after_id, UPLOAD_PAGE_SIZE)
                if page:
                    await self._table.upload(page)
                self._upload_after_id = page[-1].id if page else None

    async def _keep_syncing(self) -> None:
        while True:
            with contextlib.suppress(DatabaseUnavailable, DiskError):
                await self._upload_local_requests()
                await self._save_outcomes()
                if self._running_attempts:
                    await self._table.confirm_running(list(self._running_attempts))
            await asyncio.sleep(SYNC_INTERVAL_S)
