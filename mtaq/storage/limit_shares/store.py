"""The PostgreSQL tables through which instances share delivery limits.

Records are updated by compare-and-swap, so a host that loses its connection never holds a lock.
"""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import orjson

from mtaq.limits.slots import make_tag
from mtaq.storage import catalogue
from mtaq.storage.limit_shares.records import DAILY_PREFIX, PermitPool
from mtaq.storage.limit_shares.usage import LimitUsage
from mtaq.storage.postgresql.database import SharedDatabase

#: How often each agent reports. One that misses three reports counts as cut off.
REPORT_INTERVAL_S = 2.0

_IS_RECENT = f"reported_at > now() - interval '{3 * REPORT_INTERVAL_S} seconds'"
_READ = f"""
SELECT extract(epoch FROM now())::float8,
    ARRAY(SELECT instance FROM mtaq_processes WHERE role = 'deliver' AND expires_at > now()),
    ARRAY(SELECT instance FROM mtaq_limit_usage WHERE {_IS_RECENT}),
    (SELECT coalesce(json_agg(json_build_array(key, version, record)), '[]')::text FROM mtaq_limit_shares)
"""  # noqa: S608 - constants only
# Sorted inserts and skipped locks rule out deadlocks.
_CREATE = """
INSERT INTO mtaq_limit_shares
SELECT key, %s, value FROM json_each_text(%s::json) ORDER BY key ON CONFLICT DO NOTHING"""
_SWAP = """
WITH changes AS (
    SELECT key, change.record
    FROM json_to_recordset(%(changes)s::json) AS change(key text, version bigint, record text)
    JOIN mtaq_limit_shares AS current USING (key, version)
    FOR UPDATE OF current SKIP LOCKED
), updated AS (
    UPDATE mtaq_limit_shares AS shares SET version = %(version)s, record = changes.record
    FROM changes WHERE shares.key = changes.key AND changes.record IS NOT NULL
), deleted AS (
    DELETE FROM mtaq_limit_shares AS shares USING changes WHERE shares.key = changes.key AND changes.record IS NULL
)
SELECT key FROM changes"""
_REPORT = """
WITH old AS (
    DELETE FROM mtaq_limit_usage WHERE instance IN (
        SELECT instance FROM mtaq_limit_usage
        WHERE reported_at < now() - interval '1 hour' AND instance <> %(instance)s FOR UPDATE SKIP LOCKED)
)
INSERT INTO mtaq_limit_usage AS reports VALUES (%(instance)s, now(), coalesce(%(usage)s::text, '{}'))
ON CONFLICT (instance) DO UPDATE SET reported_at = now(), usage = coalesce(%(usage)s::text, reports.usage)"""
_READ_USAGE = f"""
SELECT ARRAY(SELECT usage FROM mtaq_limit_usage WHERE {_IS_RECENT}),
    ARRAY(SELECT record FROM mtaq_limit_shares WHERE starts_with(key, '{DAILY_PREFIX}'))
"""  # noqa: S608 - constants only


class RecordChange(NamedTuple):
    """A compare-and-swap update of one row, applied only if its version matches.

    A ``None`` record deletes the row.
    """

    key: str
    version: int
    record: str | None


class Snapshot(NamedTuple):
    """A consistent view of the cluster's instances and share records, read in one query.

    Attributes:
        now: The database's time.
        alive: The instances that have a delivery worker with a valid lease.
        reporting: The instances whose agent has reported recently.
        records: The version and serialized record of each row.
    """

    now: float
    alive: frozenset[str]
    reporting: frozenset[str]
    records: dict[str, tuple[int, str]]


class ClusterUsage(LimitUsage):
    """How much of each limit all instances together are using, as of their last reports."""

    def __init__(self, by_tag: Mapping[str, int]) -> None:
        self._by_tag = by_tag

    def count_connections(self, counter: bytes) -> int:
        """See ``LimitUsage.count_connections``."""
        return self._count(counter)

    def count_today(self, counter: bytes) -> int:
        """See ``LimitUsage.count_today``."""
        return self._count(counter)

    def count_last_minute(self, name: str, counter: bytes, amount: float) -> int:
        """See ``LimitUsage.count_last_minute``."""
        return self._count(counter)

    def saturation(self, name: str, counter: bytes, amount: float) -> float:
        """Return the fraction of the limit that is used."""
        return self._count(counter) / amount

    def _count(self, counter: bytes) -> int:
        return self._by_tag.get(make_tag(counter).hex(), 0)


class ShareStore:
    """Reads and writes the share tables. Every method raises ``DatabaseUnavailable`` if it fails."""

    def __init__(self, database: SharedDatabase) -> None:
        self._database = database
        database.add_schema(*catalogue.CLUSTER_LIMITS.statements)

    async def read(self) -> Snapshot:
        """Return a consistent snapshot."""
        [(now, alive, reporting, rows)] = await self._database.query(_READ)
        records = {key: (version, record) for key, version, record in orjson.loads(rows)}
        return Snapshot(now, frozenset(alive), frozenset(reporting), records)

    async def create(self, records: Mapping[str, str]) -> None:
        """Insert *records*, skipping any whose key already exists."""
        await self._database.query(_CREATE, [_new_version(), orjson.dumps(records).decode()])

    async def swap(self, changes: Iterable[RecordChange]) -> set[str]:
        """Apply each change whose row still has the expected version; return the keys of the applied changes."""
        json_text = orjson.dumps([change._asdict() for change in changes]).decode()
        return {key for (key,) in await self._database.query(_SWAP, {"changes": json_text, "version": _new_version()})}

    async def report(self, instance: str, usage: Mapping[bytes, int] | None) -> None:
        """Record an instance's heartbeat and, if given, its usage of each limit (keyed by the limit's tag)."""
        json_text = None if usage is None else orjson.dumps({tag.hex(): count for tag, count in usage.items()}).decode()
        await self._database.query(_REPORT, {"instance": instance, "usage": json_text})

    async def read_usage(self) -> ClusterUsage:
        """Return the usage of all limits."""
        [(reports, daily_pools)] = await self._database.query(_READ_USAGE)
        totals: Counter[str] = Counter()
        for report in reports:
            totals.update(orjson.loads(report))
        for pool in map(PermitPool.decode, daily_pools):
            totals[pool.limit.tag.hex()] = sum(pool.counts.values())
        return ClusterUsage(totals)


def _new_version() -> int:
    """Return a random row version. A counter would repeat old versions after a row is deleted and recreated."""
    return secrets.randbits(63)
