"""Run search conditions against the message index, with or without a time limit."""

# ruff: noqa: S608 - statements are built from constants and row numbers, and all values are bound

from __future__ import annotations

import math
import sqlite3
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from mtaq.console.mail.index import MailIndex
from mtaq.console.mail.indexing import DELIVERED, REFUSED, STATES
from mtaq.console.mail.query import Condition, build_conditions, build_state_sql
from mtaq.telemetry.query import Query

PAGE_SIZE = 50
#: Unindexed searches scan in batches until the time budget is used up; the next page continues from there.
SCAN_BATCH_SIZE, BUDGET_S = 4000, 0.05
#: Undelivered messages are spread over the table, so each one costs a page read.
_RARE_STATE_BATCH_SIZE = 500
#: The time for completing the other outcomes' counts.
COUNT_BUDGET_S = 0.02
#: Counting stops at this many matches. A condition with fewer is answered from its index.
MAX_COUNT = 10_000
#: An index up to this size is searched without a time limit, so that its results never depend on timing.
SMALL_INDEX_BYTES = 16 << 20
#: How far rows may be out of time order.
_TIME_MARGIN_S = 120.0

ROW_COLUMNS = "messages.*, (SELECT name FROM sites WHERE sites.id = site) AS site_name"


class ResultPage(NamedTuple):
    """One page of search results.

    Attributes:
        counts: The matches by outcome, from this page on.
        truncated_counts: The counts that are lower bounds.
        next_cursor: The row number below which the search continues, or ``None`` at the end.
    """

    rows: list[dict[str, Any]]
    counts: dict[str, int]
    truncated_counts: list[str]
    next_cursor: int | None


class _ScanResult(NamedTuple):
    numbers: list[int]
    counts: Counter[int]
    stopped_at: int | None


class Scanner:
    """Scans the rows that match a query, newest first."""

    def __init__(
        self, index: MailIndex, query: Query, domains: Sequence[str] | None, cursor: int | None = None
    ) -> None:
        self._index = index
        conditions = build_conditions(query, domains)
        self._where_sql = " AND ".join(condition.sql for condition in conditions) or "1"
        self._values = [value for condition in conditions for value in condition.values]
        self._selective_filter = next(
            (
                search_condition
                for search_condition in conditions
                if search_condition.is_selective or self._is_selective(search_condition)
            ),
            None,
        )
        self._lowest_row = 0 if query.since is None else index.first_since(query.since.timestamp() - _TIME_MARGIN_S)
        bounds = [index.query("SELECT coalesce(max(number), 0) + 1 FROM messages")[0][0]]
        if query.until is not None:
            bounds.append(index.first_since(query.until.timestamp() + _TIME_MARGIN_S))
        self._highest_row: int = min(bounds if cursor is None else [*bounds, cursor])

    def _is_selective(self, condition: Condition) -> bool:
        """Probe the index to see whether *condition* matches few rows."""
        if not condition.may_be_selective:
            return False
        probe_sql = f"SELECT count(*) FROM (SELECT 1 FROM messages WHERE {condition.sql} LIMIT {MAX_COUNT})"
        return bool(self._index.query(probe_sql, condition.values)[0][0] < MAX_COUNT)

    def _iter_batches(self, state: int | None) -> Iterator[tuple[str, list[str | float], int | None]]:
        """Yield each batch's FROM and WHERE clauses, their parameters, and the row at which the next batch begins."""
        batch_upper, lowest_row = self._highest_row, self._lowest_row
        state_clause = "1" if state is None else build_state_sql(state)
        if self._selective_filter is not None:
            source = (
                f"(SELECT number FROM messages WHERE {self._selective_filter.sql}) CROSS JOIN messages USING (number)"
            )
            where_sql = (
                f"+number < ? AND +number >= ? AND {state_clause.replace('state', '+state')} AND {self._where_sql}"
            )
            yield (
                f"FROM {source} WHERE {where_sql}",
                [*self._selective_filter.values, batch_upper, lowest_row, *self._values],
                None,
            )
            return
        is_rare_state = state not in (None, DELIVERED)
        table = "messages INDEXED BY undelivered" if is_rare_state else "messages NOT INDEXED"
        clauses = f"FROM {table} WHERE {state_clause} AND number < ? AND number >= ?"
        scan_clauses = clauses if is_rare_state else f"FROM {table} WHERE number < ? AND number >= ?"
        batch_size = min(SCAN_BATCH_SIZE, _RARE_STATE_BATCH_SIZE) if is_rare_state else SCAN_BATCH_SIZE
        batch_end_sql = f"SELECT number {scan_clauses} ORDER BY number DESC LIMIT 1 OFFSET {batch_size - 1}"
        while batch_upper > lowest_row:
            batch_lower = next(
                (row[0] for row in self._index.query(batch_end_sql, (batch_upper, lowest_row))), lowest_row
            )
            yield (
                f"{clauses} AND {self._where_sql}",
                [batch_upper, batch_lower, *self._values],
                batch_lower if batch_lower > lowest_row else None,
            )
            batch_upper = batch_lower

    def scan(self, state: int | None, deadline: float) -> _ScanResult:
        """Count the matching messages in the given state (``None`` for any), and fetch one page plus one extra row."""
        numbers: list[int] = []
        counts: Counter[int] = Counter()
        for clauses, values, next_batch_start in self._iter_batches(state):
            # One statement, because sqlite3 reacquires the GIL for every row that it returns.
            statement = (
                f"WITH found AS MATERIALIZED (SELECT number, state {clauses})"
                " SELECT state, count(*) FROM found GROUP BY state UNION ALL SELECT NULL, group_concat(number)"
                f" FROM (SELECT number FROM found ORDER BY number DESC LIMIT {max(0, PAGE_SIZE + 1 - len(numbers))})"
            )
            for row_state, value in self._index.query(statement, values):
                if row_state is not None:
                    counts[row_state] += value
                elif value is not None:
                    numbers += sorted(map(int, value.split(",")), reverse=True)
            if time.perf_counter() > deadline or counts.total() >= MAX_COUNT:
                return _ScanResult(numbers, counts, next_batch_start)
        return _ScanResult(numbers, counts, None)

    def rows(self, state: int | None, columns: str = ROW_COLUMNS) -> Iterator[list[sqlite3.Row]]:
        """Yield batches of all matching messages in the given delivery state, newest first."""
        for clauses, values, _ in self._iter_batches(state):
            yield self._index.query(f"SELECT {columns} {clauses} ORDER BY number DESC", values)


