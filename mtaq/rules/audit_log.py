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
from mtaq.rules.rows import to_json
from mtaq.rules.tables import change_log
from mtaq.storage import catalogue

#: Number of audit records retained.
MAX_RECORDS = 20_000
#: A batch with more changes than this is recorded as a single summary.
MAX_INDIVIDUAL_CHANGES = 50
#: Maximum stored length of a text value and of a rule's JSON.
MAX_TEXT_LENGTH, MAX_JSON_LENGTH = 300, 4_000

_SECRET_FIELDS = frozenset(
    {"pem", "sha256", "password", "oauth2_client_secret", "oauth2_refresh_token", "key", "dkim", "smarthost"}
)
_ADVISORY_LOCK = 0x6D746171  # the same advisory lock that migrations take


class Author(NamedTuple):
    """The author of a change.

    Attributes:
        name: The user or token name; empty when authentication is disabled.
        way: The interface used: ``console``, ``API`` or ``command line``.
    """

    name: str
    way: str


class AuditRecord(NamedTuple):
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


class RuleChange(NamedTuple):
    """A rule before and after a change; ``None`` means that it did not exist."""

    rule_id: str
    before: object = None
    after: object = None


def record_changes(
    connection: Connection, author: Author, rule_type: str, changes: Sequence[RuleChange], now: datetime
) -> None:
    """Write rule changes and their author to the audit log, within the current database transaction."""
    if not changes:
        return
    if len(changes) > MAX_INDIVIDUAL_CHANGES:
        all_removed = all(change.after is None for change in changes)
        summary = {"entries": len(changes), "first": changes[0].rule_id}
        rows = [("", summary if all_removed else None, None if all_removed else summary)]
    else:
        rows = [(change.rule_id, _to_audit_json(change.before), _to_audit_json(change.after)) for change in changes]
    if not inspect(connection).has_table(change_log.name):
        if connection.dialect.name == "postgresql":  # two instances could create the table concurrently
            connection.execute(select(func.pg_advisory_xact_lock(_ADVISORY_LOCK)))
        connection.execute(text(catalogue.AUDIT_LOG.script))
    base_ns = time.time_ns()
    common_columns: dict[str, str | None] = {
        "at": format_time(now),
        "author": author.name[:MAX_TEXT_LENGTH],
        "way": author.way,
        "kind": rule_type,
    }
    values = [
        {
            "id": f"{base_ns + index:020d}{secrets.token_hex(2)}", "what": subject[:MAX_TEXT_LENGTH],
            "entry_before": None if before is None else json.dumps(before),
            "entry_after": None if after is None else json.dumps(after),
        } | common_columns
        for index, (subject, before, after) in enumerate(rows)
    ]  # fmt: skip
    connection.execute(insert(change_log), values)
    oldest_id_query = (
        select(change_log.c.id).order_by(change_log.c.id.desc()).offset(MAX_RECORDS).limit(1).scalar_subquery()
    )
    connection.execute(delete(change_log).where(change_log.c.id <= oldest_id_query))


def read(connection: Connection, *, before_id: str, limit: int) -> list[AuditRecord]:
    """Return up to *limit* records, newest first, optionally only those older than *before_id*."""
    if not inspect(connection).has_table(change_log.name):
        return []
    query = select(change_log).order_by(change_log.c.id.desc()).limit(limit)
    rows = connection.execute(query.where(change_log.c.id < before_id) if before_id else query).all()
    return [
        AuditRecord(
            row.id, parse_time(row.at), Author(row.author, row.way), row.kind, row.what,
            None if row.entry_before is None else json.loads(row.entry_before),
            None if row.entry_after is None else json.loads(row.entry_after),
        )
        for row in rows
    ]  # fmt: skip


def _to_audit_json(rule: object) -> Any:
    """Return *rule* as JSON with secrets redacted and long values truncated."""
    if rule is None:
        return None
    data = _redact(to_json(rule))
    return data if len(json.dumps(data)) <= MAX_JSON_LENGTH else {"note": "too large for the audit log"}


def _redact(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {name: "(hidden)" if name in _SECRET_FIELDS else _redact(item) for name, item in value.items()}
    if isinstance(value, list):
        return [_redact(item) for item in value]
    return f"{value[:MAX_TEXT_LENGTH]}…" if isinstance(value, str) and len(value) > MAX_TEXT_LENGTH else value
