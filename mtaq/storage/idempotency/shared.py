"""Idempotency keys that all hosts share. The database alone decides who owns a key."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

from mtaq.runtime.tasks import BackgroundTasks
from mtaq.storage import catalogue
from mtaq.storage.idempotency.local import IdempotencyKeys, KeyClaim
from mtaq.storage.postgresql.batcher import Batcher
from mtaq.storage.postgresql.database import TIMEOUT_S, DatabaseUnavailable, SharedDatabase
from mtaq.storage.postgresql.expiry import keep_deleting_expired
from mtaq.storage.sqlite.group_commit import DiskError

UPLOAD_PAGE_SIZE = 2000
UPLOAD_RETRY_S = 1.0

# Unlike DO NOTHING, the update also returns a claim that was committed after this statement began.
# Locking the keys in order prevents deadlocks between hosts.
_CLAIM = """
INSERT INTO mtaq_idempotency_keys AS held
SELECT key, owner, now() + make_interval(secs => ttl_s)
FROM unnest(%b::bytea[], %b::bytea[], %b::bigint[]) AS claim (key, owner, ttl_s) ORDER BY key
ON CONFLICT (key) DO UPDATE SET
    owner = CASE WHEN held.expires_at > now() THEN held.owner ELSE excluded.owner END,
    expires_at = CASE WHEN held.expires_at > now() THEN held.expires_at ELSE excluded.expires_at END
RETURNING key, owner"""


class SharedIdempotencyKeys(IdempotencyKeys):
    """Claims idempotency keys in the cluster's database, honouring earlier claims in this host's local store.

    Args:
        is_first: Whether this process uploads the local claims and deletes expired rows. One per host is enough.
    """

    def __init__(self, directory: Path, database: SharedDatabase, *, is_first: bool = True) -> None:
        super().__init__(directory)
        self._database = database
        self._is_first = is_first
        self._batcher = Batcher(self._claim_all, timeout_s=TIMEOUT_S)
        self._tasks = BackgroundTasks()
        database.add_schema(*catalogue.CLUSTER_IDEMPOTENCY.statements)

    async def start(self) -> None:
        """Open the local claims, if there are any, and start uploading them."""
        await super().start()
        if self._is_first:
            self._tasks.keep_running(self._upload_local_claims)
            self._tasks.keep_running(lambda: keep_deleting_expired(self._database, "mtaq_idempotency_keys"))

    async def claim(self, key: bytes, owner: str, *, ttl_s: int) -> str:
        """See ``IdempotencyKeys.claim``.

        Raises:
            DatabaseUnavailable: The claim's state is unknown.
        """
        # The upload may not have reached this key yet, or an older version may still be writing to the directory.
        local_claim = await self.find_local_claim(key)
        return await self._batcher.submit(local_claim or KeyClaim(key, owner, ttl_s))

    async def release(self, key: bytes, owner: str) -> None:
        """See ``IdempotencyKeys.release``."""
        await super().release(key, owner)
        statement = "DELETE FROM mtaq_idempotency_keys WHERE key = %b AND owner = %b"
        await self._database.query(statement, [key, owner.encode("utf-8", "surrogatepass")])

    async def close(self) -> None:
        """Stop the background tasks and close the local claims."""
        await self._tasks.stop()
        await super().close()

    async def _claim_all(self, claims: Sequence[KeyClaim]) -> list[str]:
        """Claim several idempotency keys in one SQL statement, and return the owner of each."""
        first_claims = {claim.key: claim for claim in reversed(claims)}.values()
        columns = [
            [claim.key for claim in first_claims],
            [claim.owner.encode("utf-8", "surrogatepass") for claim in first_claims],
            [claim.ttl_s for claim in first_claims],
        ]
        owners = {row[0]: row[1] for row in await self._database.query(_CLAIM, columns)}
        return [owners[claim.key].decode("utf-8", "surrogatepass") for claim in claims]

    async def _upload_local_claims(self) -> None:
        """Copy the local claims to the database. The file keeps them until they expire, in case of a rollback."""
        last_key = b""
        while True:
            try:
                claims = await self.list_local_claims(after_key=last_key, limit=UPLOAD_PAGE_SIZE)
                if not claims:
                    return
                await self._claim_all(claims)
                last_key = claims[-1].key
            except (DiskError, DatabaseUnavailable):
                await asyncio.sleep(UPLOAD_RETRY_S)
