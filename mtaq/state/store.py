"""SQL storage for all rule types except suppressions. The caller provides the transaction."""

from __future__ import annotations

import json
from collections.abc import Iterable
from datetime import datetime
from typing import Any

from sqlalchemy import ColumnElement, Connection, Table, bindparam, delete, func, insert, null, select

from mtaq.model.errors import MtaqError
from mtaq.model.times import format_time
from mtaq.state.entry import Entry, Kind
from mtaq.state.rows import from_json, to_json
from mtaq.state.tables import OWN, control

#: Maximum number of manual rules per type. Rules are checked for every message, and more than this suggests a runaway
#: script.
MOST_ENTRIES = 10_000
#: Maximum number of automatic rules per type. Those closest to expiry are evicted first.
MOST_AUTOMATIC = 10_000
#: IDs per query.
_AT_ONCE = 1000


class TooManyEntries(MtaqError):
    """The maximum number of rules of one type would be exceeded."""


def read(connection: Connection, kind: Kind) -> list[Any]:
    """Return all rules of a type, including expired ones. Invalid rows are skipped."""
    found = []
    for row in connection.execute(select(_table(kind)).where(*_of(kind))).mappings():
        try:
            found.append(from_json(kind.entry, dict(row) if kind.name in OWN else json.loads(row["entry"])))
        except ValueError:
            continue
    return found


def put(connection: Connection, kind: Kind, entries: Iterable[Entry], *, now: datetime) -> list[Entry]:
    """Add or replace *rules* by ID and return the new ones. An automatic rule can only extend an existing one.

    Raises:
        TooManyRules: The limit for this type would be exceeded.
    """
    _clear(connection, kind, now)
    wanted = {entry.id: entry for entry in entries}
    there = _ends(connection, kind, wanted)
    for id in [id for id, ends in there.items() if _lasts_as_long(ends, wanted[id])]:
        del wanted[id]
    _remove(connection, kind, wanted.keys() & there.keys())
    if wanted:
        connection.execute(insert(_table(kind)), [_row(kind, entry) for entry in wanted.values()])
    _bound(connection, kind)
    return [entry for id, entry in wanted.items() if id not in there]


def remove(connection: Connection, kind: Kind, ids: Iterable[str], *, now: datetime) -> list[str]:
    """Remove rules and return the IDs of those that existed and had not expired."""
    _clear(connection, kind, now)
    wanted = list(dict.fromkeys(ids))
    there = _ends(connection, kind, wanted)
    _remove(connection, kind, there)
    return [id for id in wanted if id in there]


def _table(kind: Kind) -> Table:
    return OWN.get(kind.name, control)


def _of(kind: Kind) -> list[ColumnElement[bool]]:
    """Return the WHERE conditions that select *rule_type* in the shared table."""
    return [] if kind.name in OWN else [control.c.kind == kind.name]


def _key(kind: Kind, id: str) -> dict[str, str]:
    """Return the primary key of a rule."""
    names = [column.name for column in _table(kind).primary_key]
    return dict(zip(names, id.split(" ", len(names) - 1) if kind.name in OWN else (kind.name, id), strict=True))


def _row(kind: Kind, entry: Entry) -> dict[str, object]:
    if kind.name in OWN:
        found = to_json(entry, complete=True)
        return {column.name: found[column.name] for column in OWN[kind.name].c}
    ends = None if entry.expires_at is None else format_time(entry.expires_at)
    return _key(kind, entry.id) | {
        "entry": json.dumps(to_json(entry)), "expires_at": ends, "automatic": entry.automatic
    }  # fmt: skip


def _ends(connection: Connection, kind: Kind, ids: Iterable[str]) -> dict[str, str | None]:
    """Return the expiry of each existing rule among *ids*."""
    table, wanted = _table(kind), list(ids)
    ends = table.c.expires_at if "expires_at" in table.c else null()
    keys = list(table.primary_key) if kind.name in OWN else [table.c.id]
    found: dict[str, str | None] = {}
    for place in range(0, len(wanted), _AT_ONCE):
        last = [_key(kind, id)[keys[-1].name] for id in wanted[place : place + _AT_ONCE]]
        for *key, end in connection.execute(select(*keys, ends).where(*_of(kind), keys[-1].in_(last))):
            found[" ".join(key)] = end
    return {id: found[id] for id in wanted if id in found}


def _lasts_as_long(ends: str | None, entry: Entry) -> bool:
    """Return whether *rule* is automatic and would not outlast the stored rule, which expires at *expires_at*."""
    return entry.automatic and (
        ends is None or (entry.expires_at is not None and ends >= format_time(entry.expires_at))
    )


def _clear(connection: Connection, kind: Kind, now: datetime) -> None:
    """Delete expired rules."""
    table = _table(kind)
    if "expires_at" in table.c:
        connection.execute(delete(table).where(*_of(kind), table.c.expires_at <= format_time(now)))


def _remove(connection: Connection, kind: Kind, ids: Iterable[str]) -> None:
    table = _table(kind)
    is_wanted = [column == bindparam(f"the_{column.name}") for column in table.primary_key]
    keys = [{f"the_{name}": value for name, value in _key(kind, id).items()} for id in ids]
    if keys:
        connection.execute(delete(table).where(*is_wanted), keys)


def _bound(connection: Connection, kind: Kind) -> None:
    """Reject too many manual rules and evict surplus automatic ones."""
    table = _table(kind)
    if "automatic" not in table.c:
        return
    own = select(func.count()).select_from(table).where(*_of(kind), ~table.c.automatic)
    if kind.is_bounded and connection.execute(own).scalar_one() > MOST_ENTRIES:
        words = kind.name.replace("_", " ")
        raise TooManyEntries(f"more than {MOST_ENTRIES} {words}; remove some, or use wildcards")
    automatic = select(list(table.primary_key)[-1]).where(*_of(kind), table.c.automatic)
    surplus = automatic.order_by(table.c.expires_at.desc()).offset(MOST_AUTOMATIC)
    _remove(connection, kind, connection.execute(surplus).scalars().all())
