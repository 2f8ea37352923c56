"""Formatting a log record as one line."""

from __future__ import annotations

import json
from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.telemetry.events import format_console_line, format_json_line

pytestmark = pytest.mark.compiled

AT = datetime(2026, 11, 21, 9, 30, 1, 5000, tzinfo=UTC)
ANYTHING = st.text() | st.text(st.characters(categories=["Cc", "Cf", "Cs", "Zl", "Zp"])) | st.integers() | st.none()


def test_json_line_is_one_object_with_utc_times():
    record = {"at": AT, "event": "bug", "size_bytes": 5, "next_attempt_at": AT}
    assert format_json_line(record) == (
        b'{"at":"2026-11-21T09:30:01.005000Z","event":"bug","size_bytes":5,'
        b'"next_attempt_at":"2026-11-21T09:30:01.005000Z"}\n'
    )


def test_console_line_has_time_level_event_and_quoted_fields():
    record = {"at": AT, "event": "message.accepted", "level": "info", "node": "n", "helo": "a b", "reverse_path": ""}
    assert format_console_line(record) == b'09:30:01 info    message.accepted   helo="a b" reverse_path=""\n'


@pytest.mark.parametrize("line", [format_json_line, format_console_line])
@given(value=ANYTHING)
def test_values_cannot_inject_newlines_or_control_characters(line, value):
    formatted = line({"at": AT, "event": "bug", "level": "error", "node": "n", "reply_text": value})
    text = formatted.decode()
    assert text.endswith("\n")
    assert not set(text[:-1].encode()) & set(range(32))
    if line is format_console_line:
        assert text[:-1].isprintable()


@given(value=st.text(st.characters(exclude_categories=["Cs"])))
def test_text_round_trips_through_json_line(value):
    assert json.loads(format_json_line({"reply_text": value})) == {"reply_text": value}


@pytest.mark.parametrize("value", ["\udc80", 2**70, {1, 2}, b"\xff", object()])
def test_non_json_values_do_not_break_formatting(value):
    assert json.loads(format_json_line({"event": "bug", "error": value}))["event"] == "bug"
    assert b"bug" in format_console_line({"at": AT, "event": "bug", "error": value})
