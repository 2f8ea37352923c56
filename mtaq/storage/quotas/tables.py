# ruff: noqa: S608 (only constants are interpolated)
"""The database tables behind cluster-wide sender quotas. All methods raise ``DatabaseUnavailable``.

Usage is kept in one-minute buckets, as on a single host. A row's ``origin`` is 0 if it was charged in the database.
Otherwise it identifies the host whose local count the row copies, so uploading a count twice does not double it.

``mtaq_quota_readers`` has a row for each process that may charge quotas during an outage. At ``read_at``, the process
had uploaded its local charges and knew the usage of all accounts. Older releases appear only in ``mtaq_quota_hosts``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from datetime import datetime
from typing import NamedTuple

from mtaq.storage import catalogue
from mtaq.storage.postgresql.database import SharedDatabase
from mtaq.storage.postgresql.expiry import keep_deleting_expired
from mtaq.storage.quotas.local import (
    DAY_MINUTES,
    HOUR_MINUTES,
    MAX_SKEW_MINUTES,
    NO_USAGE,
    Quota,
    QuotaCharge,
    QuotaUsage,
)

#: A process that has not read the usage for this long is presumed dead, and loses its share.
GONE_AFTER_S = 600

_UPLOAD_PAGE_SIZE = 5000

_NOW_MINUTE = "floor(extract(epoch FROM now()) / 60)::bigint"
_CHARGE = """
SELECT result.*
FROM unnest(%b::bytea[], %s::bigint[], %s::bigint[], %s::bigint[]) WITH ORDINALITY
         AS request (account, amount, max_hour, max_day, number),
     mtaq_charge_quota(account, amount, max_hour, max_day, %s) AS result
ORDER BY number"""
_REFUND = """
UPDATE mtaq_quota_usage SET recipients = greatest(0, recipients - %s), changed_at = now()
WHERE account = %s AND minute = %s AND origin = 0"""
# The empty bucket for the current minute makes the other hosts read the account again.
_UPLOAD = f"""
WITH local AS (SELECT * FROM unnest(%b::bytea[], %s::bigint[], %s::bigint[]) AS local (account, minute, recipients))
INSERT INTO mtaq_quota_usage AS counted
SELECT account, minute, %s, max(recipients)
FROM (SELECT * FROM local UNION ALL SELECT account, {_NOW_MINUTE}, 0 FROM local) AS buckets
GROUP BY account, minute ORDER BY account, minute
ON CONFLICT (account, minute, origin)
DO UPDATE SET recipients = greatest(counted.recipients, excluded.recipients), changed_at = now()"""
_IN_LAST_HOUR = f"minute >= {_NOW_MINUTE} - {HOUR_MINUTES}"
_READ_USAGE = f"""
SELECT account,
       coalesce(sum(recipients) FILTER (WHERE {_IN_LAST_HOUR}), 0)::bigint,
       sum(recipients)::bigint,
       coalesce(sum(recipients) FILTER (WHERE origin = %(origin)s AND {_IN_LAST_HOUR}), 0)::bigint,
       coalesce(sum(recipients) FILTER (WHERE origin = %(origin)s), 0)::bigint
FROM mtaq_quota_usage WHERE minute >= {_NOW_MINUTE} - {DAY_MINUTES}"""
# The margin covers statements that began before the given time and committed after it.
_ONLY_CHANGED = """
AND account IN (
    SELECT account FROM mtaq_quota_usage
    WHERE minute >= floor(extract(epoch FROM %(since)s) / 60)::bigint - 1
      AND changed_at > %(since)s - interval '5 s')"""
_READERS = f"""
readers AS (
    SELECT origin, joined_at, read_at FROM mtaq_quota_readers
    UNION ALL
    SELECT origin, NULL, seen_at FROM mtaq_quota_hosts
    WHERE seen_at > now() - interval '{GONE_AFTER_S} s'
      AND origin <> %(origin)s AND origin NOT IN (SELECT origin FROM mtaq_quota_readers)
)"""
# This also corrects the times that a wrong clock has left in the future; see ``mtaq.storage.quotas.local``.
_REPORT = f"""
WITH future AS (
    DELETE FROM mtaq_quota_usage WHERE ctid = ANY(ARRAY(
        SELECT ctid FROM mtaq_quota_usage WHERE minute > {_NOW_MINUTE} + {MAX_SKEW_MINUTES} FOR UPDATE SKIP LOCKED))
    RETURNING *
), moved AS (
    INSERT INTO mtaq_quota_usage AS counted
    SELECT account, {_NOW_MINUTE}, origin, sum(recipients * (minute <= {_NOW_MINUTE} + {DAY_MINUTES})::int)
    FROM future GROUP BY account, origin ORDER BY account, origin
    ON CONFLICT (account, minute, origin)
    DO UPDATE SET recipients = counted.recipients + excluded.recipients, changed_at = now()
), host AS (
    INSERT INTO mtaq_quota_hosts VALUES (%(origin)s, now()) ON CONFLICT (origin) DO UPDATE SET seen_at = now()
), reader AS (
    INSERT INTO mtaq_quota_readers AS reader VALUES (%(origin)s, %(number)s, now(), now())
    ON CONFLICT (origin, number) DO UPDATE SET joined_at = now() WHERE reader.joined_at > now()
), {_READERS}
SELECT now(), coalesce(min(read_at), now()), coalesce(min(joined_at) FILTER (WHERE origin = %(origin)s), now()),
       1 + count(DISTINCT origin) FILTER (WHERE origin <> %(origin)s)
