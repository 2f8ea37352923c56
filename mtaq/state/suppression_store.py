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
from mtaq.state.change_log import MOST_SINGLE, Changed
from mtaq.state.database import Database
from mtaq.state.patterns import AddressPatterns
from mtaq.state.suppressions import Page, Suppression
from mtaq.state.tables import changes, suppressions

#: Rows written per transaction (and so per version), and rows read per page. The page must be the larger.
MOST_CHANGED = 5_000
MOST_READ = 10_000

_REMEMBERED = timedelta(days=1)
_NAME, _FORGOTTEN = "suppressions", "suppressions_forgotten"

#: Patterns per query.
_AT_ONCE = 900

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

    def read(self, known: int, *, is_begun: bool = False) -> Page:
        """Return one page of the changes made after *known_version*.

        Args:
            known_version: The version of the previous page, or 0 to read everything.
            is_continuation: Whether a full reload is in progress.
        """
        with self._database.connected() as connection:
            numbers = {row.name: row.version for row in connection.execute(select(changes))}
            is_past = known < numbers[_FORGOTTEN] and not is_begun
            is_whole = known == 0 or is_past or known > numbers[_NAME]
            known = 0 if is_whole else known
            columns = suppressions.c
            pages = select(suppressions).where(columns.version > known).order_by(columns.version)
            rows = connection.execute(pages.limit(MOST_READ + 1)).all()
        is_last = len(rows) <= MOST_READ
        # The rows of the last version may extend beyond this page, so leave them for the next one.
        version = numbers[_NAME] if is_last else rows[-1].version - 1
        rows = [row for row in rows if row.version <= version]
        added = [_entry(row) for row in rows if not row.removed]
        removed = [_entry(row) for row in rows if row.removed]
        return Page(added, removed, version, is_last, is_whole)

    def count(self, now: datetime) -> int:
        """Return the number of unexpired suppressions."""
        with self._database.connected() as connection:
            counted = select(func.count()).select_from(suppressions).where(*_there(now))
            number: int = connection.execute(counted).scalar_one()
        return number

    def holding(self, address: str, now: datetime) -> list[Suppression]:
        """Return the suppressions that match the normalized *address*, regardless of sender and tag."""
        pattern = suppressions.c.pattern
        is_wildcard = or_(pattern.contains("*", autoescape=True), pattern.contains("?", autoescape=True))
        with self._database.connected() as connection:

            def found(condition: Any) -> list[Suppression]:
                return [_dated(row) for row in connection.execute(select(suppressions).where(*_there(now), condition))]

            exact, wildcards = found(pattern.in_([address, address.rpartition("@")[2]])), found(is_wildcard)
        patterns = AddressPatterns([(entry.pattern, "wildcard") for entry in wildcards])
        return [*exact, *(wildcards[index] for index in patterns.matching(address))]

    def find(self, key: Suppression, now: datetime) -> Suppression | None:
        """Return the entry with the pattern, sender and tag of *key*, or ``None``."""
        with self._database.connected() as connection:
            return next(iter(_find(connection, [key], *_there(now))), None)

    def version(self) -> int:
        """Return the current version of the table."""
        with self._database.connected() as connection:
            return int(connection.execute(select(changes.c.version).where(changes.c.name == _NAME)).scalar_one())

    def there(self, keys: Iterable[Suppression], now: datetime, version: int) -> list[Suppression]:
        """Return the suppressions identified by *keys* that have not changed since *version*.

        Pass at most a few thousand keys.
        """
        with self._database.connected() as connection:
            return _find(connection, keys, *_there(now), suppressions.c.version <= version)

    def all(self, now: datetime, after: Suppression | None = None) -> Iterator[Suppression]:
        """Yield all suppressions in pattern order, optionally starting after *after*. Rows are fetched in pages."""
        columns, last = suppressions.c, None if after is None else _Key(**_key(after))
        query = select(suppressions).where(*_there(now)).order_by(*suppressions.primary_key).limit(MOST_READ)
        while True:
            piece = query
            if last is not None:
                # Expanded by hand, because some SQLite versions don't use the index for row-value comparisons.
                later_tag = and_(columns.sender_domain == last.sender_domain, columns.tag > last.tag)
                later = or_(columns.sender_domain > last.sender_domain, later_tag)
                piece = query.where(columns.pattern >= last.pattern, or_(columns.pattern > last.pattern, later))
            with self._database.connected() as connection:
                rows = connection.execute(piece).all()
            yield from map(_dated, rows)
            if len(rows) < MOST_READ:
                return
            last = _Key(rows[-1].pattern, rows[-1].sender_domain, rows[-1].tag)

    def put(
        self, entries: Iterable[Suppression], *, now: datetime, on_stored: Callable[[int], None] = lambda number: None
    ) -> int:
        """Add or replace suppressions and return their count.

        *on_stored* is called after each transaction with the number stored so far.
        """
        number, rest = 0, iter(entries)
        while some := list(itertools.islice(rest, MOST_CHANGED)):
            with self._changing(now) as (connection, version):
                before = self._before(connection, some, now)
                rows = {tuple(_key(entry).values()): _row(entry, version) for entry in some}
                connection.execute(_upsert(connection), list(rows.values()))
                changed = [Changed(entry.pattern, before.get(entry.pattern), entry) for entry in some]
                self._database.note(connection, _NAME, changed, now)
            number += len(some)
            on_stored(number)
        return number

    def remove(self, keys: Iterable[Suppression], *, now: datetime) -> list[Suppression]:
        """Remove the suppressions identified by *keys* and return those that existed."""
        found: list[Suppression] = []
        rest = iter(keys)
        while some := list(itertools.islice(rest, MOST_CHANGED)):
            with self._changing(now) as (connection, version):
                wanted = {tuple(_key(key).values()): key for key in some}
                there = {tuple(_key(each).values()): each for each in _find(connection, some, ~suppressions.c.removed)}
                gone = {"removed": True, "version": version, "reason": "", "expires_at": format_time(now + _REMEMBERED)}
                is_key = [column == bindparam(f"the_{column.name}") for column in suppressions.primary_key]
                if there:
                    names = [f"the_{column.name}" for column in suppressions.primary_key]
                    rows = [dict(zip(names, key, strict=True)) for key in there]
                    connection.execute(update(suppressions).where(*is_key).values(gone), rows)
                found += [wanted[key] for key in there]
                changed = [Changed(entry.pattern, entry) for entry in there.values()]
                self._database.note(connection, _NAME, changed, now)
        return found

    def _before(self, connection: Connection, some: Sequence[Suppression], now: datetime) -> dict[str, Suppression]:
        """Return the suppressions that *batch* will replace, by pattern, if they are audited individually."""
        if self._database.author is None or len(some) > MOST_SINGLE:
            return {}
        return {entry.pattern: entry for entry in _find(connection, some, *_there(now))}

    @contextlib.contextmanager
    def _changing(self, now: datetime) -> Iterator[tuple[Connection, int]]:
        """Open a write transaction and yield it with the version to assign to changed rows."""
        with self._database.counting(_NAME) as connection:
            _clear(connection, now)
            version: int = connection.execute(select(changes.c.version).where(changes.c.name == _NAME)).scalar_one()
            yield connection, version


