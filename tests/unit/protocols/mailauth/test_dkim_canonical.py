"""DKIM canonicalization, compared with dkimpy."""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Callable
from typing import Any

import dkim.canonicalization
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mailauth import dkim_canonical
from mtaq.protocols.mailauth.dkim_canonical import (
    RawField,
    build_field_index,
    canonicalize_body,
    canonicalize_field,
    compute_body_hashes,
    parse_canonicalization,
    parse_raw_fields,
    select_signed_fields,
)
from mtaq.protocols.mailauth.dkim_tags import TagError

PIECES = st.sampled_from([b"a", b" ", b"\t", b"\r\n", b"\r", b"\n", b"bc", b"\xff", b"  ", b"\r\n\r\n", b"\0"])
BODIES = st.lists(PIECES, max_size=60).map(b"".join)


def canonical(body: bytes, relaxed: bool) -> bytes:
    return b"".join(canonicalize_body(body, 0, relaxed=relaxed))


@pytest.mark.parametrize(
    ("body", "simple", "relaxed"),
    [
        (b"", b"\r\n", b""),
        (b"\r\n\r\n", b"\r\n", b""),
        (b" \t\r\n", b" \t\r\n", b""),
        (b" C \r\nD \t E\r\n\r\n\r\n", b" C \r\nD \t E\r\n", b" C\r\nD E\r\n"),  # RFC 6376 §3.4.5
        (b"a", b"a\r\n", b"a\r\n"),
        (b"a \t", b"a \t\r\n", b"a\r\n"),
        (b"\r\n\r\na\r\n", b"\r\n\r\na\r\n", b"\r\n\r\na\r\n"),
        (b"a\n\r\n", b"a\n\r\n", b"a\n\r\n"),
        (b"a\r\r\n", b"a\r\r\n", b"a\r\r\n"),
        (b"a \r b \n\r\n", b"a \r b \n\r\n", b"a \r b \n\r\n"),
    ],
)
def test_simple_and_relaxed_body_canonicalization(body: bytes, simple: bytes, relaxed: bytes) -> None:
    assert canonical(body, relaxed=False) == simple
    assert canonical(body, relaxed=True) == relaxed


@given(BODIES)
def test_body_canonicalization_matches_dkimpy(body: bytes) -> None:
    whole_lines = body if body.endswith(b"\r\n") or not body else body + b"\r\n"
    assert canonical(body, relaxed=True) == dkim.canonicalization.Relaxed.canonicalize_body(whole_lines)
    assert canonical(body, relaxed=False) == dkim.canonicalization.Simple.canonicalize_body(whole_lines)


@given(BODIES, st.integers(2, 9), st.booleans())
def test_canonical_body_is_independent_of_chunk_size(body: bytes, piece_bytes: int, relaxed: bool) -> None:
    whole = canonical(body, relaxed)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dkim_canonical, "_CHUNK_BYTES", piece_bytes)
        assert canonical(body, relaxed) == whole


@given(BODIES, st.lists(st.integers(1, 9), max_size=9), st.booleans())
def test_streamed_body_has_same_hash_as_whole_body(body: bytes, sizes: list[int], relaxed: bool) -> None:
    blocks, start = [], 0
    for size in sizes:
        blocks.append(body[start : start + size])
        start += size
    assert compute_body_hashes(b"", 0, [*blocks, body[start:]], relaxed=relaxed) == compute_body_hashes(
        body, 0, relaxed=relaxed
    )


@given(BODIES, st.booleans(), st.sets(st.integers(0, 70), max_size=4))
def test_full_and_prefix_hashes_cover_canonical_body(body: bytes, relaxed: bool, lengths: set[int]) -> None:
    raw = canonical(body, relaxed)
    hashes = compute_body_hashes(b"x" + body, 1, relaxed=relaxed, lengths=lengths)
    assert hashes.size_bytes == len(raw)
    assert hashes.full == hashlib.sha256(raw).digest()
    assert hashes.prefixes == {n: hashlib.sha256(raw[:n]).digest() for n in lengths if n <= len(raw)}


