"""The audit log: who changed which rule and when, written in the same transaction as the change.

Only changes by users and API clients are recorded; automatic changes go to the event log. The log is limited in size
and contains no secrets. Its table is created on first use, so it needs no schema migration and older versions ignore
it.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from sqlalchemy import Connection, delete, func, insert, inspect, select, text

from mtaq.model.times import format_time, parse_time
from mtaq.state.rows import to_json
from mtaq.state.tables import CREATE_CHANGE_LOG, change_log

#: Number of audit records retained.
MOST_KEPT = 20_000
#: A batch with more changes than this is recorded as a single summary.
MOST_SINGLE = 50
#: Maximum stored length of a text value and of a rule's JSON.
MOST_TEXT, MOST_JSON = 300, 4_000

_SECRET = frozenset({"pem", "sha256", "password", "key", "dkim", "smarthost"})
_LOCK = 0x6D746171  # the same advisory lock that migrations take


class Author(NamedTuple):
    """The author of a change.

    Attributes:
        name: The user or token name; empty when authentication is disabled.
        way: The interface used: ``console``, ``API`` or ``command line``.
    """

    name: str
    way: str


class NotedChange(NamedTuple):
    """One record of the audit log.

    Attributes:
        id: Sorts in chronological order.
        kind: A key of ``RULE_TYPES``, ``suppressions``, or ``queues`` for queue operations.
        what: The rule ID, or a description of the operation.
        before: The rule before the change; ``None`` if it was added.
        after: The rule after the change; ``None`` if it was removed.
    """

    id: str
    at: datetime
    author: Author
    kind: str
    what: str
    before: dict[str, Any] | None = None
    after: dict[str, Any] | None = None


class Changed(NamedTuple):
    """A rule before and after a change; ``None`` means that it did not exist."""

    what: str
    before: object = None
    after: object = None


def note(connection: Connection, author: Author, kind: str, changed: Sequence[Changed], now: datetime) -> None:
    """Record *author*'s changes within the current transaction of *connection*."""
    if not changed:
        return
    if len(changed) > MOST_SINGLE:
        gone = all(each.after is None for each in changed)
        counted = {"entries": len(changed), "first": changed[0].what}
        rows = [("", counted if gone else None, None if gone else counted)]
    else:
        rows = [(each.what, _said(each.before), _said(each.after)) for each in changed]
    if not inspect(connection).has_table(change_log.name):
        if connection.dialect.name == "postgresql":  # two instances could create the table concurrently
            connection.execute(select(func.pg_advisory_xact_lock(_LOCK)))
        connection.execute(text(CREATE_CHANGE_LOG))
    began = time.time_ns()
    common: dict[str, str | None] = {
        "at": format_time(now),
        "author": author.name[:MOST_TEXT],
        "way": author.way,
        "kind": kind,
    }
    values = [
        {
            "id": f"{began + place:020d}{secrets.token_hex(2)}", "what": what[:MOST_TEXT],
            "entry_before": None if before is None else json.dumps(before),
            "entry_after": None if after is None else json.dumps(after),
        } | common
        for place, (what, before, after) in enumerate(rows)
    ]  # fmt: skip
    connection.execute(insert(change_log), values)
    oldest = select(change_log.c.id).order_by(change_log.c.id.desc()).offset(MOST_KEPT).limit(1).scalar_subquery()
    connection.execute(delete(change_log).where(change_log.c.id <= oldest))


def read(connection: Connection, *, below: str, most: int) -> list[NotedChange]:
    """Return up to *limit* records, newest first, optionally only those older than *before_id*."""
    if not inspect(connection).has_table(change_log.name):
        return []
    wanted = select(change_log).order_by(change_log.c.id.desc()).limit(most)
    rows = connection.execute(wanted.where(change_log.c.id < below) if below else wanted).all()
    return [
        NotedChange(
            row.id, parse_time(row.at), Author(row.author, row.way), row.kind, row.what,
            None if row.entry_before is None else json.loads(row.entry_before),
            None if row.entry_after is None else json.loads(row.entry_after),
        )
        for row in rows
    ]  # fmt: skip


def _said(entry: object) -> Any:
    """Return *rule* as JSON with secrets redacted and long values truncated."""
    if entry is None:
        return None
    found = _harmless(to_json(entry))
    return found if len(json.dumps(found)) <= MOST_JSON else {"note": "too large for the audit log"}


def _harmless(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {name: "(hidden)" if name in _SECRET else _harmless(each) for name, each in value.items()}
    if isinstance(value, list):
        return [_harmless(each) for each in value]
    return f"{value[:MOST_TEXT]}…" if isinstance(value, str) and len(value) > MOST_TEXT else value
