"""The ``Idempotency-Key`` store of a cluster, in which a retry may reach another console.

While the database is unavailable, requests with a key get a 503. The outcomes of requests that were already running
are kept in memory and stored later.
"""

from __future__ import annotations

import asyncio
import secrets
from pathlib import Path

from mtaq.storage.api_requests.local import EarlierRequest, RequestStore, StoredResponse
from mtaq.storage.api_requests.table import ApiRequestTable
from mtaq.storage.postgresql.database import DatabaseUnavailable, SharedDatabase
from mtaq.storage.sqlite.group_commit import DiskError

SYNC_INTERVAL_S = 2.0
UPLOAD_PAGE_SIZE = 500


class SharedRequestStore(RequestStore):
    """Stores API requests in the cluster's database. Those in this host's local store are copied to it."""

    def __init__(self, data_directory: Path, database: SharedDatabase, *, ttl_s: int) -> None:
        super().__init__(data_directory, ttl_s=ttl_s)
        self._database = database
        self._table = ApiRequestTable(database)
        self._upload_lock = asyncio.Lock()
        self._upload_after_id: bytes | None = b""  # None once the upload is complete
        self._running_attempts: dict[bytes, int] = {}  # attempts by request ID
        self._unsaved_outcomes: dict[tuple[bytes, int], StoredResponse | None] = {}  # None discards the attempt

    def start(self) -> None:
        """Start keeping the table up to date."""
        super().start()
        self._tasks.every(SYNC_INTERVAL_S, self._sync, ignore=(DatabaseUnavailable, DiskError))
        self._tasks.keep_running(self._table.keep_deleting_expired)

    async def _begin(self, request_id: bytes, digest: bytes, legacy_id: bytes | None) -> EarlierRequest | None:
        await self._upload_local_requests()
        await self._save_outcomes()
        attempt, was_available = secrets.randbits(63), self._database.is_available
        try:
            earlier_request = await self._table.begin(
                request_id, digest, legacy_id=legacy_id, attempt=attempt, ttl_s=self._ttl_s
            )
        except DatabaseUnavailable:
            if was_available:  # the row may have been stored, and would block retries
                self._unsaved_outcomes[request_id, attempt] = None
            raise
        if earlier_request is None:
            self._running_attempts[request_id] = attempt
        return earlier_request

    async def _end(self, request_id: bytes, response: StoredResponse | None) -> None:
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
                page = await self._list_local_requests(self._upload_after_id, UPLOAD_PAGE_SIZE)
                if page:
                    await self._table.upload(page)
                self._upload_after_id = page[-1].id if page else None

    async def _sync(self) -> None:
        await self._upload_local_requests()
        await self._save_outcomes()
        if self._running_attempts:
            await self._table.confirm_running(list(self._running_attempts))
