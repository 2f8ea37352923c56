"""Delivery and failure reports, which compare the last 24 hours with the previous week."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime

from mtaq.console import report_counts
from mtaq.console.answers import Headline, ReportAnswer
from mtaq.console.mail_index import MailIndex
from mtaq.console.words import begin, percent

#: Rows per report; those with the most messages come first.
MOST_ROWS = 500

_FAILURES = """
SELECT (SELECT name FROM sites WHERE sites.id = site) AS site_name, code, enhanced, min(answer) AS said,
  sum(iif(hour >= ?2, number, 0)) AS today, sum(iif(hour < ?2, number, 0)) / ?3 AS before
FROM site_failures WHERE hour >= ?1 GROUP BY site, code, enhanced ORDER BY today DESC, before DESC LIMIT ?4
"""
_SITES = """
SELECT (SELECT name FROM sites WHERE sites.id = site) AS site_name,
  sum(iif(hour >= ?2, delivered, 0)) AS delivered, sum(iif(hour >= ?2, failed, 0)) AS failed,
  sum(iif(hour < ?2, delivered, 0)) / ?3 AS delivered_before, sum(iif(hour < ?2, failed, 0)) / ?3 AS failed_before
FROM site_hours WHERE hour >= ?1 AND site > 0 GROUP BY site ORDER BY delivered + failed DESC LIMIT ?4
"""
_SUMS = "SELECT sum(delivered) AS delivered, sum(failed) AS failed FROM site_hours WHERE hour >= ?"


def failures(index: MailIndex, now: datetime) -> ReportAnswer:
    """Report permanent failures by site and reply."""
    week = index.week_before(now.timestamp())
    rows = index.ask(_FAILURES, (week.first, week.day, week.days, MOST_ROWS))
    number = index.ask(_SUMS, (week.day,))[0]["failed"] or 0
    text = f"{begin(number, 'message')} failed in the last 24 hours." if number else "No failures in the last 24 hours."
    return ReportAnswer(
        kind="failures", headline=Headline(text=text),
        columns=["Site", "Code", "Reply", "Last 24 hours", "A day in the week before"],
        rows=[
            [row["site_name"] or "", f"{row['code'] or ''} {row['enhanced']}".strip(), row["said"] or "",
             row["today"], round(row["before"], 1)]
            for row in rows
        ],
    )  # fmt: skip


def sites(index: MailIndex, now: datetime) -> ReportAnswer:
    """Report delivered and failed messages by site."""
    week = index.week_before(now.timestamp())
    rows = index.ask(_SITES, (week.first, week.day, week.days, MOST_ROWS))
    sums = index.ask(_SUMS, (week.day,))[0]
    delivered, done = sums["delivered"] or 0, (sums["delivered"] or 0) + (sums["failed"] or 0)
    text = (
        f"{percent(delivered / done)} of {done:,} messages were delivered in 24 hours." if done else "No mail went out."
    )
    return ReportAnswer(
        kind="sites", headline=Headline(text=text),
        columns=["Site", "Delivered", "Failed", "Delivered a day before", "Failed a day before"],
        rows=[
            [row["site_name"] or "", row["delivered"], row["failed"], round(row["delivered_before"], 1),
             round(row["failed_before"], 1)]
            for row in rows
        ],
    )  # fmt: skip


REPORTS: dict[str, Callable[[MailIndex, datetime], ReportAnswer]] = {
    "failures": failures, "sites": sites, "dmarc": report_counts.dmarc, "tls": report_counts.tls,
}  # fmt: skip
"""The function that builds each report, by name."""
