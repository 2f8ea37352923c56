# ruff: noqa: S608 (only constants are interpolated)
"""The database tables behind cluster-wide sender quotas. All methods raise ``DatabaseUnavailable``.

Usage is kept in one-minute buckets, as on a single host. A row's ``origin`` is 0 if it was charged in the database.
Otherwise it identifies the host whose local count the row copies, so uploading a count twice does not double it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

from mtaq.broker.quotas import DAY_MINUTES, HOUR_MINUTES, NO_USAGE, Quota, QuotaCharge, QuotaUsage
from mtaq.cluster.database import SharedDatabase
from mtaq.cluster.expiry import keep_deleting_expired

_UPLOAD_PAGE_SIZE = 5000

_NOW_MINUTE = "floor(extract(epoch FROM now()) / 60)::bigint"
_SCHEMA = (
    """CREATE TABLE IF NOT EXISTS mtaq_quota_usage (
        account bytea, minute bigint, origin bigint, recipients bigint NOT NULL,
        changed_at timestamptz NOT NULL DEFAULT now(), PRIMARY KEY (account, minute, origin))""",
    "CREATE INDEX IF NOT EXISTS mtaq_quota_usage_minute ON mtaq_quota_usage (minute)",
    "CREATE TABLE IF NOT EXISTS mtaq_quota_hosts (origin bigint PRIMARY KEY, seen_at timestamptz NOT NULL)",
    # A function checks and charges in one round trip, so a host that is cut off never holds an account's lock.
    f"""CREATE OR REPLACE FUNCTION mtaq_charge_quota(
        charged_account bytea, amount bigint, max_hour bigint, max_day bigint, host bigint,
        OUT is_charged boolean, OUT bucket bigint,
        OUT in_hour bigint, OUT in_day bigint, OUT uploaded_in_hour bigint, OUT uploaded_in_day bigint
    ) LANGUAGE plpgsql AS $$
    BEGIN
        IF amount > 0 THEN
            PERFORM pg_advisory_xact_lock(hashtextextended(encode(charged_account, 'hex'), 0));
        END IF;
        bucket := {_NOW_MINUTE};
        SELECT coalesce(sum(recipients) FILTER (WHERE minute >= bucket - {HOUR_MINUTES}), 0),
               coalesce(sum(recipients), 0),
               coalesce(sum(recipients) FILTER (WHERE origin = host AND minute >= bucket - {HOUR_MINUTES}), 0),
               coalesce(sum(recipients) FILTER (WHERE origin = host), 0)
        INTO in_hour, in_day, uploaded_in_hour, uploaded_in_day
        FROM mtaq_quota_usage WHERE account = charged_account AND minute >= bucket - {DAY_MINUTES};
        is_charged := (amount = 0 OR in_hour + amount > max_hour OR in_day + amount > max_day) IS NOT TRUE;
        IF is_charged THEN
            INSERT INTO mtaq_quota_usage AS counted VALUES (charged_account, bucket, 0, amount)
            ON CONFLICT (account, minute, origin)
            DO UPDATE SET recipients = counted.recipients + amount, changed_at = now();
            in_hour := in_hour + amount;
            in_day := in_day + amount;
        END IF;
    END $$""",
)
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
_REPORT = """
WITH report AS (
    INSERT INTO mtaq_quota_hosts VALUES (%(origin)s, now()) ON CONFLICT (origin) DO UPDATE SET seen_at = now()
)
SELECT now(),
       ARRAY(SELECT extract(epoch FROM now() - seen_at)::float8 FROM mtaq_quota_hosts WHERE origin <> %(origin)s)"""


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


class QuotaTables:
    """The SQL queries on the quota tables.

    Attributes:
        origin: Identifies this host's local counts; negative until it is known.
    """

    def __init__(self, database: SharedDatabase) -> None:
        self.origin = -1
        self._database = database
        database.add_schema(*_SCHEMA)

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
        return {account.decode("utf-8", "surrogatepass"): _parse_usage(sums) for account, *sums in rows}

    async def report(self) -> tuple[datetime, list[float]]:
        """Record a heartbeat for this host; return the database's time and the ages of the other hosts' heartbeats."""
        [(now, peer_ages_s)] = await self._database.query(_REPORT, {"origin": self.origin})
        return now, peer_ages_s

    async def leave(self) -> None:
        """Give up this host's share of the sender quotas until one of its processes reports again."""
        await self._database.query("DELETE FROM mtaq_quota_hosts WHERE origin = %s", [self.origin])

    async def keep_deleting_expired(self) -> None:
        """Delete old rows until cancelled."""
        await asyncio.gather(
            keep_deleting_expired(self._database, "mtaq_quota_usage", f"minute < {_NOW_MINUTE} - {DAY_MINUTES}"),
            keep_deleting_expired(self._database, "mtaq_quota_hosts", "seen_at < now() - interval '7 days'"),
        )


def _encode(account: str) -> bytes:
    """Encode an account name for storage, since it may contain characters that PostgreSQL's ``text`` rejects."""
    return account.encode("utf-8", "surrogatepass")


def _parse_usage(sums: Sequence[int]) -> AccountUsage:
    return AccountUsage(QuotaUsage(*sums[:2]), QuotaUsage(*sums[2:]))
