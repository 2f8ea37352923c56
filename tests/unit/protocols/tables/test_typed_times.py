"""Parsing of dates as people type them."""

from __future__ import annotations

import pytest

from mtaq.model.times import format_time
from mtaq.protocols.tables.typed_times import parse_human_date


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("2036-01-02", "2036-01-02 00:00:00"),
        ("2036/1/2 7:05", "2036-01-02 07:05:00"),
        ("02.01.2036", "2036-01-02 00:00:00"),
        ("2.1.36 18:00:30", "2036-01-02 18:00:30"),
        ("13/02/2036", "2036-02-13 00:00:00"),
        ("2/13/2036 12:05:00 AM", "2036-02-13 00:05:00"),
        ("3-3-2036 1:00 pm", "2036-03-03 13:00:00"),
        ("2 Jan 2036", "2036-01-02 00:00:00"),
        ("2-Jan-36", "2036-01-02 00:00:00"),
        ("January 2nd, 2036", "2036-01-02 00:00:00"),
    ],
)
def test_unambiguous_date_formats_are_accepted(text, expected):
    assert format_time(parse_human_date(text)) == expected


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("01/02/2036", "2036-01-02 or 2036-02-01"),
        ("49676", "2036-01-02 00:00:00"),
        ("49738,5", "2036-03-04 12:00:00"),
        ("90", "90d"),
        ("13/13/2036", "is not a valid date"),
        ("30.02.2036", "is not a valid date"),
        ("1/2/36", "is not a valid date"),
        ("2 Mars 2036", "is not a valid date"),
        ("0:30 pm", "is not a valid date"),
        ("soon", "is not a valid date"),
    ],
)
def test_invalid_or_ambiguous_date_is_rejected_with_suggestion(text, words):
    with pytest.raises(ValueError, match=words):
        parse_human_date(text)