def test_raw_header_parser_keeps_whitespace_and_skips_invalid_lines() -> None:
    section = b"From jqd@x Thu Jan 1 12:22:54\r\nFROM : a\r\n\tb\r\nnonsense\r\n more\r\nX-Y:\r\n: no name\r\nTo:c"
    assert parse_raw_fields(section) == [
        RawField(b"from", b"FROM : a\r\n\tb"),
        RawField(b"x-y", b"X-Y:"),
        RawField(b"to", b"To:c"),
    ]
    assert parse_raw_fields(b"") == []


@pytest.mark.parametrize(
    ("raw", "relaxed"),
    [
        (b"A: X", b"a:X"),
        (b"B : Y\t\r\n\tZ  ", b"b:Y Z"),  # RFC 6376 §3.4.5
        (b"Subject:", b"subject:"),
        (b"Subject: \r\n \r\n ", b"subject:"),
        (b"x:a\x0bb \x0c c", b"x:a\x0bb \x0c c"),
    ],
)
def test_simple_and_relaxed_header_canonicalization(raw: bytes, relaxed: bytes) -> None:
    (field,) = parse_raw_fields(raw)
    assert canonicalize_field(field, relaxed=True) == relaxed
    assert canonicalize_field(field, relaxed=False) == raw
    name, value = raw.split(b":", 1)
    assert dkim.canonicalization.Relaxed.canonicalize_headers([(name, value)]) == [
        (name.lower().rstrip(), relaxed.split(b":", 1)[1] + b"\r\n")
    ]


def test_signed_headers_are_selected_from_the_bottom() -> None:
    fields = parse_raw_fields(b"A: 1\r\nB: 2\r\nA: 3\r\nA: 4")

    def values(*names: bytes, own: int | None = None) -> list[bytes]:
        return [fields[place].value.strip() for place in select_signed_fields(build_field_index(fields), names, own)]

    assert values(b"a", b"a", b"b", b"c", b"b") == [b"4", b"3", b"2"]
    assert values(b"a", b"a", b"a", own=2) == [b"4", b"1"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [("simple", "simple/simple"), ("relaxed", "relaxed/simple"), ("relaxed/relaxed", "relaxed/relaxed")],
)
def test_body_canonicalization_defaults_to_simple(text: str, expected: str) -> None:
    assert str(parse_canonicalization(text)) == expected


@pytest.mark.parametrize("text", ["", "nofws", "relaxed/", "relaxed/simple/simple", "Relaxed"])
def test_unknown_canonicalization_is_rejected(text: str) -> None:
    with pytest.raises(TagError):
        parse_canonicalization(text)


def count_calls(work: Callable[[], Any]) -> int:
    """Count the function calls, including C functions, that *work* makes.

    Each call is linear in the size of its chunk.
    """
    count = 0

    def note(frame: Any, event: str, argument: Any) -> None:
        nonlocal count
        count += event in ("call", "c_call")

    before = sys.getprofile()
    sys.setprofile(note)
    try:
        work()
    finally:
        sys.setprofile(before)
    return count


@pytest.mark.parametrize("line", [b" ", b"\t", b"\r\n", b" \r\n", b" \t\r", b"a ", b"\r\r\n\n", b"a" * 70 + b"\r\n"])
@pytest.mark.parametrize("relaxed", [True, False])
def test_body_hashing_cost_is_linear(line: bytes, relaxed: bool) -> None:
    some = line * (2**20 // len(line))
    once = count_calls(lambda: compute_body_hashes(some, 0, relaxed=relaxed, lengths=(1, 1_000_000)))
    twice = count_calls(lambda: compute_body_hashes(some * 2, 0, relaxed=relaxed, lengths=(1, 1_000_000)))
    assert twice <= 2 * once + 20
    assert once < 2_000