def parse_state_filter(outcome: str) -> int | None:
    """Return the state for an ``outcome`` filter, or ``None`` for ``all``."""
    return STATES.index(outcome) if outcome in STATES else None


def find_page(
    index: MailIndex, query: Query, domains: Sequence[str] | None, outcome: str, cursor: int | None
) -> ResultPage:
    """Return a page of search results filtered by outcome, and the number of matches for each outcome.

    If the scan stops early, each outcome is counted separately, so that a few failures are still found among many
    deliveries.
    """
    scanner, wanted_state = Scanner(index, query, domains, cursor), parse_state_filter(outcome)
    is_small = index.size_bytes() <= SMALL_INDEX_BYTES
    page = scanner.scan(wanted_state, math.inf if is_small else time.perf_counter() + BUDGET_S)
    results = {state: page for state in range(len(STATES)) if state == wanted_state or wanted_state is None}
    deadline = math.inf if is_small else time.perf_counter() + COUNT_BUDGET_S
    for state in range(len(STATES)):
        if state not in results or (wanted_state is None and state != DELIVERED and page.stopped_at is not None):
            result = scanner.scan(state, deadline)
            if result.counts[state] >= page.counts[state]:
                results[state] = result
    counts = {STATES[state]: result.counts[state] for state, result in sorted(results.items())}
    truncated_states = [STATES[state] for state, result in sorted(results.items()) if result.stopped_at is not None]
    counts = {name: count for name, count in counts.items() if count or STATES.index(name) <= REFUSED}
    numbers = page.numbers[:PAGE_SIZE]
    return ResultPage(
        index.query_bulk(
            f"SELECT {ROW_COLUMNS} FROM messages WHERE number IN ({','.join(map(str, numbers))}) ORDER BY 1 DESC"
        ),
        {"all": sum(counts.values()), **counts},
        ["all", *truncated_states] if truncated_states else [],
        numbers[-1] if len(page.numbers) > PAGE_SIZE else page.stopped_at,
    )
