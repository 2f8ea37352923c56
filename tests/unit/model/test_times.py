"""Parsing and formatting of timestamps and durations."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from mtaq.model.times import format_time, humanize_duration, parse_time


@pytest.mark.parametrize(
    ("text", "moment"),
    [
        ("2026-01-02 03:04:05", datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)),
        (" 2026-01-02T05:04:05.5+02:00 ", datetime(2026, 1, 2, 3, 4, 5, 500_000, tzinfo=UTC)),
        ("9999-12-31 23:59:59", datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)),
    ],
)
def test_times_without_zone_are_parsed_as_utc(text, moment):
    assert parse_time(text) == moment


@pytest.mark.parametrize("text", ["", "tomorrow", "0001-01-01T00:00:00+23:59", "9999-12-31T23:59:59-23:59"])
def test_invalid_or_out_of_range_time_raises_value_error(text):
    with pytest.raises(ValueError, match=r"out of range|[Ii]nvalid"):
        parse_time(text)


def test_time_is_formatted_to_the_second():
    assert format_time(datetime(2026, 1, 2, 3, 4, 5, 999_999, tzinfo=UTC)) == "2026-01-02 03:04:05"


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0 s"), (0.0094, "9 ms"), (0.4, "400 ms"), (0.97, "1 s"), (1.24, "1.2 s"), (9.97, "10 s"), (59.7, "1 min"),
        (251, "4 min 11 s"), (3600, "1 h"), (3659, "1 h"), (9960, "2 h 46 min"), (266_400, "3 d 2 h"),
    ],
)  # fmt: skip
def test_durations_use_at_most_two_units(seconds: float, text: str) -> None:
    assert humanize_duration(seconds) == text


def test_dotnet_max_datetime_does_not_overflow():
    assert format_time(parse_time("9999-12-31T23:59:59.9999999Z")) == "9999-12-31 23:59:59"
