"""Locating MIME parts by their byte offsets."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mime.entity import (
    MAX_PARTS,
    find_delimiters,
    iter_part_spans,
    iter_preamble_and_epilogue_spans,
    parse_boundary,
    parse_entity,
    parse_parameters,
)

BODY = b"preamble\r\n--b\r\none\r\n--b  \r\n\r\n--bc\r\n--b--x\r\n--b--\r\nepilogue\r\n"


def test_locates_parts_preamble_epilogue_and_ambiguous_delimiters() -> None:
    content = b"Content-Type: multipart/mixed\r\n\r\n" + BODY
    entity = parse_entity(content, 0, len(content))
    cuts = find_delimiters(content, b"b", entity.body_start, entity.end)
    pieces = [content[start:end] for start, end in iter_part_spans(content, cuts, entity.end)]
    assert pieces == [b"one", b"\r\n--bc\r\n--b--x"]
    assert [content[start:end] for start, end in iter_preamble_and_epilogue_spans(content, cuts, entity)] == [
        b"preamble",
        b"epilogue\r\n",
    ]
    assert [content[place:][:6] for place in cuts.ambiguous] == [b"--bc\r\n", b"--b--x"]


def test_records_offsets_of_mime_headers() -> None:
    content = b"Subject: x\r\ncontent-TYPE : text/html;\r\n a=b\r\nContent-ID: <1>\r\n\r\nbody"
    entity = parse_entity(content, 0, len(content))
    assert [(field.name, field.value) for field in entity.fields] == [
        (b"content-type", b"text/html; a=b"),
        (b"content-id", b"<1>"),
    ]
    kind = entity.fields[0]
    assert content[kind.start : kind.end] == b"content-TYPE : text/html;\r\n a=b\r\n"
    assert (entity.media_type, content[entity.body_start :]) == ("text/html", b"body")


@pytest.mark.parametrize(
    ("value", "boundary"),
    [
        (b"multipart/mixed; boundary=b", b"b"),
        (b'multipart/mixed; charset=x; BOUNDARY = "a b" ; x=y', b"a b"),
        (b"multipart/mixed; boundary=----=_Part_1.2", b"----=_Part_1.2"),
        (b'multipart/mixed; boundary="boundary"', b"boundary"),
        (b"multipart/mixed; boundary=a; boundary=b", None),
        (b"multipart/mixed; boundary*=b", None),
        (b"multipart/mixed; boundary=a b", None),
        (b'multipart/mixed; boundary="a\\b"', None),
        (b'multipart/mixed; boundary="a', None),
        (b'multipart/mixed; boundary=""', None),
        (b'multipart/mixed; boundary=" "', None),
        (b'multipart/mixed; x="; boundary=a"; boundary=b', None),
        (b"multipart/mixed; boundary=" + b"x" * 500, None),
        (b"multipart/mixed", None),
        (b"", None),
    ],
)
def test_mime_boundary_parameter_is_used_only_if_unambiguous(value: bytes, boundary: bytes | None) -> None:
    assert parse_boundary(value) == boundary


@pytest.mark.parametrize(
    ("value", "found"),
    [
        ("text/plain; charset=utf-8; Name = x", {"charset": "utf-8", "name": "x"}),
        ('a; name="x; y=\\"z\\""', {"name": 'x; y="z"'}),
        ("a; name*=utf-8'de'gr%C3%BCn", {"name": "grün"}),
        ("a; name*1=b; name*0=a", {"name": "ab"}),
        ("a; name*0*=iso-8859-1''%E4; name*1*=%F6", {"name": "äö"}),
        ("a; name*=utf-8''new; name=old", {"name": "old"}),
        ("a; name==?utf-8?q?gr=C3=BCn?=", {"name": "grün"}),
        ("a; name*=''%zz", {"name": "%zz"}),
        ("a;;; =b; c", {}),
        ("", {}),
    ],
)
def test_parses_standard_and_nonstandard_parameters(value: str, found: dict[str, str]) -> None:
    """See RFC 2045 and RFC 2231."""
    assert parse_parameters(value) == found


@given(st.binary(max_size=200), st.binary(min_size=1, max_size=3))
def test_offsets_are_in_bounds_for_arbitrary_content(content: bytes, boundary: bytes) -> None:
    entity = parse_entity(content, 0, len(content))
    assert 0 <= entity.header_end <= entity.body_start <= entity.end == len(content)
    cuts = find_delimiters(content, boundary, entity.body_start, entity.end)
    places = [*iter_part_spans(content, cuts, entity.end), *iter_preamble_and_epilogue_spans(content, cuts, entity)]
    assert all(entity.body_start <= start <= end <= entity.end for start, end in places)
    for start, end in places:
        parse_entity(content, start, end)
    parse_boundary(content)
    parse_parameters(content.decode("latin-1"))


@pytest.mark.parametrize("line", [b"--b\r\n", b"\r--b\r\n"], ids=["lines", "doubtful places"])
def test_delimiter_search_stops_at_part_limit(line: bytes) -> None:
    found = find_delimiters(line * 100_000, b"b", 0, 100_000 * len(line))
    assert max(len(found.lines), len(found.ambiguous)) == MAX_PARTS + 1
