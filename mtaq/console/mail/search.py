"""Message search: run a query against the index and summarize the results."""

from __future__ import annotations

import time
from collections.abc import Sequence
from datetime import UTC, datetime
from difflib import get_close_matches
from typing import Any

from mtaq.console.formatting import pluralize
from mtaq.console.mail.index import MailIndex
from mtaq.console.mail.query import Condition, build_conditions
from mtaq.console.mail.scan import PAGE_SIZE as PAGE_SIZE
from mtaq.console.mail.scan import ResultPage, find_page
from mtaq.console.mail.status import build_message_row
from mtaq.console.problems import parse_cursor
from mtaq.console.schemas.common import Headline
from mtaq.console.schemas.mail import MessageList, MessageRow, Token
from mtaq.telemetry.query import FILTERS, TIME_FILTERS, Query, Term, parse_query

#: The number of candidates considered when suggesting a similar address.
MAX_SUGGESTION_CANDIDATES = 100


def find_messages(
    index: MailIndex,
    text: str,
    *,
    outcome: str,
    cursor: str | None,
    domains: Sequence[str] | None,
    now: datetime,
    has_archive: bool = False,
    inbox: str | None = None,
) -> MessageList:
    """Return the messages that match a search query, newest first.

    Args:
        outcome: One of ``STATES``, or ``all``.
        cursor: The previous page's ``next``.
        domains: The domains that the user is restricted to, or ``None``.
        has_archive: Whether an archive queue keeps a copy of received mail.
        inbox: The inbox's name.

    Raises:
        QueryError: The query is invalid.
        FieldError: The cursor is invalid.
    """
    started_at = time.perf_counter()
    query = parse_query(text, now=now)
    page = find_page(index, query, domains, outcome, parse_cursor(cursor))
    messages = [build_message_row(row, now, has_archive=has_archive, inbox=inbox) for row in page.rows]
    oldest_rows = index.query("SELECT at FROM messages ORDER BY number LIMIT 1")
    return MessageList(
        headline=_build_headline(messages, page, query, is_first_page=not cursor),
        query=str(query),
        tokens=[
            Token(word=_FILTER_NAMES.get(term.kind, "text"), value=term.value, hides=term.negated)
            for term in query.terms
        ],
        counts=page.counts,
        truncated_counts=page.truncated_counts,
        rows=messages,
        next=None if page.next_cursor is None else str(page.next_cursor),
        took_s=round(time.perf_counter() - started_at, 3),
        kept_since=datetime.fromtimestamp(oldest_rows[0]["at"], UTC) if oldest_rows else None,
        hints=[] if messages else _suggest_queries(index, query, domains),
    )


_FILTER_NAMES: dict[str, Any] = {word: word for word in FILTERS}


def _build_headline(rows: Sequence[MessageRow], page: ResultPage, query: Query, *, is_first_page: bool) -> Headline:
    """Summarize the results. On later pages, the summary covers only the remaining, older messages."""
    counts, older_prefix = page.counts, "" if is_first_page else "older "
    total, delivered_count, is_truncated = counts["all"], counts["delivered"], bool(page.truncated_counts)
    detail = "Counts marked + are incomplete, because older messages were not counted." if is_truncated else ""
    if not total and is_truncated:
        return Headline(text="No matches so far.", more="Older messages have not been searched yet.")
    if not total:
        text = "No messages yet." if not query.terms else _describe_no_results(query)
        return Headline(text=text if is_first_page else "There are no older messages.")
    recipient_text = (
        f" for {rows[0].recipient}" if len(rows) == total and len({row.recipient for row in rows}) == 1 else ""
    )
    if total == 1 and not is_truncated:
        return Headline(text=f"{rows[0].answer}.", tone=rows[0].tone) if rows else Headline(text="One message.")
    if delivered_count == total and not is_truncated:
        destination = f"the mail server{recipient_text}" if recipient_text else "their recipients' mail servers"
        text = f"All {total:,} {older_prefix}messages reached {destination}."
        return Headline(text=text, tone="gone")
    if recipient_text and not is_truncated:
        count_text = f"{delivered_count:,}" if delivered_count else "None"
        return Headline(
            text=f"{count_text} of {total:,} {older_prefix}messages reached the mail server{recipient_text}."
        )
    parts = [
        f"{counts.get(name, 0):,}{'+' if name in page.truncated_counts else ''} {label}"
        for name, label in _COUNT_LABELS.items()
        if counts.get(name) or name in ("delivered", "waiting", "failed")
    ]
    total_text = f"{'At least ' if is_truncated else ''}{pluralize(total, f'{older_prefix}message')}"
    return Headline(text=f"{total_text}: {', '.join(parts)}.", more=detail)


