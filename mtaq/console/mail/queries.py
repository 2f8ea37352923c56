"""Read the message index on behalf of the current viewer, off the event loop."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from itertools import chain, islice
from pathlib import Path
from typing import TypeVar

from mtaq.admin.csv_export import format_csv_rows
from mtaq.broker.setup import archive_queues
from mtaq.config import Settings
from mtaq.console.auth.viewer import viewer
from mtaq.console.mail.history_reader import HistoryReader
from mtaq.console.mail.index import MailIndex
from mtaq.console.mail.scan import ROW_COLUMNS, Scanner, parse_state_filter
from mtaq.console.mail.search import find_messages
from mtaq.console.mail.selection import MessageSelection
from mtaq.console.mail.status import build_message_row
from mtaq.console.mail.traces import find_trace
from mtaq.console.mail.visibility import find_by_id, find_by_transaction_id
from mtaq.console.schemas.mail import MessageList, MessageRow, TraceDetails
from mtaq.limits.deadlines import scale_deadline
from mtaq.model.times import utc_now
from mtaq.rules.blocking import run_in_thread
from mtaq.storage import catalogue
from mtaq.telemetry.query import parse_query
from mtaq.telemetry.trace_types import TraceStep

T = TypeVar("T")

QUERY_TIMEOUT_S = 10.0
#: For selections, which may scan the whole index.
SELECTION_TIMEOUT_S = 60.0
#: How long a lookup waits for a message that may have just been injected.
CATCH_UP_TIMEOUT_S = 1.0

_CSV_COLUMNS = (
    "id", "at", "updated_at", "sender", "recipient", "subject", "tags", "outcome", "status", "attempts", "site",
    "mx_host", "reply_code", "enhanced_code", "reply_text", "next_attempt_at", "header_message_id", "copy_id",
)  # fmt: skip


class MessageQueries:
    """Queries the message index to search, trace, select and export messages."""

    def __init__(self, settings: Settings, index_path: Path, history: HistoryReader) -> None:
        self._index_path = index_path
        self._history = history
        self._history_directory = Path(settings.process.data_directory) / catalogue.HISTORY
        self._has_archive = bool(archive_queues(settings))
        self._inbox = settings.queues.rabbitmq_inbox

    async def run(self, query: Callable[[MailIndex], T], timeout_s: float = QUERY_TIMEOUT_S) -> T:
        """Run a query function in a thread, with its own connection to the message index."""

        def run_query() -> T:
            with contextlib.closing(MailIndex(self._index_path)) as index:
                return query(index)

        return await run_in_thread(run_query, timeout_s=timeout_s)

    async def search(self, query: str, *, outcome: str = "all", cursor: str | None = None) -> MessageList:
        """Return a page of search results; see ``find_messages``."""
        domains, now = viewer.get().domains, utc_now()
        return await self.run(
            lambda index: find_messages(
                index,
                query,
                outcome=outcome,
                cursor=cursor,
                domains=domains,
                now=now,
                has_archive=self._has_archive,
                inbox=self._inbox,
            )
        )

    async def trace(self, id: str) -> tuple[TraceDetails, list[TraceStep]] | None:
        """Return the trace of a message and its raw steps, or ``None`` if it is not found."""

        def query(index: MailIndex) -> tuple[TraceDetails, list[TraceStep]] | None:
            directory = self._history_directory
            return find_trace(
                index, directory, id, viewer.get(), utc_now(), has_archive=self._has_archive, inbox=self._inbox
            )

        result = await self.run(query)
        if result is None:
            await self._history.catch_up(scale_deadline(CATCH_UP_TIMEOUT_S))
            result = await self.run(query)
        return result

    async def select(self, selection: MessageSelection, *, limit: int) -> list[MessageRow]:
        """Return at most *limit* of the selected messages, newest first; see ``select_rows``."""

        def query(index: MailIndex) -> list[MessageRow]:
            rows, now = select_rows(index, selection, parse_state_filter(selection.outcome)), utc_now()
            return [
                build_message_row(row, now, has_archive=self._has_archive, inbox=self._inbox)
                for row in islice(rows, limit)
            ]

        return await self.run(query, SELECTION_TIMEOUT_S)

    def export_csv(self, text: str, outcome: str) -> Iterator[str]:
        """Return all results of a search as chunks of CSV. Iterating over them blocks.

        Raises:
            QueryError: The query is invalid.
        """
        now, domains = utc_now(), viewer.get().domains
        query = parse_query(text, now=now)

        def generate() -> Iterator[str]:
            yield format_csv_rows([_CSV_COLUMNS])
            with contextlib.closing(MailIndex(self._index_path)) as index:
                for rows in filter(None, Scanner(index, query, domains).rows(parse_state_filter(outcome))):
                    yield format_csv_rows(_format_csv_row(build_message_row(row, now)) for row in rows)

        return generate()


def select_rows(
    index: MailIndex, selection: MessageSelection, state: int | None, columns: str = ROW_COLUMNS
) -> Iterator[sqlite3.Row]:
    """Return the index rows of the selected messages that are in the given state and visible to the viewer.

    Each row includes at least the requested columns.

    Raises:
        FieldError: The selection has both IDs and search terms, or neither.
        QueryError: The query is invalid.
    """
    caller, query = viewer.get(), selection.parse(utc_now())
    if query is not None:
        return chain.from_iterable(Scanner(index, query, caller.domains).rows(state, columns))
    rows = {
        row["number"]: row
        for id in dict.fromkeys(selection.ids)
        for row in find_by_id(index, id, caller) or find_by_transaction_id(index, id, caller)
    }
    return (row for row in rows.values() if state in (None, row["state"]))


def _format_csv_row(message: MessageRow) -> list[str]:
    values = message.model_dump(mode="json", include=set(_CSV_COLUMNS)) | {"tags": ",".join(message.tags)}
    return ["" if values[name] is None else str(values[name]) for name in _CSV_COLUMNS]
