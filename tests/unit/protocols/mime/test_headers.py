"""Parsing the header section."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mime.charsets import decode
from mtaq.protocols.mime.headers import (
    MAX_FIELDS,
    MAX_HEADER_BYTES,
    header_end,
    headers_to_dict,
    iter_fields,
    unfold,
)
from tests.support.cost import assert_linear_time


@pytest.mark.parametrize(
    ("content", "end"),
    [
        (b"A: 1\r\nB: 2\r\n\r\nbody\r\n\r\nmore", 12),
        (b"A: 1\nB: 2\n\nbody", 10),
        (b"A: 1\n\r\nbody", 5),
        (b"\r\nbody", 0),
        (b"\nbody", 0),
        (b"", 0),
        (b"A: 1\r\n", 6),
        (b"A: 1", 4),
        (b"A: 1\r\n \r\nB: 2\r\n\r\n", 15),  # a whitespace-only line is not an empty line
    ],
)
def test_header_section_ends_at_first_empty_line(content: bytes, end: int) -> None:
    assert header_end(content) == end


def test_headers_are_unfolded_and_invalid_lines_skipped() -> None:
    content = (
        b"From here\r\nSubject : one\r\n\ttwo\r\n  three \r\nX-8: \xe4\xff\r\nno field\r\nEmpty:\r\n\r\nNot: this\r\n"
    )
    found = [tuple(field) for field in iter_fields(content)]
    assert found == [(b"Subject", b"one\ttwo  three"), (b"X-8", b"\xe4\xff"), (b"Empty", b"")]


def test_lf_and_crlf_yield_same_headers() -> None:
    content = b"A: 1\r\n 2\r\nB: 3\r\n\r\nC: 4\r\n"
    assert list(iter_fields(content)) == list(iter_fields(content.replace(b"\r\n", b"\n")))


def test_parsing_stops_at_header_count_and_size_limits() -> None:
    assert sum(1 for _ in iter_fields(b"A: b\r\n" * 5000)) == MAX_FIELDS
    long = b"A: " + b"x" * 300_000 + b"\r\nB: c\r\n\r\n"
    [field] = iter_fields(long)
    assert len(field.value) == MAX_HEADER_BYTES - 3


@given(st.binary(max_size=300))
def test_arbitrary_bytes_yield_unfolded_headers(content: bytes) -> None:
    assert 0 <= header_end(content) <= len(content)
    for field in iter_fields(content):
        assert field.value in content or b"\n" in content
        assert unfold(field.value) == field.value


@pytest.mark.parametrize("piece", [b"a", b" ", b"a ", b"\n", b"\n ", b"a:", b"\r\n\t", b"\r", b"received ", b"\x00"])
def test_pathological_headers_are_parsed_in_linear_time(piece: bytes) -> None:
    assert_linear_time(lambda content: list(iter_fields(content)), lambda size: piece * (size // len(piece)), 250_000)


LINES = (
    b"A: b\r\n", b"a :\tc\n", b" folded\r\n", b"\r\n", b"X: \xe4\r\n", b"Y: \xc3\xb6\n", b"\xc3\x84: b\r\n", b"\r",
    b"\x00: \x00\r\n", b"B: \x0b\x1c\x85\r\n", b"B: \xe2\x80\xa8 \xc2\xa0\r\n", b"no field\r\n",
)  # fmt: skip
SECTIONS = st.lists(st.sampled_from(LINES)).map(b"".join)


@given(SECTIONS)
def test_headers_to_dict_agrees_with_iter_fields(content: bytes) -> None:
    one_by_one: dict[str, list[str]] = {}
    for field in iter_fields(content):
        one_by_one.setdefault(field.name.decode().lower(), []).append(decode(field.value))
    assert headers_to_dict(content) == {name: text if text[1:] else text[0] for name, text in one_by_one.items()}


def test_headers_to_dict_enforces_count_and_size_limits() -> None:
    assert len(headers_to_dict(b"A: b\r\n" * 5000)["a"]) == MAX_FIELDS
    assert len(headers_to_dict(b"A: " + b"x" * 300_000 + b"\r\nB: c\r\n\r\n")["a"]) == MAX_HEADER_BYTES - 3
