"""Decide which messages a console user or API token may see."""

from __future__ import annotations

import re
import sqlite3

from mtaq.console.auth.viewer import Viewer
from mtaq.console.mail.index import MailIndex
from mtaq.console.mail.query import build_conditions
from mtaq.console.mail.scan import ROW_COLUMNS
from mtaq.telemetry.query import Query, Term


def get_owner_name(caller: Viewer) -> str:
    """Return the name under which *caller*'s injected messages are recorded; empty without authentication."""
    return caller.name and f"{'token' if caller.is_api_client else 'user'}:{caller.name}"


def is_limited_to_own_mail(caller: Viewer) -> bool:
    """Return whether *caller* may see only the messages that it injected."""
    return "view" not in caller.scopes


def find_visible_message(index: MailIndex, id: str, caller: Viewer) -> sqlite3.Row | None:
    """Find the newest message that *caller* may see, by copy ID, message ID or else transaction ID."""
    return next(iter(find_by_id(index, id, caller) or _find(index, id, caller, is_exact=False, limit=1)), None)


def find_by_id(index: MailIndex, id: str, caller: Viewer) -> list[sqlite3.Row]:
    """Return the copy with this ID and then those with this message ID, newest first, if *caller* may see them."""
    return _find(index, id, caller, is_exact=True)


def find_by_transaction_id(index: MailIndex, id: str, caller: Viewer) -> list[sqlite3.Row]:
    """Return the messages of this SMTP transaction, one per recipient, that *caller* may see.

    Only mail received over SMTP matches. Injected messages have IDs chosen by the application, so ``order.1`` may be
    unrelated to ``order``.
    """
    pattern = re.compile(rf"{re.escape(id)}\.[1-9][0-9]*")
    return [row for row in _find(index, id, caller, is_exact=False) if row["client"] and pattern.fullmatch(row["id"])]


def _find(index: MailIndex, id: str, caller: Viewer, *, is_exact: bool, limit: int = -1) -> list[sqlite3.Row]:
    if not is_exact and not id.isascii():  # that search has no index
        return []
    conditions = build_conditions(Query(() if is_exact else (Term("id", id.lower()),)), caller.domains)
    clauses = [(condition.sql, condition.values) for condition in conditions]
    if is_exact:
        clauses.append(("(id = ? OR copy_id = ?) AND ? COLLATE BINARY IN (id, nullif(copy_id, ''))", (id, id, id)))
    if is_limited_to_own_mail(caller):
        clauses.append(("owner = ?", (get_owner_name(caller),)))
    where_clause = " AND ".join(sql for sql, _ in clauses)
    statement = f"SELECT {ROW_COLUMNS} FROM messages WHERE {where_clause}"  # noqa: S608 - values are bound
    parameters = [*(value for _, values in clauses for value in values), id]
    return index.query(f"{statement} ORDER BY +copy_id <> ?, +number DESC LIMIT {limit}", parameters)