FROM readers"""
_CONFIRM = f"""
WITH gone AS (
    DELETE FROM mtaq_quota_readers WHERE (origin, number) IN (
        SELECT origin, number FROM mtaq_quota_readers
        WHERE %(may_remove_gone)s AND read_at < now() - interval '{GONE_AFTER_S} s'
          AND (origin, number) <> (%(origin)s, %(number)s)
        FOR UPDATE SKIP LOCKED)
)
UPDATE mtaq_quota_readers SET read_at = %(read_at)s WHERE origin = %(origin)s AND number = %(number)s"""
_LEAVE = """
WITH host AS (DELETE FROM mtaq_quota_hosts WHERE origin = %(origin)s)
DELETE FROM mtaq_quota_readers WHERE origin = %(origin)s AND number = %(number)s"""
# The oldest bucket does not count as confirmed, because it may leave the window before the result is used.
_IS_CONFIRMED = "changed_at < oldest.read_at - interval '5 s'"
_READ_CONFIRMATIONS = f"""
WITH {_READERS}, oldest AS (SELECT coalesce(min(read_at), now()) AS read_at FROM readers)
SELECT requested.account, now(), oldest.read_at,
       coalesce(sum(recipients) FILTER (WHERE {_IN_LAST_HOUR}), 0)::bigint,
       coalesce(sum(recipients), 0)::bigint,
       coalesce(sum(recipients) FILTER (WHERE {_IS_CONFIRMED} AND minute > {_NOW_MINUTE} - {HOUR_MINUTES}), 0)::bigint,
       coalesce(sum(recipients) FILTER (WHERE {_IS_CONFIRMED} AND minute > {_NOW_MINUTE} - {DAY_MINUTES}), 0)::bigint
FROM oldest, unnest(%(accounts)b::bytea[]) AS requested (account)
LEFT JOIN mtaq_quota_usage counted ON counted.account = requested.account AND minute >= {_NOW_MINUTE} - {DAY_MINUTES}
GROUP BY requested.account, oldest.read_at"""


class ChargeRequest(NamedTuple):
    """A request to count recipients against a sender quota, without using the part reserved for other hosts.

    A request for 0 recipients only reads the usage.
    """

    quota: Quota
    recipients: int
    reserved: QuotaUsage = NO_USAGE


class AccountUsage(NamedTuple):
    """An account's usage on all hosts, and the part of it that this host has uploaded."""

    total: QuotaUsage
    uploaded: QuotaUsage


class ChargeResult(NamedTuple):
    """The outcome of a ``ChargeRequest``: either the charge or the exceeded limit, plus the resulting usage."""

    charge: QuotaCharge | None
    exceeded_limit: str | None
    usage: AccountUsage


class Readers(NamedTuple):
    """The processes that have a share of the quotas. Times are on the database's clock.

    Attributes:
        all_read_at: Every process has read the usage at this time or later.
        joined_at: Since when this host has been among them.
    """

    now: datetime
    all_read_at: datetime
    joined_at: datetime
    host_count: int


class Confirmation(NamedTuple):
    """An account's usage, and the part of it that every process is known to have seen. Times are as in ``Readers``."""

    now: datetime
    all_read_at: datetime
    total: QuotaUsage
    confirmed: QuotaUsage