def _find(connection: Connection, keys: Iterable[Suppression], *conditions: Any) -> list[Suppression]:
    """Return the suppressions identified by *keys* that satisfy *conditions*."""
    wanted = {tuple(_key(key).values()) for key in keys}
    patterns = sorted({pattern for pattern, _, _ in wanted})
    found: list[Suppression] = []
    for place in range(0, len(patterns), _AT_ONCE):
        some = suppressions.c.pattern.in_(patterns[place : place + _AT_ONCE])
        found += map(_dated, connection.execute(select(suppressions).where(*conditions, some)))
    return [entry for entry in found if tuple(_key(entry).values()) in wanted]


def _upsert(connection: Connection) -> Insert:
    dialect: Any = import_module(f"sqlalchemy.dialects.{connection.dialect.name}")  # already imported by the engine
    statement = dialect.insert(suppressions)
    keys = list(suppressions.primary_key)
    replaced = {column.name: statement.excluded[column.name] for column in suppressions.c if column not in keys}
    upsert: Insert = statement.on_conflict_do_update(index_elements=keys, set_=replaced)
    return upsert


def _clear(connection: Connection, now: datetime) -> None:
    """Delete old tombstones and expired rows. Readers detect expiry themselves, so it needs no tombstone."""
    is_over = suppressions.c.expires_at <= format_time(now)
    forgotten = select(func.max(suppressions.c.version)).where(is_over, suppressions.c.removed)
    last = connection.execute(forgotten).scalar_one()
    if last is not None:
        connection.execute(update(changes).where(changes.c.name == _FORGOTTEN).values(version=last))
    connection.execute(delete(suppressions).where(is_over))


def _there(now: datetime) -> tuple[Any, ...]:
    """Return the WHERE conditions for rows that are neither removed nor expired."""
    ends = suppressions.c.expires_at
    return ~suppressions.c.removed, or_(ends.is_(None), ends > format_time(now))


def _key(entry: Suppression) -> dict[str, str]:
    sender_domain = _ANY if entry.sender_domain is None else entry.sender_domain
    return {"pattern": entry.pattern, "sender_domain": sender_domain, "tag": entry.tag or ""}


def _row(entry: Suppression, version: int) -> dict[str, object]:
    assert entry.created_at is not None
    return _key(entry) | {
        "reason": entry.reason,
        "expires_at": None if entry.expires_at is None else format_time(entry.expires_at),
        "created_at": format_time(entry.created_at),
        "removed": False,
        "version": version,
    }


def _entry(row: Any) -> Suppression:
    return Suppression(
        pattern=row.pattern,
        sender_domain=None if row.sender_domain == _ANY else row.sender_domain,
        tag=row.tag or None,
        reason=row.reason,
        expires_at=None if row.expires_at is None else parse_time(row.expires_at),
    )


def _dated(row: Any) -> Suppression:
    return replace(_entry(row), created_at=parse_time(row.created_at))
