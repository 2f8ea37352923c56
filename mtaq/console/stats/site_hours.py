"""Hourly counts of delivered, deferred and failed attempts per site.

The tables are part of the message index and are updated in its transactions. Counts older than a day are merged into
daily rows.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from mtaq.console.stats.replies import normalize_reply

HOUR_S = 3600
#: Older hours are merged into daily rows.
_HOURLY_RETENTION_HOURS = 25
#: Covers the last 24 hours and the preceding week, rounded up to whole days.
RETENTION_S = 9 * 86_400
#: A site needs this many attempts in a week to have a baseline failure rate.
MIN_ATTEMPTS = 100

_ADD_TOTALS_SQL = """
INSERT INTO site_hours VALUES (?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET delivered = delivered + excluded.delivered,
  deferred = deferred + excluded.deferred, failed = failed + excluded.failed
"""
_ADD_FAILURE_SQL = (
    "INSERT INTO site_failures VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET number = number + excluded.number"
)
_DAILY_TOTALS_SQL = (
    "SELECT hour / 24 * 24, site, sum(delivered), sum(deferred), sum(failed) FROM site_hours"
    " WHERE hour < ? AND hour % 24 > 0 GROUP BY 1, 2"
)
_DAILY_FAILURES_SQL = (
    "SELECT hour / 24 * 24, site, code, enhanced, answer, sum(number) FROM site_failures"
    " WHERE hour < ? AND hour % 24 > 0 GROUP BY 1, 2, 3, 4, 5"
)


class CountedAttempt(NamedTuple):
    """The fields of a delivery attempt that are needed for the hourly per-site counts.

    Attributes:
        event: ``delivered``, ``deferred`` or ``failed``.
    """

    at: float
    event: str
    site: int | None
    code: int | None
    enhanced: str | None
    reply_text: str | None


def count_attempts(db: sqlite3.Connection, attempts: Iterable[CountedAttempt]) -> None:
    """Add *attempts* to the hourly counts."""
    counts_by_hour_and_site: dict[tuple[int, int], list[int]] = {}
    failures: Counter[tuple[int, int, int, str, str]] = Counter()
    for at, event, site, code, enhanced, reply_text in attempts:
        key = int(at // HOUR_S), site or 0
        counts = counts_by_hour_and_site.setdefault(key, [0, 0, 0])
        if event == "delivered":
            counts[0] += 1
        elif event == "deferred":
            counts[1] += 1
        else:
            counts[2] += 1
            failures[*key, code or 0, enhanced or "", normalize_reply(reply_text or "")] += 1
    db.executemany(_ADD_TOTALS_SQL, [(*key, *counts) for key, counts in counts_by_hour_and_site.items()])
    db.executemany(_ADD_FAILURE_SQL, [(*key, count) for key, count in failures.items()])


def compact(db: sqlite3.Connection, now: float, not_before: float) -> None:
    """Merge old hourly rows into daily ones and delete the rows older than the cutoff time."""
    cutoff_hour, oldest_hour = int(now // HOUR_S) - _HOURLY_RETENTION_HOURS, int(not_before // HOUR_S) // 24 * 24
    db.execute("BEGIN IMMEDIATE")
    try:
        for table, select_sql, upsert_sql in (
            ("site_hours", _DAILY_TOTALS_SQL, _ADD_TOTALS_SQL),
            ("site_failures", _DAILY_FAILURES_SQL, _ADD_FAILURE_SQL),
        ):
            rows = db.execute(select_sql, (cutoff_hour,)).fetchall()
            if rows:
                # Constant names.
                db.execute(f"DELETE FROM {table} WHERE hour < ? AND hour % 24 > 0", (cutoff_hour,))  # noqa: S608
                db.executemany(upsert_sql, rows)
            db.execute(f"DELETE FROM {table} WHERE hour < ?", (oldest_hour,))  # noqa: S608 - constant names
    except BaseException:
        db.execute("ROLLBACK")
        raise
    db.execute("COMMIT")


class ReportWindow(NamedTuple):
    """The two periods that a report compares: the last 24 hours and the week before.

    Each period is given by its first hour. ``days`` is the number of days in that week that have data.
    """

    day_start: int
    week_start: int
    days: float


def report_window(db: sqlite3.Connection, now: float) -> ReportWindow:
    """Return the time ranges for a report generated at *now*."""
    day_start_hour = int(now // HOUR_S) - 24
    first_hour = (day_start_hour - 7 * 24) // 24 * 24
    oldest_hour = db.execute("SELECT min(hour) FROM site_hours").fetchone()[0]
    return ReportWindow(day_start_hour, first_hour, max((day_start_hour - max(first_hour, oldest_hour or 0)) / 24, 1))


def baseline_failure_rates(db: sqlite3.Connection, now: float) -> dict[str, float]:
    """Return each site's failure rate over the last week, excluding the current hour.

    Sites with too few attempts or no failures are omitted.
    """
    hour = int(now // HOUR_S)
    return dict(
        db.execute(
            "SELECT name, 1.0 * sum(failed) / sum(delivered + deferred + failed) FROM site_hours"
            " JOIN sites ON sites.id = site WHERE hour >= ? AND hour < ? GROUP BY site"
            " HAVING sum(failed) > 0 AND sum(delivered + deferred + failed) >= ?",
            (hour - 7 * 24, hour, MIN_ATTEMPTS),
        )
    )
