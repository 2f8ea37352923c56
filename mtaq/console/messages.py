"""Message search: run a query against the index and summarize the results."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from difflib import get_close_matches
from typing import Any

from mtaq.console.answers import Headline, MessageList, MessageRow, Token
from mtaq.console.fates import message_row
from mtaq.console.mail_index import STATES, MailIndex
from mtaq.console.mail_query import Condition, conditions
from mtaq.console.problems import place_of
from mtaq.console.words import begin, count
from mtaq.telemetry.query import WORDS, Query, Term, parse_query

PAGE = 50
#: Unindexed searches scan in batches until the time budget is used up; the next page continues from there.
STEP, BUDGET_S = 2000, 0.15
#: Result counts are capped at this value.
MOST_COUNTED = 10_000
#: Greater than every row number.
_FIRST = 1 << 62
#: The number of candidates considered when suggesting a similar address.
MOST_NEAR = 100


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
    began = time.perf_counter()
    query = parse_query(text, now=now)
    lowest = index.first_since(query.since.timestamp()) if query.since is not None else 0
    highest = _FIRST if (place := place_of(cursor)) is None else place
    rows, counts, looked_to = search(index, conditions(query, domains), outcome, lowest, highest)
    found = [message_row(row, now) for row in rows[:PAGE]]
    following = rows[PAGE - 1]["number"] if len(rows) > PAGE else looked_to
    oldest = index.ask("SELECT at FROM messages ORDER BY number LIMIT 1")
    return MessageList(
        headline=_headline(found, counts, query, is_cut=looked_to is not None, is_first=highest == _FIRST),
        query=str(query),
        tokens=[Token(word=_WORDS.get(term.kind, "text"), value=term.value, hides=term.hides) for term in query.terms],
        counts=counts,
        rows=found,
        next=None if following is None else str(following),
        took_s=round(time.perf_counter() - began, 3),
        kept_since=datetime.fromtimestamp(oldest[0]["at"], UTC) if oldest else None,
        hints=[] if found else _hints(index, query, domains),
    )


_WORDS: dict[str, Any] = {word: word for word in ("to", "from", "site", "tag", "event", "code", "since", "id")}


def search(
    index: MailIndex, where: Sequence[Condition], outcome: str = "all", lowest: int = 0, highest: int = 1 << 62
) -> tuple[list[sqlite3.Row], dict[str, int], int | None]:
    """Return a page of rows plus one, the counts by state, and the row at which an incomplete scan stopped.

    Indexed conditions need one query. Others are scanned in batches, newest first, for up to ``BUDGET_S``.
    """
    counts = dict.fromkeys(("all", *STATES), 0)
    wanted = f"state = {STATES.index(outcome)}" if outcome in STATES else "1"
    numbers: list[int] = []
    above = min(highest, index.ask("SELECT coalesce(max(number), 0) AS top FROM messages")[0]["top"] + 1)
    is_few = any(condition.is_few or _is_few(index, condition) for condition in where)
    is_indexed = is_few or any(condition.is_indexed for condition in where)
    number = "+number" if is_few else "number"  # unary + stops SQLite from scanning by rowid
    values = [value for condition in where for value in condition.values]
    holds = " AND ".join([f"{number} < ?", f"{number} >= ?", *(condition.sql for condition in where)])
    # Count in SQL, because sqlite3 reacquires the GIL for every row that it returns.
    statement = (
        # Values are bound.
        f"WITH found AS (SELECT number, state FROM messages WHERE {holds} ORDER BY {number} DESC LIMIT ?)"  # noqa: S608
        " SELECT state, count(*), NULL FROM found GROUP BY state UNION ALL SELECT NULL, NULL, number FROM"
        f" (SELECT number FROM found WHERE {wanted} ORDER BY number DESC LIMIT {PAGE + 1})"
    )
    looked_to, began = None, time.perf_counter()
    while above > lowest:
        below = lowest if is_indexed else max(lowest, above - STEP)
        for state, many, place in index.ask(statement, (above, below, *values, MOST_COUNTED)):
            if state is None:
                numbers.append(place)
            else:
                counts["all"] += many
                counts[STATES[state]] += many
        above = below
        if counts["all"] >= MOST_COUNTED or time.perf_counter() - began > BUDGET_S:
            looked_to = above if above > lowest else None
            break
    del numbers[PAGE + 1 :]
    chosen = f"number IN ({', '.join(map(str, numbers))})"
    site = "(SELECT name FROM sites WHERE sites.id = site) AS site_name"
    # Integers only.
    rows = index.ask(f"SELECT messages.*, {site} FROM messages WHERE {chosen} ORDER BY number DESC")  # noqa: S608
    return rows, counts, looked_to


def _is_few(index: MailIndex, condition: Condition) -> bool:
    """Probe the index to see whether *condition* matches few rows."""
    if not condition.may_be_few:
        return False
    some = f"SELECT 1 FROM messages WHERE {condition.sql} LIMIT {MOST_COUNTED}"  # noqa: S608 - values are bound
    return bool(index.ask(f"SELECT count(*) AS many FROM ({some})", condition.values)[0]["many"] < MOST_COUNTED)  # noqa: S608


def _headline(
    rows: Sequence[MessageRow], counts: dict[str, int], query: Query, *, is_cut: bool, is_first: bool
) -> Headline:
    """Summarize the results. On later pages, the summary covers only the remaining, older messages."""
    total, older = counts["all"], "" if is_first else "older "
    more = "Older messages were not searched." if is_cut else ""
    if not total:
        text = "No messages yet." if not query.terms else _nothing(query)
        text = text if is_first else "There are no older messages."
        return Headline(text=text, more=more)
    who = {row.recipient for row in rows}
    to = f" of {rows[0].recipient}" if len(who) == 1 and rows else ""
    if total == 1:
        tone = rows[0].tone if rows else "plain"
        return Headline(text=f"{rows[0].answer}." if rows else "One message.", more=more, tone=tone)
    many = f"more than {MOST_COUNTED:,}" if total >= MOST_COUNTED else f"{total:,}"
    done = counts["delivered"]
    if done == total:
        text = f"All {many} {older}messages reached the mail server{to or 's of their recipients'}."
    elif to:
        text = f"{begin(done, '').strip()} of {many} {older}messages reached the mail server{to}."
    else:
        rest = f"{counts['waiting']:,} queued, {counts['failed']:,} failed"
        text = f"{count(total, f'{older}message')}: {done:,} delivered, {rest}."
    return Headline(text=text, more=more, tone="gone" if done == total else "plain")


def _hints(index: MailIndex, query: Query, domains: Sequence[str] | None) -> list[str]:
    """Suggest queries with a corrected keyword, a similar address, or no time limit."""
    found = []
    for place, term in enumerate(query.terms):
        if (meant := _real_word(term)) is not None:
            found.append(" ".join(map(str, (*query.terms[:place], meant, *query.terms[place + 1 :]))))
        name, at, domain = term.value.partition("@")
        if term.kind in ("to", "address") and at and name and domain:
            near = _neighbours(index, term.value, name, domains)
            found += [f"to:{each}" for each in get_close_matches(term.value, near, n=3, cutoff=0.8)]
    if query.since is not None:
        found.append(" ".join(str(term) for term in query.terms if term.kind != "since"))
    return found


def _real_word(term: Term) -> Term | None:
    """Return a correction for a term with an unknown keyword, such as ``too:ann``, or ``None``."""
    word, colon, value = term.value.partition(":")
    if term.kind not in ("text", "address") or not colon or not value or not word.isalpha():
        return None
    kind = next(iter(get_close_matches(word, WORDS, n=1, cutoff=0.75)), None)
    return term._replace(value=value) if kind is None else term._replace(kind=kind, value=value)


def _neighbours(index: MailIndex, address: str, name: str, domains: Sequence[str] | None) -> set[str]:
    """Return indexed recipients that share a prefix with *address*, preferring longer prefixes."""
    [visible] = conditions(Query(()), domains) or [Condition("1")]
    where = f"recipient >= ? AND recipient < ? || '~' AND {visible.sql}"
    begun = f"SELECT DISTINCT recipient FROM messages WHERE {where} LIMIT ?"  # noqa: S608 - no user input
    near: set[str] = set()
    for length in range(len(name) + 1, 1, -1):
        prefix = address[:length]
        near.update(row["recipient"] for row in index.ask(begun, (prefix, prefix, *visible.values, MOST_NEAR)))
        if len(near) >= MOST_NEAR:
            break
    return near - {address}


def _nothing(query: Query) -> str:
    """Describe a query that had no results."""
    said = [_SAID[term.kind].format(term.value) for term in query.terms if term.kind != "since" and not term.hides]
    since = next((term.value for term in query.terms if term.kind == "since"), "")
    unit = {"d": "days", "h": "hours", "m": "minutes"}.get(since[-1:])
    when = (
        f" in the last {since[:-1]} {unit}" if unit and since[:-1].isdecimal() else f" since {since}" if since else ""
    )
    return " ".join(["No message", *said]) + f"{when}."


_SAID = {
    "to": "to {}", "address": "to or from {}", "from": "from {}", "site": "through {}", "tag": "with the tag {}",
    "event": "that was {}", "code": "with the reply {}", "id": "with the ID {}", "text": "with “{}”", "ip":
        "involving {}",
}  # fmt: skip
