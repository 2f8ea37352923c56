"""The console's DMARC and TLS reports, which compare the last 24 hours with the previous week."""

from __future__ import annotations

import sqlite3
from datetime import datetime

from mtaq.console.formatting import format_percent, spell_count
from mtaq.console.mail.index import MailIndex
from mtaq.console.schemas.common import Headline
from mtaq.console.schemas.rules import ReportTable

#: Rows per report; those with the most failures come first.
MAX_REPORT_ROWS = 500
_DAY_S = 86_400


_SUM_COUNTS_SQL = """
SELECT domain, kind, sum(iif(at >= ?2, passed, 0)) AS passed, sum(iif(at >= ?2, failed, 0)) AS failed,
  sum(iif(at < ?2, passed, 0)) / ?3 AS passed_before, sum(iif(at < ?2, failed, 0)) / ?3 AS failed_before,
  max(iif(at >= ?2 AND failed > 0, printf('%012d', failed) || why, '')) AS worst
FROM report_counts WHERE kind IN (?4, ?5) AND at >= ?1
GROUP BY domain, kind ORDER BY failed DESC, passed DESC, domain LIMIT ?6
"""


def _query_totals(index: MailIndex, now: datetime, *kinds: str) -> list[sqlite3.Row]:
    day_start = now.timestamp() - _DAY_S
    oldest_report_at = index.query("SELECT min(at) AS at FROM report_counts")[0]["at"] or day_start
    # None yields NULL (unknown), not 0.
    baseline_days = (
        None if oldest_report_at >= day_start else min(max((day_start - oldest_report_at) / _DAY_S, 1.0), 7.0)
    )
    return index.query(
        _SUM_COUNTS_SQL, (day_start - 7 * _DAY_S, day_start, baseline_days, kinds[0], kinds[-1], MAX_REPORT_ROWS)
    )


def build_dmarc_report(index: MailIndex, now: datetime) -> ReportTable:
    """Summarize the DMARC reports received for our domains."""
    rows = _query_totals(index, now, "dmarc")
    passed, failed = (sum(row[name] for row in rows) for name in ("passed", "failed"))
    text = "No DMARC reports in the last 24 hours."
    if passed + failed:
        text = f"{format_percent(passed / (passed + failed))} of {passed + failed:,} reported messages passed DMARC."
    detail = "" if rows else "To receive reports, publish a local address in the rua= tag of your DMARC record."
    return ReportTable(
        kind="dmarc", headline=Headline(text=text, more=detail),
        columns=["Domain", "Passed", "Failed", "Passed a day before", "Failed a day before", "Most failures from"],
        rows=[[row["domain"], *_build_count_cells(row), row["worst"][12:]] for row in rows],
    )  # fmt: skip


def build_tls_report(index: MailIndex, now: datetime) -> ReportTable:
    """Summarize the TLS reports received and sent."""
    rows = _query_totals(index, now, "tlsrpt", "ours")
    failed_count = sum(row["failed"] for row in rows)
    text = "No TLS reports in the last 24 hours."
    if any(row["passed"] + row["failed"] for row in rows):
        text = f"{spell_count(failed_count, 'TLS session')} failed, according to reports from the last 24 hours."
    return ReportTable(
        kind="tls", headline=Headline(text=text),
        columns=["Domain", "Told by", "Safe", "Failed", "Safe a day before", "Failed a day before", "Mostly"],
        rows=[
            [row["domain"], "us" if row["kind"] == "ours" else "others", *_build_count_cells(row), row["worst"][12:]]
            for row in rows
        ],
    )  # fmt: skip


def _build_count_cells(row: sqlite3.Row) -> list[int | float | None]:
    baseline = [row[name] for name in ("passed_before", "failed_before")]
    return [row["passed"], row["failed"], *(None if count is None else round(count, 1) for count in baseline)]
