"""Bounce, complaint and unsubscribe rates by tag, for the mail of the last week."""

from __future__ import annotations

from collections import Counter, defaultdict
from datetime import datetime

from mtaq.console.mail.index import MailIndex
from mtaq.console.mail.indexing import DELIVERED, FAILED
from mtaq.console.schemas.common import Headline
from mtaq.console.schemas.rules import ReportTable

PERIOD_S = 7 * 86_400
MAX_TAGS = 500
#: Gmail and Yahoo require a complaint rate below 0.3%, and Gmail recommends one below 0.1%.
WARNING_PERCENT, LIMIT_PERCENT = 0.1, 0.3

_RATE_NAMES = ("bounce", "complaint", "unsubscribe")
_ALL_MAIL = "All mail"
#: Counts the mail that a remote server accepted or rejected.
_COUNT_SQL = f"""
SELECT tags, count(*) AS sent, sum(state = {FAILED}) AS bounce, count(*) FILTER (WHERE feedback LIKE '%complaint%')
  AS complaint, count(*) FILTER (WHERE feedback LIKE '%unsubscribe%') AS unsubscribe
FROM messages NOT INDEXED WHERE number >= ?
  AND (state = {DELIVERED} OR cause = 'bounced' OR (state = {FAILED} AND host IS NOT NULL AND code >= 500))
GROUP BY tags
"""  # noqa: S608 - constants only


def build_feedback_report(index: MailIndex, now: datetime) -> ReportTable:
    """Report the rates of all mail and of each tag, and warn if complaints near the providers' limit."""
    counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for row in index.query_bulk(_COUNT_SQL, (index.first_since(now.timestamp() - PERIOD_S),)):
        for tag in dict.fromkeys([_ALL_MAIL, *filter(None, (row.pop("tags") or "").split(","))]):
            counts[tag].update(row)
    rows: list[list[str | int | float | datetime | None]] = []
    for tag, count in sorted(counts.items(), key=lambda item: -item[1]["sent"])[:MAX_TAGS]:
        rates = (f"{_compute_percent(count, name):.2f}% ({count[name]:,})" for name in _RATE_NAMES)
        rows.append([tag, count["sent"], *rates])
    columns = ["Tag", "Sent in 7 days", "Bounces", "Complaints", "Unsubscribes"]
    return ReportTable(kind="feedback", headline=_build_headline(counts), columns=columns, rows=rows)


def _compute_percent(count: Counter[str], name: str) -> float:
    """Return the share of sent mail that bounced, or the share of delivered mail that had other feedback."""
    total = count["sent"] if name == "bounce" else count["sent"] - count["bounce"]
    return 100 * count[name] / max(total, count[name], 1)


def _build_headline(counts: dict[str, Counter[str]]) -> Headline:
    if not counts:
        return Headline(text="No mail went out in the last seven days.")
    tag = max(counts, key=lambda tag: _compute_percent(counts[tag], "complaint"))
    percent = _compute_percent(counts[tag], "complaint")
    if percent < WARNING_PERCENT:
        note = "Only verified complaints count. Gmail sends none; see its Postmaster Tools."
        return Headline(text=f"Complaint rates are below {WARNING_PERCENT}%.", more=note)
    subject = "all mail" if tag == _ALL_MAIL else f"the tag {tag}"
    return Headline(
        text=f"The complaint rate of {subject} is {percent:.2f}%.",
        more=f"Gmail and Yahoo filter or reject a sender's mail from {LIMIT_PERCENT}%.",
        tone="lost" if percent >= LIMIT_PERCENT else "later",
    )
