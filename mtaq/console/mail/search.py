"""Message search: run a query against the index and summarize the results."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from difflib import get_close_matches
from typing import Any

from mtaq.console.formatting import pluralize, spell_count
from mtaq.console.mail.index import STATES, MailIndex
from mtaq.console.mail.query import Condition, build_conditions
from mtaq.console.mail.status import build_message_row
from mtaq.console.problems import parse_cursor
from mtaq.console.schemas import Headline, MessageList, MessageRow, Token
from mtaq.telemetry.query import FILTERS, Query, Term, parse_query

PAGE_SIZE = 50
#: Unindexed searches scan in batches until the time budget is used up; the next page continues from there.
SCAN_BATCH_SIZE, BUDGET_S = 2000, 0.15
#: Result counts are capped at this value.
MAX_COUNT = 10_000
#: Greater than every row number.
_MAX_ROW_NUMBER = 1 << 62
#: The number of candidates considered when suggesting a similar address.
MAX_SUGGESTION_CANDIDATES = 100


def find_messages(
    index: MailIndex, text: str, *, outcome: str, cursor: str | None, domains: Sequence[str] | None, now: datetime
) -> MessageList:
    """Return the messages that match the query *text*, newest first.

    Args:
        outcome: One of ``STATES``, or ``all``.
        cursor: The previous page's ``next``.
        domains: The domains that the user is restricted to, or ``None``.

    Raises:
        QueryError: The query is invalid.
        FieldError: The cursor is invalid.
    """
    started = time.perf_counter()
    query = parse_query(text, now=now)
    lowest = index.first_since(query.since.timestamp()) if query.since is not None else 0
    highest = _MAX_ROW_NUMBER if (cursor_row := parse_cursor(cursor)) is None else cursor_row
    rows, counts, stopped_at = search(index, build_conditions(query, domains), outcome, lowest, highest)
    messages = [build_message_row(row, now) for row in rows[:PAGE_SIZE]]
    next_cursor = rows[PAGE_SIZE - 1]["number"] if len(rows) > PAGE_SIZE else stopped_at
    oldest = index.query("SELECT at FROM messages ORDER BY number LIMIT 1")
    return MessageList(
        headline=_headline(
            messages, counts, query, is_truncated=stopped_at is not None, is_first_page=highest == _MAX_ROW_NUMBER
        ),
        query=str(query),
        tokens=[
            Token(word=_FILTER_NAMES.get(term.kind, "text"), value=term.value, hides=term.negated)
            for term in query.terms
        ],
        counts=counts,
        rows=messages,
        next=None if next_cursor is None else str(next_cursor),
        took_s=round(time.perf_counter() - started, 3),
        kept_since=datetime.fromtimestamp(oldest[0]["at"], UTC) if oldest else None,
        hints=[] if messages else _suggest_queries(index, query, domains),
    )


_FILTER_NAMES: dict[str, Any] = {word: word for word in ("to", "from", "site", "tag", "event", "code", "since", "id")}


def search(
    index: MailIndex, where: Sequence[Condition], outcome: str = "all", lowest: int = 0, highest: int = 1 << 62
) -> tuple[list[sqlite3.Row], dict[str, int], int | None]:
    """Return a page of rows plus one, the counts by state, and the row at which an incomplete scan stopped.

    Indexed conditions need one query. Others are scanned in batches, newest first, for up to ``BUDGET_S``.
    """
    counts = dict.fromkeys(("all", *STATES), 0)
    outcome_sql = f"state = {STATES.index(outcome)}" if outcome in STATES else "1"
    numbers: list[int] = []
    upper = min(highest, index.query("SELECT coalesce(max(number), 0) AS top FROM messages")[0]["top"] + 1)
    is_selective = any(condition.is_selective or _is_selective(index, condition) for condition in where)
    is_indexed = is_selective or any(condition.is_indexed for condition in where)
    number = "+number" if is_selective else "number"  # unary + stops SQLite from scanning by rowid
    values = [value for condition in where for value in condition.values]
    where_sql = " AND ".join([f"{number} < ?", f"{number} >= ?", *(condition.sql for condition in where)])
    # Count in SQL, because sqlite3 reacquires the GIL for every row that it returns.
    statement = (
        # Values are bound.
        f"WITH found AS (SELECT number, state FROM messages WHERE {where_sql} ORDER BY {number} DESC LIMIT ?)"  # noqa: S608
        " SELECT state, count(*), NULL FROM found GROUP BY state UNION ALL SELECT NULL, NULL, number FROM"
        f" (SELECT number FROM found WHERE {outcome_sql} ORDER BY number DESC LIMIT {PAGE_SIZE + 1})"
    )
    stopped_at, started = None, time.perf_counter()
    while upper > lowest:
        lower = lowest if is_indexed else max(lowest, upper - SCAN_BATCH_SIZE)
        for state, row_count, row_number in index.query(statement, (upper, lower, *values, MAX_COUNT)):
            if state is None:
                numbers.append(row_number)
            else:
                counts["all"] += row_count
                counts[STATES[state]] += row_count
        upper = lower
        if counts["all"] >= MAX_COUNT or time.perf_counter() - started > BUDGET_S:
            stopped_at = upper if upper > lowest else None
            break
    del numbers[PAGE_SIZE + 1 :]
    page_sql = f"number IN ({', '.join(map(str, numbers))})"
    site = "(SELECT name FROM sites WHERE sites.id = site) AS site_name"
    # Integers only.
    rows = index.query(f"SELECT messages.*, {site} FROM messages WHERE {page_sql} ORDER BY number DESC")  # noqa: S608
    return rows, counts, stopped_at


def _is_selective(index: MailIndex, condition: Condition) -> bool:
    """Probe the index to see whether *condition* matches few rows."""
    if not condition.may_be_selective:
        return False
    probe_sql = f"SELECT 1 FROM messages WHERE {condition.sql} LIMIT {MAX_COUNT}"  # noqa: S608 - values are bound
    return bool(index.query(f"SELECT count(*) AS many FROM ({probe_sql})", condition.values)[0]["many"] < MAX_COUNT)  # noqa: S608


def _headline(
    rows: Sequence[MessageRow], counts: dict[str, int], query: Query, *, is_truncated: bool, is_first_page: bool
) -> Headline:
    """Summarize the results. On later pages, the summary covers only the remaining, older messages."""
    total, older = counts["all"], "" if is_first_page else "older "
    detail = "Older messages were not searched." if is_truncated else ""
    if not total:
        text = "No messages yet." if not query.terms else _describe_no_results(query)
        text = text if is_first_page else "There are no older messages."
        return Headline(text=text, more=detail)
    recipients = {row.recipient for row in rows}
    recipient_text = f" of {rows[0].recipient}" if len(recipients) == 1 and rows else ""
    if total == 1:
        tone = rows[0].tone if rows else "plain"
        return Headline(text=f"{rows[0].answer}." if rows else "One message.", more=detail, tone=tone)
    total_text = f"more than {MAX_COUNT:,}" if total >= MAX_COUNT else f"{total:,}"
    delivered = counts["delivered"]
    if delivered == total:
        text = f"All {total_text} {older}messages reached the mail server{recipient_text or 's of their recipients'}."
    elif recipient_text:
        text = (
            f"{spell_count(delivered, '').strip()} of {total_text} {older}messages "
            f"reached the mail server{recipient_text}."
        )
    else:
        rest = f"{counts['waiting']:,} queued, {counts['failed']:,} failed"
        text = f"{pluralize(total, f'{older}message')}: {delivered:,} delivered, {rest}."
    return Headline(text=text, more=detail, tone="gone" if delivered == total else "plain")


def _suggest_queries(index: MailIndex, query: Query, domains: Sequence[str] | None) -> list[str]:
    """Suggest queries with a corrected keyword, a similar address, or no time limit."""
    hints = []
    for position, term in enumerate(query.terms):
        if (corrected := _correct_keyword(term)) is not None:
            hints.append(" ".join(map(str, (*query.terms[:position], corrected, *query.terms[position + 1 :]))))
        name, at, domain = term.value.partition("@")
        if term.kind in ("to", "address") and at and name and domain:
            candidates = _similar_recipients(index, term.value, name, domains)
            hints += [f"to:{each}" for each in get_close_matches(term.value, candidates, n=3, cutoff=0.8)]
    if query.since is not None:
        hints.append(" ".join(str(term) for term in query.terms if term.kind != "since"))
    return hints


def _correct_keyword(term: Term) -> Term | None:
    """Return a correction for a term with an unknown keyword, such as ``too:ann``, or ``None``."""
    keyword, colon, value = term.value.partition(":")
    if term.kind not in ("text", "address") or not colon or not value or not keyword.isalpha():
        return None
    kind = next(iter(get_close_matches(keyword, FILTERS, n=1, cutoff=0.75)), None)
    return term._replace(value=value) if kind is None else term._replace(kind=kind, value=value)


def _similar_recipients(index: MailIndex, address: str, name: str, domains: Sequence[str] | None) -> set[str]:
    """Return indexed recipients that share a prefix with *address*, preferring longer prefixes."""
    [visible] = build_conditions(Query(()), domains) or [Condition("1")]
    where = f"recipient >= ? AND recipient < ? || '~' AND {visible.sql}"
    statement = f"SELECT DISTINCT recipient FROM messages WHERE {where} LIMIT ?"  # noqa: S608 - no user input
    candidates: set[str] = set()
    for length in range(len(name) + 1, 1, -1):
        prefix = address[:length]
        candidates.update(
            row["recipient"]
            for row in index.query(statement, (prefix, prefix, *visible.values, MAX_SUGGESTION_CANDIDATES))
        )
        if len(candidates) >= MAX_SUGGESTION_CANDIDATES:
            break
    return candidates - {address}


def _describe_no_results(query: Query) -> str:
    """Describe a query that had no results."""
    phrases = [
        _TERM_PHRASES[term.kind].format(term.value) for term in query.terms if term.kind != "since" and not term.negated
    ]
    since = next((term.value for term in query.terms if term.kind == "since"), "")
    unit = {"d": "days", "h": "hours", "m": "minutes"}.get(since[-1:])
    when = (
        f" in the last {since[:-1]} {unit}" if unit and since[:-1].isdecimal() else f" since {since}" if since else ""
    )
    return " ".join(["No message", *phrases]) + f"{when}."


_TERM_PHRASES = {
    "to": "to {}", "address": "to or from {}", "from": "from {}", "site": "through {}", "tag": "with the tag {}",
    "event": "that was {}", "code": "with the reply {}", "id": "with the ID {}", "text": "with “{}”", "ip":
        "involving {}",
}  # fmt: skip
