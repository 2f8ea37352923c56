"""Dialogues as people read them."""

from __future__ import annotations

import orjson
from hypothesis import given
from hypothesis import strategies as st

from mtaq.telemetry.dialogue import MOST_CHARACTERS, MOST_LINES, NOTE, OURS, THEIRS, Reused, lines_of, packed, unpacked

OPENING = [(10.0, NOTE, "connected to mx1"), (10.1, THEIRS, b"220 mx1 ready\r\n"), (10.1, OURS, b"EHLO relay\r\n")]


def test_lines_have_their_times_and_speakers():
    """Pipelined commands are a line each, and a reply that came in two pieces is one."""
    pieces = [*OPENING, (10.2, THEIRS, b"250-mx1\r\n250 SI"), (10.25, THEIRS, b"ZE 1000\r\n")]
    assert lines_of(pieces, whole=True) == [
        (0, "=", "connected to mx1"),
        (100, "<", "220 mx1 ready"),
        (100, ">", "EHLO relay"),
        (200, "<", "250-mx1"),
        (200, "<", "250 SIZE 1000"),
    ]


def test_a_reused_connection_is_opened_once():
    """What failed begins with the opening of its connection, what was delivered does not repeat it."""
    pieces = [(20.0, NOTE, Reused(7, OPENING)), (20.0, OURS, b"MAIL FROM:<>\r\n")]
    short = [(0, "=", "message 7 on this connection"), (0, ">", "MAIL FROM:<>")]
    assert lines_of(pieces, whole=False) == short
    assert [text for _, _, text in lines_of(pieces, whole=True)][:2] == ["connected to mx1", "220 mx1 ready"]


def test_what_is_put_away_is_said_again():
    """A dialogue that was written down unread has the lines that it would have had."""
    pieces = [
        (20.0, NOTE, Reused(7, OPENING)),
        (20.0, THEIRS, "250 für Sie\r\n250".encode()),
        (20.5, THEIRS, b" ok\r\n"),
    ]
    kept = orjson.loads(orjson.dumps(packed(pieces)))
    assert lines_of(unpacked(kept), whole=False) == lines_of(pieces, whole=False)


@given(st.lists(st.tuples(st.floats(0, 1e6), st.sampled_from("<>="), st.binary() | st.text()), max_size=50))
def test_whatever_is_said_becomes_lines(pieces):
    """No line holds what could end it or steer a terminal, and there are never too many."""
    lines = lines_of(pieces, whole=True)
    assert len(lines) <= MOST_LINES
    for _, _, text in lines:
        assert len(text) <= MOST_CHARACTERS
        assert not set(text) & {"\n", "\r", "\x1b", "\x9b", "\u202e"}


def test_a_long_dialogue_keeps_its_ends():
    """What was said first and last stays, and the gap says how much is missing."""
    said = "".join(f"250-{number}\r\n" for number in range(1000)).encode()
    lines = [text for _, _, text in lines_of([(0.0, THEIRS, said)], whole=True)]
    assert (lines[0], lines[-1], len(lines)) == ("250-0", "250-999", MOST_LINES)
    assert "881 lines omitted" in lines
