"""SQL storage for suppressions, with incremental sync because the list can be very large.

Each row stores the table version at which it last changed, so a reader fetches only rows newer than the version it has.
Removed rows remain as tombstones for a day. A reader that has missed a purged tombstone reloads the whole table.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from importlib import import_module
from typing import Any, NamedTuple

from sqlalchemy import Connection, Insert, and_, bindparam, delete, func, or_, select, update

from mtaq.model.times import format_time, parse_time
from mtaq.rules.audit_log import MAX_INDIVIDUAL_CHANGES, RuleChange
from mtaq.rules.database import Database
from mtaq.rules.patterns import AddressPatterns
from mtaq.rules.suppressions import Page, Suppression
from mtaq.rules.tables import changes, suppressions

#: Rows written per transaction (and so per version), and rows read per page. The page must be the larger.
WRITE_BATCH_SIZE = 5_000
PAGE_SIZE = 10_000

_TOMBSTONE_TTL = timedelta(days=1)
_COUNTER, _PURGED_COUNTER = "suppressions", "suppressions_forgotten"

#: Patterns per query.
_QUERY_BATCH_SIZE = 900

_ANY = "*"
"""Stored for a sender domain of ``None``, because primary key columns cannot be NULL."""


class _Key(NamedTuple):
    """The primary key of a row."""

    pattern: str
    sender_domain: str
    tag: str


class SuppressionStore:
    """Blocking access to the suppression table. Large operations are split into several transactions.

    Every method raises ``StateUnavailable`` if the database is unreachable; earlier transactions stay committed.
    """

    def __init__(self, database: Database) -> None:
        self._database = database

    def read(self, known_version: int, *, is_continuation: bool = False) -> Page:
        """Return one page of the changes made after *known_version*.

        Args:
            known_version: The version of the previous page, or 0 to read everything.
            is_continuation: Whether a full reload is in progress.
        """
        with self._database.transaction() as connection:
            versions = {row.name: row.version for row in connection.execute(select(changes))}
            has_missed_tombstones = known_version < versions[_PURGED_COUNTER] and not is_continuation
            is_full_reload = known_version == 0 or has_missed_tombstones or known_version > versions[_COUNTER]
            known_version = 0 if is_full_reload else known_version
            columns = suppressions.c
            query = select(suppressions).where(columns.version > known_version).order_by(columns.version)
            rows = connection.execute(query.limit(PAGE_SIZE + 1)).all()
        is_last = len(rows) <= PAGE_SIZE
        # The rows of the last version may extend beyond this page, so leave them for the next one.
        version = versions[_COUNTER] if is_last else rows[-1].version - 1
        rows = [row for row in rows if row.version <= version]
        added_entries = [_from_row(row) for row in rows if not row.removed]
        removed_entries = [_from_row(row) for row in rows if row.removed]
        return Page(added_entries, removed_entries, version, is_last, is_full_reload)

    def count(self, now: datetime) -> int:
        """Return the number of unexpired suppressions."""
        with self._database.transaction() as connection:
            query = select(func.count()).select_from(suppressions).where(*_build_active_conditions(now))
            count: int = connection.execute(query).scalar_one()
        return count

    def find_matching(self, address: str, now: datetime) -> list[Suppression]:
        """Return the suppressions that match the normalized *address*, regardless of sender and tag."""
        pattern = suppressions.c.pattern
        wildcard_condition = or_(pattern.contains("*", autoescape=True), pattern.contains("?", autoescape=True))
        with self._database.transaction() as connection:

            def fetch(condition: Any) -> list[Suppression]:
                return [
                    _from_row_with_date(row)
                    for row in connection.execute(select(suppressions).where(*_build_active_conditions(now), condition))
                ]

            exact_matches, wildcards = (
                fetch(pattern.in_([address, address.rpartition("@")[2]])),
                fetch(wildcard_condition),
            )
        patterns = AddressPatterns([(suppression.pattern, "wildcard") for suppression in wildcards])
        return [*exact_matches, *(wildcards[index] for index in patterns.matching(address))]

    def find(self, key: Suppression, now: datetime) -> Suppression | None:
        """Return the stored suppression that has the same pattern, sender and tag as the given one, or ``None``."""
        with self._database.transaction() as connection:
            return next(iter(_find(connection, [key], *_build_active_conditions(now))), None)

    def version(self) -> int:
        """Return the current version of the table."""
        with self._database.transaction() as connection:
            return int(connection.execute(select(changes.c.version).where(changes.c.name == _COUNTER)).scalar_one())

    def find_unchanged(self, keys: Iterable[Suppression], now: datetime, version: int) -> list[Suppression]:
        """Look up suppressions by key, and return those that have not changed since the given table version.

        Pass at most a few thousand keys.
        """
        with self._database.transaction() as connection:
            return _find(connection, keys, *_build_active_conditions(now), suppressions.c.version <= version)

    def all(self, now: datetime, after: Suppression | None = None) -> Iterator[Suppression]:
        """Yield all suppressions sorted by pattern, optionally resuming after a given one. Reads rows in pages."""
        columns, last_key = suppressions.c, None if after is None else _Key(**_make_primary_key(after))
        query = (
            select(suppressions)
            .where(*_build_active_conditions(now))
            .order_by(*suppressions.primary_key)
            .limit(PAGE_SIZE)
        )
        while True:
            page_query = query
            if last_key is not None:
                # Expanded by hand, because some SQLite versions don't use the index for row-value comparisons.
                after_tag_condition = and_(columns.sender_domain == last_key.sender_domain, columns.tag > last_key.tag)
                after_sender_condition = or_(columns.sender_domain > last_key.sender_domain, after_tag_condition)
                page_query = query.where(
                    columns.pattern >= last_key.pattern, or_(columns.pattern > last_key.pattern, after_sender_condition)
                )
            with self._database.transaction() as connection:
                rows = connection.execute(page_query).all()
            yield from map(_from_row_with_date, rows)
            if len(rows) < PAGE_SIZE:
                return
            last_key = _Key(rows[-1].pattern, rows[-1].sender_domain, rows[-1].tag)

    def put(
        self, entries: Iterable[Suppression], *, now: datetime, on_stored: Callable[[int], None] = lambda count: None
    ) -> int:
        """Add or replace suppressions and return their count.

        *on_stored* is called after each transaction with the number stored so far.
        """
        count, remaining_entries = 0, iter(entries)
        while batch := list(itertools.islice(remaining_entries, WRITE_BATCH_SIZE)):
            with self._write_transaction(now) as (connection, version):
                previous_entries = self._find_replaced(connection, batch, now)
                rows = {
                    tuple(_make_primary_key(suppression).values()): _to_row(suppression, version)
                    for suppression in batch
                }
                connection.execute(_build_upsert(connection), list(rows.values()))
                changed_entries = [
                    RuleChange(suppression.pattern, previous_entries.get(suppression.pattern), suppression)
                    for suppression in batch
                ]
                self._database.audit_changes(connection, _COUNTER, changed_entries, now)
            count += len(batch)
            on_stored(count)
        return count

    def put_unless_present(self, entry: Suppression, *, now: datetime) -> bool:
        """Add a suppression and return whether it was stored. It replaces only one that expires, and only for good."""

        def is_needed(existing: Iterable[Suppression]) -> bool:
            return all(entry.expires_at is None and other.expires_at is not None for other in existing)

        with self._database.transaction() as connection:  # a write would make every reader sync
            if not is_needed(_find(connection, [entry], *_build_active_conditions(now))):
                return False
        with self._write_transaction(now) as (connection, version):
            existing = _find(connection, [entry], *_build_active_conditions(now))
            if is_needed(existing):
                connection.execute(_build_upsert(connection), [_to_row(entry, version)])
                change = RuleChange(entry.pattern, next(iter(existing), None), entry)
                self._database.audit_changes(connection, _COUNTER, [change], now)
        return is_needed(existing)

    def remove(self, keys: Iterable[Suppression], *, now: datetime) -> list[Suppression]:
        """Remove the suppressions identified by *keys* and return those that existed."""
        removed_entries: list[Suppression] = []
        remaining_keys = iter(keys)
        while batch := list(itertools.islice(remaining_keys, WRITE_BATCH_SIZE)):
            with self._write_transaction(now) as (connection, version):
                wanted_keys = {tuple(_make_primary_key(key).values()): key for key in batch}
                existing_entries = {
                    tuple(_make_primary_key(stored_suppression).values()): stored_suppression
                    for stored_suppression in _find(connection, batch, ~suppressions.c.removed)
                }
                tombstone = {
                    "removed": True,
                    "version": version,
                    "reason": "",
                    "expires_at": format_time(now + _TOMBSTONE_TTL),
                }
                key_conditions = [column == bindparam(f"the_{column.name}") for column in suppressions.primary_key]
                if existing_entries:
                    parameter_names = [f"the_{column.name}" for column in suppressions.primary_key]
                    rows = [dict(zip(parameter_names, key, strict=True)) for key in existing_entries]
                    connection.execute(update(suppressions).where(*key_conditions).values(tombstone), rows)
                removed_entries += [wanted_keys[key] for key in existing_entries]
                changed_entries = [
                    RuleChange(suppression.pattern, suppression) for suppression in existing_entries.values()
                ]
                self._database.audit_changes(connection, _COUNTER, changed_entries, now)
        return removed_entries

    def _find_replaced(
        self, connection: Connection, batch: Sequence[Suppression], now: datetime
    ) -> dict[str, Suppression]:
        """Return the suppressions that *batch* will replace, keyed by pattern, for the audit log.

        The result is empty if the changes are not audited individually.
        """
        if self._database.author is None or len(batch) > MAX_INDIVIDUAL_CHANGES:
            return {}
        return {
            suppression.pattern: suppression for suppression in _find(connection, batch, *_build_active_conditions(now))
        }

    @contextlib.contextmanager
    def _write_transaction(self, now: datetime) -> Iterator[tuple[Connection, int]]:
        """Open a write transaction and yield it with the version to assign to changed rows."""
        with self._database.versioned_transaction(_COUNTER) as connection:
            _delete_expired(connection, now)
            version: int = connection.execute(select(changes.c.version).where(changes.c.name == _COUNTER)).scalar_one()
            yield connection, version


def _find(connection: Connection, keys: Iterable[Suppression], *conditions: Any) -> list[Suppression]:
    """Look up suppressions by primary key, keeping only those that satisfy the given SQL conditions."""
    wanted_keys = {tuple(_make_primary_key(key).values()) for key in keys}
    patterns = sorted({pattern for pattern, _, _ in wanted_keys})
    matches: list[Suppression] = []
    for offset in range(0, len(patterns), _QUERY_BATCH_SIZE):
        batch_condition = suppressions.c.pattern.in_(patterns[offset : offset + _QUERY_BATCH_SIZE])
        matches += map(
            _from_row_with_date, connection.execute(select(suppressions).where(*conditions, batch_condition))
        )
    return [suppression for suppression in matches if tuple(_make_primary_key(suppression).values()) in wanted_keys]


def _build_upsert(connection: Connection) -> Insert:
    dialect: Any = import_module(f"sqlalchemy.dialects.{connection.dialect.name}")  # already imported by the engine
    statement = dialect.insert(suppressions)
    keys = list(suppressions.primary_key)
    updated_columns = {column.name: statement.excluded[column.name] for column in suppressions.c if column not in keys}
    upsert: Insert = statement.on_conflict_do_update(index_elements=keys, set_=updated_columns)
    return upsert


def _delete_expired(connection: Connection, now: datetime) -> None:
    """Delete old tombstones and expired rows. Expired rows need no tombstone, as readers check expiry themselves."""
    expired_condition = suppressions.c.expires_at <= format_time(now)
    max_purged_query = select(func.max(suppressions.c.version)).where(expired_condition, suppressions.c.removed)
    last_purged_version = connection.execute(max_purged_query).scalar_one()
    if last_purged_version is not None:
        connection.execute(update(changes).where(changes.c.name == _PURGED_COUNTER).values(version=last_purged_version))
    connection.execute(delete(suppressions).where(expired_condition))


def _build_active_conditions(now: datetime) -> tuple[Any, ...]:
    """Return the WHERE conditions for rows that are neither removed nor expired."""
    expires_at = suppressions.c.expires_at
    return ~suppressions.c.removed, or_(expires_at.is_(None), expires_at > format_time(now))


def _make_primary_key(suppression: Suppression) -> dict[str, str]:
    sender_domain = _ANY if suppression.sender_domain is None else suppression.sender_domain
    return {"pattern": suppression.pattern, "sender_domain": sender_domain, "tag": suppression.tag or ""}


def _to_row(suppression: Suppression, version: int) -> dict[str, object]:
    assert suppression.created_at is not None
    return _make_primary_key(suppression) | {
        "reason": suppression.reason,
        "expires_at": None if suppression.expires_at is None else format_time(suppression.expires_at),
        "created_at": format_time(suppression.created_at),
        "removed": False,
        "version": version,
    }


def _from_row(row: Any) -> Suppression:
    return Suppression(
        pattern=row.pattern,
        sender_domain=None if row.sender_domain == _ANY else row.sender_domain,
        tag=row.tag or None,
        reason=row.reason,
        expires_at=None if row.expires_at is None else parse_time(row.expires_at),
    )


def _from_row_with_date(row: Any) -> Suppression:
    return replace(_from_row(row), created_at=parse_time(row.created_at))
