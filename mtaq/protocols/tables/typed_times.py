"""Parse dates typed by people or exported by spreadsheets.

Ambiguous dates such as 01/02/2036 are rejected.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta

_TIME_OF_DAY = r"(?:[ T,]+(?P<hour>\d{1,2}):(?P<minute>\d{2})(?::(?P<second>\d{2})(?:\.0+)?)? ?(?P<half>[ap]m)?)?"
_MONTHS = (
    "january", "february", "march", "april", "may", "june",
    "july", "august", "september", "october", "november", "december",
)  # fmt: skip
_match_dotted_date = re.compile(
    r"(?P<day>\d{1,2})\. ?(?P<month>\d{1,2})\. ?(?P<year>\d{4}|\d{2})" + _TIME_OF_DAY, re.I
).fullmatch
_match_year_first_date = re.compile(
    r"(?P<year>\d{4})[/.-](?P<month>\d{1,2})[/.-](?P<day>\d{1,2})" + _TIME_OF_DAY, re.I
).fullmatch
_match_slashed_date = re.compile(
    r"(?P<first>\d{1,2})[/-](?P<other>\d{1,2})[/-](?P<year>\d{4})" + _TIME_OF_DAY, re.I
).fullmatch
_match_month_name_date = re.compile(
    r"(?:(?P<day>\d{1,2})[. -]+(?P<month>[a-z]{3,9})|(?P<month2>[a-z]{3,9})[. ]+(?P<day2>\d{1,2})(?:st|nd|rd|th)?)"
    r"[., -]+(?P<year>\d{4}|\d{2})" + _TIME_OF_DAY,
    re.I,
).fullmatch
_EXCEL_EPOCH = datetime(1899, 12, 30, tzinfo=UTC)


def parse_human_date(text: str) -> datetime:
    """Parse a date with an optional UTC time.

    Raises:
        ValueError: The date is invalid or ambiguous.
    """
    text = " ".join(text.split())
    if re.fullmatch(r"\d+([.,]\d+)?", text):
        raise ValueError(_describe_bare_number(text))
    try:
        if match := _match_dotted_date(text) or _match_year_first_date(text):
            return _build_datetime(match, match["month"], match["day"])
        if match := _match_month_name_date(text):
            name = (match["month"] or match["month2"]).lower()
            month = next(
                (month_number for month_number, month_name in enumerate(_MONTHS, 1) if month_name.startswith(name)), 0
            )
            return _build_datetime(match, month, match["day"] or match["day2"])
        if match := _match_slashed_date(text):
            first, second = int(match["first"]), int(match["other"])
            if first <= 12 and second <= 12 and first != second:
                candidates = [
                    f"{match['year']}-{month:02}-{day:02}" for month, day in ((first, second), (second, first))
                ]
                raise _AmbiguousDate(f"{text!r} is ambiguous; write {candidates[0]} or {candidates[1]}")
            return _build_datetime(match, min(first, second) if max(first, second) > 12 else first, max(first, second))
    except _AmbiguousDate:
        raise
    except ValueError:
        pass
    raise ValueError(f"{text!r} is not a valid date; expected a format like 2036-12-31 or 2036-12-31 18:00:00")


class _AmbiguousDate(ValueError):
    pass


def _describe_bare_number(text: str) -> str:
    """Return the error for a bare number, which could be an Excel serial date or a duration."""
    number = float(text.replace(",", "."))
    if 20_000 <= number < 110_000:
        day = _EXCEL_EPOCH + timedelta(seconds=round(number * 86_400))
        return f"{text!r} is ambiguous; write {day:%Y-%m-%d %H:%M:%S} for a spreadsheet date, or {text}s for seconds"
    return f"{text!r} has no unit; write a date like 2036-12-31, or {text}s, {text}m, {text}h or {text}d"


def _build_datetime(match: re.Match[str], month: str | int, day: str | int) -> datetime:
    year = int(match["year"])
    hour = int(match["hour"] or 0)
    if match["half"]:
        if not 1 <= hour <= 12:
            raise ValueError(hour)
        hour = hour % 12 + (12 if match["half"].lower() == "pm" else 0)
    return datetime(
        year + 2000 if year < 100 else year, int(month), int(day), hour, int(match["minute"] or 0),
        int(match["second"] or 0), tzinfo=UTC,
    )  # fmt: skip