class QuotaTables:
    """The SQL queries on the quota tables.

    Attributes:
        origin: Identifies this host's local counts; negative until it is known.
        number: Identifies this process among those with the same *origin*.
    """

    def __init__(self, database: SharedDatabase) -> None:
        self.origin = self.number = -1
        self._database = database
        database.add_schema(*catalogue.CLUSTER_QUOTAS.statements)

    async def charge(self, requests: Sequence[ChargeRequest]) -> list[ChargeResult]:
        """Apply each account's charge requests in order.

        Accounts are locked in sorted order, which prevents deadlocks.
        """
        sorted_indexes = sorted(range(len(requests)), key=lambda index: requests[index].quota.account)
        rows = [
            (
                _encode(quota.account),
                recipients,
                quota.per_hour - reserved.hour if quota.per_hour else None,
                quota.per_day - reserved.day if quota.per_day else None,
            )
            for quota, recipients, reserved in (requests[index] for index in sorted_indexes)
        ]
        result_rows = await self._database.query(_CHARGE, [*map(list, zip(*rows, strict=True)), self.origin])
        results = []
        for index, (is_charged, minute, *sums) in sorted(zip(sorted_indexes, result_rows, strict=True)):
            (quota, recipients, reserved), usage = requests[index], _parse_usage(sums)
            if is_charged:
                results.append(
                    ChargeResult(QuotaCharge(quota.account, minute, recipients, is_shared=True), None, usage)
                )
            else:
                results.append(ChargeResult(None, usage.total.plus(reserved).exceeded_limit(quota, recipients), usage))
        return results

    async def refund(self, charge: QuotaCharge) -> None:
        """Subtract an earlier charge from the account's usage in the database."""
        await self._database.query(_REFUND, [charge.recipients, _encode(charge.account), charge.minute])

    async def upload(self, charges: Sequence[QuotaCharge]) -> None:
        """Copy the quota usage that this host counted locally to the database."""
        for start in range(0, len(charges), _UPLOAD_PAGE_SIZE):
            page = charges[start : start + _UPLOAD_PAGE_SIZE]
            rows = [(_encode(charge.account), charge.minute, charge.recipients) for charge in page]
            await self._database.query(_UPLOAD, [*map(list, zip(*rows, strict=True)), self.origin])

    async def read_usage(self, changed_since: datetime | None = None) -> dict[str, AccountUsage]:
        """Return the usage by account.

        If *changed_since* (a time returned by ``report``) is given, unchanged accounts may be omitted.
        """
        query = f"{_READ_USAGE} {'' if changed_since is None else _ONLY_CHANGED} GROUP BY account"
        rows = await self._database.query(query, {"origin": self.origin, "since": changed_since})
        return {_decode(account): _parse_usage(sums) for account, *sums in rows}

    async def read_confirmations(self, accounts: Collection[str]) -> dict[str, Confirmation]:
        """Return how much of each account's usage all processes have seen."""
        if not accounts:
            return {}
        parameters = {"origin": self.origin, "accounts": list(map(_encode, set(accounts)))}
        return {
            _decode(account): Confirmation(now, all_read_at, QuotaUsage(*sums[:2]), QuotaUsage(*sums[2:]))
            for account, now, all_read_at, *sums in await self._database.query(_READ_CONFIRMATIONS, parameters)
        }

    async def report(self) -> Readers:
        """Record a heartbeat for this host, and add this process to the readers if it is new."""
        [row] = await self._database.query(_REPORT, {"origin": self.origin, "number": self.number})
        return Readers(*row)

    async def confirm(self, read_at: datetime, *, may_remove_gone: bool) -> None:
        """Record that this process knows the usage as of *read_at*, and has no local charges left to upload."""
        row = {"origin": self.origin, "number": self.number, "read_at": read_at, "may_remove_gone": may_remove_gone}
        await self._database.query(_CONFIRM, row)

    async def leave(self) -> None:
        """Give up this process's share of the sender quotas."""
        await self._database.query(_LEAVE, {"origin": self.origin, "number": self.number})

    async def keep_deleting_expired(self) -> None:
        """Delete old rows until cancelled."""
        await asyncio.gather(
            keep_deleting_expired(self._database, "mtaq_quota_usage", f"minute < {_NOW_MINUTE} - {DAY_MINUTES}"),
            keep_deleting_expired(self._database, "mtaq_quota_hosts", "seen_at < now() - interval '7 days'"),
        )


def _encode(account: str) -> bytes:
    """Encode an account name for storage, since it may contain characters that PostgreSQL's ``text`` rejects."""
    return account.encode("utf-8", "surrogatepass")


def _decode(account: bytes) -> str:
    return account.decode("utf-8", "surrogatepass")


def _parse_usage(sums: Sequence[int]) -> AccountUsage:
    return AccountUsage(QuotaUsage(*sums[:2]), QuotaUsage(*sums[2:]))
