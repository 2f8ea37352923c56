"""The table of API requests with an ``Idempotency-Key``, which all consoles share.

All methods raise ``DatabaseUnavailable``.
"""

from __future__ import annotations

from collections.abc import Sequence

from mtaq.storage import catalogue
from mtaq.storage.api_requests.local import EarlierRequest, LocalRequest
from mtaq.storage.postgresql.database import SharedDatabase
from mtaq.storage.postgresql.expiry import keep_deleting_expired

#: How long a request counts as running after its console last confirmed that.
RUNNING_FOR_S = 15

_REPLACE_EXPIRED = """
ON CONFLICT (id) DO UPDATE SET
    digest = excluded.digest, expires_at = excluded.expires_at, status = excluded.status, response = excluded.response,
    attempt = excluded.attempt, confirmed_at = excluded.confirmed_at
WHERE stored.expires_at <= now()"""
_BEGIN = """
INSERT INTO mtaq_api_requests AS stored
SELECT %(id)s, %(digest)s, now() + make_interval(secs => %(ttl_s)s), NULL, NULL, %(attempt)s, now()
WHERE NOT EXISTS (SELECT FROM mtaq_api_requests WHERE id = %(legacy_id)s AND expires_at > now())"""
# A legacy ID includes the request's body, so its digest always matches.
_FIND = """
SELECT CASE WHEN id = %(id)s THEN digest ELSE %(digest)s END, status, response,
       (confirmed_at > now() - make_interval(secs => %(running_for_s)s)) IS TRUE
FROM mtaq_api_requests WHERE id IN (%(id)s, %(legacy_id)s) AND expires_at > now() ORDER BY id = %(id)s DESC"""
_UPLOAD = """
INSERT INTO mtaq_api_requests AS stored
SELECT id, digest, now() + make_interval(secs => ttl_s), status, response
FROM unnest(%b::bytea[], %b::bytea[], %s::bigint[], %s::integer[], %s::bytea[])
    AS local (id, digest, ttl_s, status, response)
ORDER BY id"""


class ApiRequestTable:
    """The SQL queries on the table of API requests."""

    def __init__(self, database: SharedDatabase) -> None:
        self._database = database
        database.add_schema(*catalogue.CLUSTER_API_REQUESTS.statements)

    async def begin(
        self, request_id: bytes, digest: bytes, *, legacy_id: bytes | None, attempt: int, ttl_s: int
    ) -> EarlierRequest | None:
        """Record the start of an API request, or return the earlier request with the same current or legacy ID.

        *attempt* is a number chosen by the caller, which must pass it again to finish or discard the request.
        """
        parameters = {
            "id": request_id, "digest": digest, "legacy_id": legacy_id, "attempt": attempt, "ttl_s": ttl_s,
            "running_for_s": RUNNING_FOR_S,
        }  # fmt: skip
        while not await self._database.query(f"{_BEGIN} {_REPLACE_EXPIRED} RETURNING 1", parameters):
            if rows := await self._database.query(_FIND, parameters):  # unless it was just discarded
                return EarlierRequest(*rows[0])
        return None

    async def finish(self, request_id: bytes, attempt: int, status: int, response: bytes) -> None:
        """Store the response to a request."""
        statement = "UPDATE mtaq_api_requests SET status = %s, response = %s WHERE id = %s AND attempt = %s"
        await self._database.query(statement, [status, response, request_id, attempt])

    async def discard(self, request_id: bytes, attempt: int) -> None:
        """Delete a request that had no effect."""
        statement = "DELETE FROM mtaq_api_requests WHERE id = %s AND attempt = %s"
        await self._database.query(statement, [request_id, attempt])

    async def confirm_running(self, request_ids: Sequence[bytes]) -> None:
        """Record that these requests are still running."""
        statement = "UPDATE mtaq_api_requests SET confirmed_at = now() WHERE id = ANY(%b::bytea[])"
        await self._database.query(statement, [list(request_ids)])

    async def upload(self, requests: Sequence[LocalRequest]) -> None:
        """Store *requests*, skipping any whose ID is already in the table."""
        await self._database.query(f"{_UPLOAD} {_REPLACE_EXPIRED}", [*map(list, zip(*requests, strict=True))])

    async def keep_deleting_expired(self) -> None:
        """Delete expired requests until cancelled."""
        await keep_deleting_expired(self._database, "mtaq_api_requests")
