"""SMTP transcripts."""

from __future__ import annotations

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.telemetry.transcript import (
    MAX_LINE_CHARS,
    MAX_LINES,
    NOTE,
    RECEIVED,
    SENT,
    ReusedConnection,
    pack_transcript,
    transcript_lines,
    unpack_transcript,
)

pytestmark = pytest.mark.compiled

OPENING = [(10.0, NOTE, "connected to mx1"), (10.1, RECEIVED, b"220 mx1 ready\r\n"), (10.1, SENT, b"EHLO relay\r\n")]


def test_data_is_split_into_lines_with_time_and_direction():
    pieces = [*OPENING, (10.2, RECEIVED, b"250-mx1\r\n250 SI"), (10.25, RECEIVED, b"ZE 1000\r\n")]
    assert transcript_lines(pieces, include_connection_setup=True) == [
        (0, "=", "connected to mx1"),
        (100, "<", "220 mx1 ready"),
        (100, ">", "EHLO relay"),
        (200, "<", "250-mx1"),
        (200, "<", "250 SIZE 1000"),
    ]


def test_setup_of_reused_connection_is_shown_only_on_request():
    pieces = [(20.0, NOTE, ReusedConnection(7, OPENING)), (20.0, SENT, b"MAIL FROM:<>\r\n")]
    short = [(0, "=", "message 7 on this connection"), (0, ">", "MAIL FROM:<>")]
    assert transcript_lines(pieces, include_connection_setup=False) == short
    assert [text for _, _, text in transcript_lines(pieces, include_connection_setup=True)][:2] == [
        "connected to mx1",
        "220 mx1 ready",
    ]


def test_transcript_round_trips_through_packing():
    pieces = [
        (20.0, NOTE, ReusedConnection(7, OPENING)),
        (20.0, RECEIVED, "250 für Sie\r\n250".encode()),
        (20.5, RECEIVED, b" ok\r\n"),
    ]
    kept = orjson.loads(orjson.dumps(pack_transcript(pieces)))
    assert transcript_lines(unpack_transcript(kept), include_connection_setup=False) == transcript_lines(
        pieces, include_connection_setup=False
    )


@given(st.lists(st.tuples(st.floats(0, 1e6), st.sampled_from("<>="), st.binary() | st.text()), max_size=50))
def test_lines_are_sanitized_and_bounded(pieces):
    lines = transcript_lines(pieces, include_connection_setup=True)
    assert len(lines) <= MAX_LINES
    for _, _, text in lines:
        assert len(text) <= MAX_LINE_CHARS
        assert not set(text) & {"\n", "\r", "\x1b", "\x9b", "\u202e"}


def test_long_transcript_keeps_first_and_last_lines():
    received = "".join(f"250-{number}\r\n" for number in range(1000)).encode()
    lines = [text for _, _, text in transcript_lines([(0.0, RECEIVED, received)], include_connection_setup=True)]
    assert (lines[0], lines[-1], len(lines)) == ("250-0", "250-999", MAX_LINES)
    assert "881 lines omitted" in lines
