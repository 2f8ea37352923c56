"""DATA encoding: the terminator, dot-stuffing and line endings."""

from __future__ import annotations

import re

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from mtaq.protocols.smtp.data import (
    DataContent,
    DotStuffer,
    find_leading_dot,
    has_bare_cr_or_lf,
    has_long_line,
    normalize_line_endings,
    stuff_dots,
)

pytestmark = pytest.mark.compiled

#: Byte strings with many dots and line endings.
wild = st.lists(st.sampled_from([b"\r", b"\n", b"\r\n", b".", b"a", b"\0"]), max_size=40).map(b"".join)


def decode(raw: bytes, cuts: list[int], limit: int = 1000) -> tuple[bytes | None, bytes]:
    """Feed *raw*, split at *cuts*, and return the content and the remaining bytes."""
    decoder = DataContent(limit)
    start = 0
    for stop in [*cuts, len(raw)]:
        taken = decoder.feed(raw[:stop], start)
        if decoder.finished:
            return decoder.take(), raw[taken:]
        assert taken == stop
        start = stop
    raise AssertionError("no end")


@given(wild, st.binary(max_size=10), st.data())
def test_arbitrary_content_round_trips_through_dot_stuffing(content: bytes, after: bytes, data: st.DataObject) -> None:
    content = normalize_line_endings(content)
    raw = stuff_dots(content) + after
    cuts = sorted(data.draw(st.lists(st.integers(0, len(raw)), max_size=5)))
    expected = content if not content or content.endswith(b"\r\n") else content + b"\r\n"
    assert decode(raw, cuts) == decode(raw, list(range(len(raw)))) == decode(raw, []) == (expected, after)


@given(wild)
def test_only_crlf_dot_crlf_terminates_data(octets: bytes) -> None:
    raw = octets + b"\r\n.\r\n"
    end = (b"\r\n" + raw).index(b"\r\n.\r\n")
    lines = raw[:end].split(b"\r\n")
    content = b"\r\n".join(line[1:] if line.startswith(b".") else line for line in lines)
    expected = (content, raw[end + 3 :])
    assert decode(raw, []) == decode(raw, list(range(len(raw)))) == expected


def test_immediate_dot_is_an_empty_message() -> None:
    assert decode(b".\r\nQUIT\r\n", []) == (b"", b"QUIT\r\n")
    assert stuff_dots(b"") == b".\r\n"


@given(
    st.lists(st.sampled_from([b"x", b"\r\n", b"\r\n.", b"."]), max_size=40).map(b"".join), st.integers(0, 30), st.data()
)
def test_size_limit_excludes_stuffed_dots(content: bytes, limit: int, data: st.DataObject) -> None:
    raw = stuff_dots(content)
    cuts = sorted(data.draw(st.lists(st.integers(0, len(raw)), max_size=5)))
    whole, _ = decode(raw, [])
    assert whole is not None
    assert decode(raw, cuts, limit)[0] == (whole if len(whole) <= limit else None)


@given(wild)
def test_bare_cr_or_lf_is_detected_and_normalized(octets: bytes) -> None:
    assert has_bare_cr_or_lf(octets) == bool(re.search(rb"\r(?!\n)|(?<!\r)\n", octets))
    normalized = normalize_line_endings(octets)
    assert not has_bare_cr_or_lf(normalized)
    assert normalized == re.sub(rb"\r\n|\r|\n", b"\r\n", octets)


@pytest.mark.parametrize("odd", [b"\r", b"\n", b"\n\r"])
def test_bare_cr_or_lf_is_detected_at_block_boundaries(odd: bytes) -> None:
    content = b"x" * 70 + b"\r\n"
    content *= 2000
    assert not has_bare_cr_or_lf(content)
    block_boundary = 1024 * 72
    for place in (
        0,
        1,
        *range(block_boundary - 75, block_boundary + 75),
        len(content) - 2,
        len(content) - 1,
        len(content),
    ):
        before, after = content[:place], content[place:]
        if after.startswith(b"\n"):  # between CR and LF
            continue
        assert has_bare_cr_or_lf(before + odd + after), place


@given(
    st.lists(st.tuples(st.sampled_from([0, 1, 37, 76, 498, 998, 999, 5000]), st.integers(0, 100_000)), max_size=3),
    st.lists(st.tuples(st.floats(0, 1), st.sampled_from([b"\r", b"\n", b"\r\n", b"x", b"xx"])), max_size=2),
)
@example([(76, 100_000)], [(0.5, b"\r\n")])
@example([(998, 100_000)], [(0.50998, b"xx")])
def test_line_checks_are_exact_within_runs_of_equal_lines(runs, overwrites) -> None:
    octets = bytearray().join((b"x" * length + b"\r\n") * (size // (length + 2)) for length, size in runs)
    for fraction, replacement in overwrites:
        place = round(fraction * len(octets))
        octets[place : place + len(replacement)] = replacement
    content = bytes(octets)
    lines = content.split(b"\r\n")
    assert has_bare_cr_or_lf(content) == any(b"\r" in line or b"\n" in line for line in lines)
    assert has_long_line(content) == any(len(line) > 998 for line in lines)


def test_content_with_crlf_endings_is_not_copied() -> None:
    content = b"a\r\nb\r\n"
    assert normalize_line_endings(content) is content


@given(st.lists(st.one_of(st.integers(0, 5), st.integers(990, 1005)), max_size=6), st.booleans())
def test_lines_over_998_octets_are_detected(lengths: list[int], ended: bool) -> None:
    content = b"\r\n".join(b"x" * length for length in lengths) + (b"\r\n" if ended else b"")
    assert has_long_line(content) == any(length > 998 for length in lengths)


@pytest.mark.parametrize("content", [b"", b".", b"..", b"\r\n.", b".\r\n.\r\n", b"a\r\n..b\r\n", b"a\r\n.\r\nb"])
def test_leading_dots_round_trip(content: bytes) -> None:
    expected = content if not content or content.endswith(b"\r\n") else content + b"\r\n"
    assert decode(stuff_dots(content), []) == (expected, b"")


#: Like ``wild``, with runs that end around the edge of the window that ``find_leading_dot`` searches.
sparse = st.lists(
    st.sampled_from([b"\r", b"\n", b"\r\n", b".", b"\r\n.", *(b"a" * size for size in range(2040, 2050))]), max_size=12
).map(b"".join)


@given(sparse, st.integers(0, 3000))
def test_leading_dot_search_matches_a_plain_search(content: bytes, start: int):
    assert find_leading_dot(content, start) == content.find(b"\r\n.", start)


def test_leading_dot_is_found_at_any_distance_from_an_earlier_dot():
    for distance in range(4200):
        assert find_leading_dot(b"." + b"a" * distance + b"\r\n.") == distance + 1


@given(st.lists(wild, max_size=6))
def test_streaming_dot_stuffer_matches_whole_content(blocks: list[bytes]):
    stuffer = DotStuffer()
    assert b"".join([*map(stuffer.feed, blocks), stuffer.finish()]) == stuff_dots(b"".join(blocks))


def test_leading_dot_is_found_at_every_offset_in_text_full_of_other_dots():
    for offset in range(9000):
        assert find_leading_dot(b"." * offset + b"\r\n.") == offset
