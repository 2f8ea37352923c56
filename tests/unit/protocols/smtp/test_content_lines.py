"""Decoding message content as it streams in."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.content_lines import ContentDecoder
from mtaq.protocols.smtp.data import ChunkedContent, DataContent, validate_content

pytestmark = pytest.mark.compiled

REPAIRS = ("line-ends", "long-lines")
PIECES = st.lists(
    st.sampled_from([b".", b"..", b"\r\n", b"\n", b"\r", b"a", b"\r\n.\r\nx", b"y" * 999, b"\r\n\r\n", b"\0"])
)


def in_pieces(wire: bytes, sizes: Sequence[int]) -> list[bytes]:
    pieces, start = [], 0
    for size in sizes:
        pieces.append(wire[start : start + size])
        start += size
    return [*pieces, wire[start:]]


@pytest.mark.slow
@settings(max_examples=200)
@given(PIECES, st.lists(st.integers(1, 2000), max_size=20), st.sampled_from([(), REPAIRS]))
def test_streamed_decoding_matches_whole_message_decoding(
    parts: list[bytes], sizes: list[int], repairs: tuple[str, ...]
) -> None:
    wire = b"Subject: a\r\n\r\n" + b"".join(parts).replace(b"\r\n.\r\n", b"\r\n..\r\n") + b"end\r\n.\r\n"
    whole = DataContent(10**6)
    whole.feed(wire)
    octets = whole.take()
    assert octets is not None
    expected, repaired, fault = validate_content(octets, repairs, dot_stuffed=True)

    content, lines, found = DataContent(10**6), ContentDecoder(repairs, dot_stuffed=True, binary=False), []
    first, *others = in_pieces(wire, [20, *sizes])
    for piece in (first, *others):
        if not content.finished:
            content.feed(piece)
            found.append(lines.feed(content.drain()) if not content.finished else b"")
    rest = content.take()
    assert rest is not None
    found.append(lines.finish(rest))
    # with several faults, each decoder reports the first that it finds
    assert (lines.rejection is None) == (fault is None)
    if fault is None:
        assert b"".join(found) == expected
        assert set(lines.repaired) == set(repaired)


def test_unterminated_long_content_line_is_not_buffered() -> None:
    lines = ContentDecoder(REPAIRS, dot_stuffed=True, binary=False)
    lines.feed(b"Subject: a\r\n\r\n")
    assert sum(len(lines.feed(b"." * 100_000)) for _ in range(10)) >= 900_000
    assert lines.rejection is None
    strict = ContentDecoder((), dot_stuffed=True, binary=False)
    strict.feed(b"." * 100_000)
    assert strict.rejection == codes.LONG_CONTENT_LINE


def test_binary_content_passes_through_unchanged() -> None:
    content, lines = ChunkedContent(100), ContentDecoder((), dot_stuffed=False, binary=True)
    content.begin_chunk(6)
    content.feed(b"a\r\0\n.b")
    assert lines.feed(content.drain()) + lines.finish(content.take() or b"") == b"a\r\0\n.b"


def test_message_size_limit_counts_content_already_streamed_out() -> None:
    """Otherwise an endless message could fill the message store."""
    content = DataContent(1000)
    for _ in range(20):
        content.feed(b"x" * 98 + b"\r\n")
        content.drain()
    assert content.dropped


@pytest.mark.parametrize("kind", [DataContent, ChunkedContent])
def test_streaming_out_empty_message_content_returns_no_bytes(kind: type[DataContent]) -> None:
    assert kind(10).drain() == b""