_COUNT_LABELS = {
    "delivered": "delivered", "waiting": "queued", "failed": "failed", "refused": "rejected", "consumed": "consumed",
    "unknown": "unknown",
}  # fmt: skip


def _suggest_queries(index: MailIndex, query: Query, domains: Sequence[str] | None) -> list[str]:
    """Suggest queries with a corrected keyword, a similar address, or no time limit."""
    hints = []
    for position, term in enumerate(query.terms):
        if (corrected_term := _correct_keyword(term)) is not None:
            hints.append(" ".join(map(str, (*query.terms[:position], corrected_term, *query.terms[position + 1 :]))))
        local_part, at_sign, domain = term.value.partition("@")
        if term.kind in ("to", "address") and at_sign and local_part and domain:
            candidates = _find_similar_recipients(index, term.value, local_part, domains)
            hints += [f"to:{suggestion}" for suggestion in get_close_matches(term.value, candidates, n=3, cutoff=0.8)]
    if query.since is not None or query.until is not None:
        hints.append(" ".join(str(term) for term in query.terms if term.kind not in TIME_FILTERS))
    return hints


def _correct_keyword(term: Term) -> Term | None:
    """Return a correction for a term with an unknown keyword, such as ``too:ann``, or ``None``."""
    keyword, colon, value = term.value.partition(":")
    if term.kind not in ("text", "address") or not colon or not value or not keyword.isalpha():
        return None
    kind = next(iter(get_close_matches(keyword, FILTERS, n=1, cutoff=0.75)), None)
    return term._replace(value=value) if kind is None else term._replace(kind=kind, value=value)


def _find_similar_recipients(
    index: MailIndex, address: str, local_part: str, domains: Sequence[str] | None
) -> set[str]:
    """Return indexed recipients that share a prefix with *address*, preferring longer prefixes."""
    [visibility_condition] = build_conditions(Query(()), domains) or [Condition("1")]
    where_clause = f"recipient >= ? AND recipient < ? || '~' AND {visibility_condition.sql}"
    statement = f"SELECT DISTINCT recipient FROM messages WHERE {where_clause} LIMIT ?"  # noqa: S608 - no user input
    candidates: set[str] = set()
    for length in range(len(local_part) + 1, 1, -1):
        prefix = address[:length]
        candidates.update(
            row["recipient"]
            for row in index.query(statement, (prefix, prefix, *visibility_condition.values, MAX_SUGGESTION_CANDIDATES))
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
    time_text = (
        f" in the last {since[:-1]} {unit}" if unit and since[:-1].isdecimal() else f" since {since}" if since else ""
    )
    return " ".join(["No message", *phrases]) + f"{time_text}."


_TERM_PHRASES = {
    "to": "to {}", "address": "to or from {}", "from": "from {}", "site": "through {}", "tag": "with the tag {}",
    "event": "that was {}", "code": "with the reply {}", "id": "with the ID {}", "text": "with “{}”",
    "ip": "involving {}", "subject": "with “{}” in its subject", "message-id": "with the Message-ID {}",
    "until": "until {}", "user": "submitted by {}",
}  # fmt: skip
