"""Read the audit log and record queue operations in it. The database records rule changes itself."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from datetime import UTC
from typing import TypeVar

from mtaq.console.answers import ChangeList, ChangeRow, Chip, Effect, Headline
from mtaq.console.viewer import author
from mtaq.state.aside import aside
from mtaq.state.change_log import NotedChange
from mtaq.state.database import Database, StateUnavailable
from mtaq.state.kinds import KINDS

T = TypeVar("T")

PAGE = 50
ANSWER_S = 10.0


class Changes:
    """The audit log in the database at *address*."""

    def __init__(self, address: str) -> None:
        self._address = address

    async def list(self, cursor: str = "") -> ChangeList:
        """Return a page of records, newest first. *cursor* is the previous page's ``next``.

        Raises:
            StateUnavailable: The database is unreachable.
            TimeoutError: The query timed out.
        """
        found = await self._do(lambda database: database.noted(below=cursor, most=PAGE + 1))
        rows = [_row(change) for change in found[:PAGE]]
        text = "The audit log is empty."
        if rows:
            text = f"The last change was made on {rows[0].at.day} {rows[0].at:%B at %H:%M} UTC."
        following = found[PAGE - 1].id if len(found) > PAGE else None
        return ChangeList(headline=Headline(text=text), rows=rows, next=following)

    async def note(self, effect: Effect) -> Effect:
        """Record a completed operation and return *effect*, with a warning added if recording failed."""
        if not effect.done:
            return effect
        try:
            await self._do(lambda database: database.note_deed(effect.command))
        except (StateUnavailable, TimeoutError):
            missing = Chip(
                text=("This was not recorded in the audit log because the database is unavailable."), tone="later"
            )
            return effect.model_copy(update={"sentences": [*effect.sentences, missing]})
        return effect

    async def _do(self, work: Callable[[Database], T]) -> T:
        def at_once() -> T:
            database = Database(self._address, author=author())
            database.open()
            with contextlib.closing(database):
                return work(database)

        return await aside(at_once, timeout_s=ANSWER_S)


def _row(change: NotedChange) -> ChangeRow:
    """Format an audit record for display."""
    what = change.what
    if change.before is not None or change.after is not None:
        verb = "Added" if change.before is None else "Removed" if change.after is None else "Changed"
        kind = KINDS.get(change.kind)
        name = (kind.one if kind else "") or change.kind.replace("_", " ").removesuffix("s")
        number = (change.after or change.before or {}).get("entries") if not what else None
        what = f"{verb} {number:,} {name}s" if number else f"{verb} {name} {what}"
    return ChangeRow(
        at=change.at.astimezone(UTC), user=change.author.name, way=change.author.way, what=what, before=change.before,
        after=change.after,
    )  # fmt: skip
