"""Splitting input into command lines."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.smtp.input import InputBuffer

pytestmark = pytest.mark.compiled

octets = st.lists(st.sampled_from([b"\r", b"\n", b"\r\n", b"x", b"y" * 9, b"z" * 19]), max_size=20).map(b"".join)


def lines(blocks: list[bytes], limit: int) -> list[bytes]:
    """Return the lines, with overlong ones truncated."""
    buffer = InputBuffer(limit)
    found: list[bytes] = []
    for block in blocks:
        buffer.append(block)
        while (line := buffer.take_line()) is not None:
            found.append(line if len(line) + 2 <= limit else b"too long: " + line[: limit - 1])
        assert len(buffer.data) < limit
    return found


@given(octets)
def test_lines_are_the_same_however_input_is_split(data: bytes) -> None:
    whole = lines([data], 20)
    assert whole == lines([data[i : i + 1] for i in range(len(data))], 20)
    assert len(whole) == data.count(b"\r\n")


def test_unterminated_line_is_not_buffered_beyond_limit() -> None:
    buffer = InputBuffer(20)
    for _ in range(100):
        buffer.append(b"x" * 50)
        assert buffer.take_line() is None
        assert len(buffer.data) <= 1


def test_smtp_input_buffer_frees_lines_that_were_read() -> None:
    buffer = InputBuffer(20)
    buffer.append(b"NOOP\r\n" * 1000)
    while buffer.take_line() is not None:
        pass
    assert buffer.data == b""
