"""Hourly counts of delivered, deferred and failed attempts per site.

The tables are part of the message index and are updated in its transactions. Counts older than a day are merged into
daily rows.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from typing import NamedTuple

SCHEMA = """
CREATE TABLE site_hours (
  hour INTEGER NOT NULL, site INTEGER NOT NULL, delivered INTEGER NOT NULL, deferred INTEGER NOT NULL,
  failed INTEGER NOT NULL, PRIMARY KEY (site, hour)
) WITHOUT ROWID;
CREATE TABLE site_failures (
  hour INTEGER NOT NULL, site INTEGER NOT NULL, code INTEGER NOT NULL, enhanced TEXT NOT NULL, number INTEGER NOT NULL,
  answer TEXT, PRIMARY KEY (site, code, enhanced, hour)
) WITHOUT ROWID;
"""
"""Hours count from the Unix epoch; a site or code of 0 means none. Queries group by site, so it leads the key."""

HOUR_S = 3600
#: Older hours are merged into daily rows.
_BY_HOUR = 25
#: Covers the last 24 hours and the preceding week, rounded up to whole days.
KEPT_S = 9 * 86_400
#: A site needs this many attempts in a week to have a baseline failure rate.
ENOUGH_ATTEMPTS = 100

_ADD = """
INSERT INTO site_hours VALUES (?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET delivered = delivered + excluded.delivered,
  deferred = deferred + excluded.deferred, failed = failed + excluded.failed
"""
_ADD_FAILURE = (
    "INSERT INTO site_failures VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET number = number + excluded.number"
)
_DAYS = (
    "SELECT hour / 24 * 24, site, sum(delivered), sum(deferred), sum(failed) FROM site_hours"
    " WHERE hour < ? AND hour % 24 > 0 GROUP BY 1, 2"
)
_FAILURE_DAYS = (
    "SELECT hour / 24 * 24, site, code, enhanced, sum(number), min(answer) FROM site_failures"
    " WHERE hour < ? AND hour % 24 > 0 GROUP BY 1, 2, 3, 4"
)


class Attempt(NamedTuple):
    """The details of a delivery attempt that the counts need.

    Attributes:
        event: ``delivered``, ``deferred`` or ``failed``.
    """

    at: float
    event: str
    site: int | None
    code: int | None
    enhanced: str | None
    answer: str | None


def count(db: sqlite3.Connection, attempts: Iterable[Attempt]) -> None:
    """Add *attempts* to the hourly counts."""
    sites: dict[tuple[int, int], list[int]] = {}
    failures: dict[tuple[int, int, int, str], list[str | None]] = {}
    for at, event, site, code, enhanced, answer in attempts:
        place = int(at // HOUR_S), site or 0
        numbers = sites.setdefault(place, [0, 0, 0])
        if event == "delivered":
            numbers[0] += 1
        elif event == "deferred":
            numbers[1] += 1
        else:
            numbers[2] += 1
            failures.setdefault((*place, code or 0, enhanced or ""), []).append(answer)
    db.executemany(_ADD, [(*place, *numbers) for place, numbers in sites.items()])
    db.executemany(_ADD_FAILURE, [(*place, len(said), said[0]) for place, said in failures.items()])


def tidy(db: sqlite3.Connection, now: float, not_before: float) -> None:
    """Merge old hourly rows into daily ones and delete rows before *not_before*."""
    over, oldest = int(now // HOUR_S) - _BY_HOUR, int(not_before // HOUR_S) // 24 * 24
    db.execute("BEGIN IMMEDIATE")
    try:
        for table, days, add in (("site_hours", _DAYS, _ADD), ("site_failures", _FAILURE_DAYS, _ADD_FAILURE)):
            rows = db.execute(days, (over,)).fetchall()
            if rows:
                # Constant names.
                db.execute(f"DELETE FROM {table} WHERE hour < ? AND hour % 24 > 0", (over,))  # noqa: S608
                db.executemany(add, rows)
            db.execute(f"DELETE FROM {table} WHERE hour < ?", (oldest,))  # noqa: S608 - constant names
    except BaseException:
        db.execute("ROLLBACK")
        raise
    db.execute("COMMIT")


class Week(NamedTuple):
    """The first hour of the last day, the first hour of the week before, and that week's days with data."""

    day: int
    first: int
    days: float


def week_before(db: sqlite3.Connection, now: float) -> Week:
    """Return the time ranges for a report generated at *now*."""
    day = int(now // HOUR_S) - 24
    first = (day - 7 * 24) // 24 * 24
    oldest = db.execute("SELECT min(hour) FROM site_hours").fetchone()[0]
    return Week(day, first, max((day - max(first, oldest or 0)) / 24, 1))


def usual_failures(db: sqlite3.Connection, now: float) -> dict[str, float]:
    """Return each site's failure rate over the last week, excluding the current hour.

    Sites with too few attempts or no failures are omitted.
    """
    hour = int(now // HOUR_S)
    return dict(
        db.execute(
            "SELECT name, 1.0 * sum(failed) / sum(delivered + deferred + failed) FROM site_hours"
            " JOIN sites ON sites.id = site WHERE hour >= ? AND hour < ? GROUP BY site"
            " HAVING sum(failed) > 0 AND sum(delivered + deferred + failed) >= ?",
            (hour - 7 * 24, hour, ENOUGH_ATTEMPTS),
        )
    )
