"""Read the audit log and record queue operations in it. The database records rule changes itself."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC
from typing import TypeVar

from mtaq.console.auth.viewer import get_current_author
from mtaq.console.formatting import pluralize
from mtaq.console.rules.nouns import get_rule_noun
from mtaq.console.schemas.common import Chip, Headline
from mtaq.console.schemas.rules import ChangeList, ChangeRow, Effect
from mtaq.rules.audit_log import AuditRecord
from mtaq.rules.database import Database, StateUnavailable, run_with_database

T = TypeVar("T")
E = TypeVar("E", bound=Effect)

PAGE_SIZE = 50
QUERY_TIMEOUT_S = 10.0


class AuditLog:
    """The audit log in the database at *address*."""

    def __init__(self, address: str) -> None:
        self._address = address

    async def list(self, cursor: str = "") -> ChangeList:
        """Return a page of records, newest first. *cursor* is the previous page's ``next``.

        Raises:
            StateUnavailable: The database is unreachable.
            TimeoutError: The query timed out.
        """
        records = await self._with_database(
            lambda database: database.read_audit_log(before_id=cursor, limit=PAGE_SIZE + 1)
        )
        rows = [_format_row(change) for change in records[:PAGE_SIZE]]
        text = "The audit log is empty."
        if rows:
            text = f"The last change was made on {rows[0].at.day} {rows[0].at:%B at %H:%M} UTC."
        next_cursor = records[PAGE_SIZE - 1].id if len(records) > PAGE_SIZE else None
        return ChangeList(headline=Headline(text=text), rows=rows, next=next_cursor)

    async def record(self, effect: E) -> E:
        """Record a completed operation and return *effect*, with a warning added if recording failed."""
        if not effect.done:
            return effect
        try:
            await self._with_database(lambda database: database.audit_operation(effect.command))
        except (StateUnavailable, TimeoutError):
            warning = Chip(
                text="This action was not recorded in the audit log because the database is unavailable.",
                tone="later",
            )
            return effect.model_copy(update={"sentences": [*effect.sentences, warning]})
        return effect

    async def _with_database(self, operation: Callable[[Database], T]) -> T:
        return await run_with_database(self._address, operation, author=get_current_author(), timeout_s=QUERY_TIMEOUT_S)


def _format_row(change: AuditRecord) -> ChangeRow:
    """Format an audit record for display."""
    description = change.what
    if change.before is not None or change.after is not None:
        action = "Added" if change.before is None else "Removed" if change.after is None else "Changed"
        noun = get_rule_noun(change.kind)
        entry_count = (change.after or change.before or {}).get("entries") if not description else None
        description = f"{action} {pluralize(entry_count, noun)}" if entry_count else f"{action} {noun} {description}"
    return ChangeRow(
        at=change.at.astimezone(UTC),
        user=change.author.name,
        way=change.author.way,
        what=description,
        before=change.before,
        after=change.after,
    )
