"""Delivery and failure reports, which compare the last 24 hours with the previous week."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime

from mtaq.console.formatting import format_percent, spell_count
from mtaq.console.mail.index import MailIndex
from mtaq.console.schemas.common import Headline
from mtaq.console.schemas.rules import ReportTable
from mtaq.console.stats import aggregate_reports, feedback_rates

#: Rows per report; those with the most messages come first.
MAX_REPORT_ROWS = 500

_FAILURES_SQL = """
SELECT (SELECT name FROM sites WHERE sites.id = site) AS site_name, code, enhanced, answer AS said,
  sum(iif(hour >= ?2, number, 0)) AS today, sum(iif(hour < ?2, number, 0)) / ?3 AS before
FROM site_failures WHERE hour >= ?1 GROUP BY site, code, enhanced, answer ORDER BY today DESC, before DESC LIMIT ?4
"""
_SITES_SQL = """
SELECT (SELECT name FROM sites WHERE sites.id = site) AS site_name,
  sum(iif(hour >= ?2, delivered, 0)) AS delivered, sum(iif(hour >= ?2, failed, 0)) AS failed,
  sum(iif(hour < ?2, delivered, 0)) / ?3 AS delivered_before, sum(iif(hour < ?2, failed, 0)) / ?3 AS failed_before
FROM site_hours WHERE hour >= ?1 AND site > 0 GROUP BY site ORDER BY delivered + failed DESC LIMIT ?4
"""
_SUM_OUTCOMES_SQL = "SELECT sum(delivered) AS delivered, sum(failed) AS failed FROM site_hours WHERE hour >= ?"


def build_failure_report(index: MailIndex, now: datetime) -> ReportTable:
    """Report permanent failures by site and reply."""
    window = index.report_window(now.timestamp())
    rows = index.query_bulk(_FAILURES_SQL, (window.week_start, window.day_start, window.days, MAX_REPORT_ROWS))
    failed_count = index.query(_SUM_OUTCOMES_SQL, (window.day_start,))[0]["failed"] or 0
    text = (
        f"{spell_count(failed_count, 'message')} failed in the last 24 hours."
        if failed_count
        else "No failures in the last 24 hours."
    )
    return ReportTable(
        kind="failures", headline=Headline(text=text, more=_describe_truncation(len(rows))),
        columns=["Site", "Code", "Reply", "Last 24 hours", "A day in the week before"],
        rows=[
            [row["site_name"] or "", f"{row['code'] or ''} {row['enhanced']}".strip(), row["said"] or "",
             row["today"], round(row["before"], 1)]
            for row in rows
        ],
    )  # fmt: skip


def build_site_report(index: MailIndex, now: datetime) -> ReportTable:
    """Report delivered and failed messages by site."""
    window = index.report_window(now.timestamp())
    rows = index.query_bulk(_SITES_SQL, (window.week_start, window.day_start, window.days, MAX_REPORT_ROWS))
    sums = index.query(_SUM_OUTCOMES_SQL, (window.day_start,))[0]
    delivered_count, total = sums["delivered"] or 0, (sums["delivered"] or 0) + (sums["failed"] or 0)
    text = (
        f"{format_percent(delivered_count / total)} of {total:,} messages were delivered in 24 hours."
        if total
        else "No mail went out."
    )
    return ReportTable(
        kind="sites", headline=Headline(text=text, more=_describe_truncation(len(rows))),
        columns=["Site", "Delivered", "Failed", "Delivered a day before", "Failed a day before"],
        rows=[
            [row["site_name"] or "", row["delivered"], row["failed"], round(row["delivered_before"], 1),
             round(row["failed_before"], 1)]
            for row in rows
        ],
    )  # fmt: skip


def _describe_truncation(row_count: int) -> str:
    return f"Only the {MAX_REPORT_ROWS} largest rows are shown." if row_count >= MAX_REPORT_ROWS else ""


REPORTS: dict[str, Callable[[MailIndex, datetime], ReportTable]] = {
    "failures": build_failure_report,
    "sites": build_site_report,
    "feedback": feedback_rates.build_feedback_report,
    "dmarc": aggregate_reports.build_dmarc_report,
    "tls": aggregate_reports.build_tls_report,
}
"""The function that builds each report, by name."""
