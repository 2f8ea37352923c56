"""Finding and removing `X-MQ-*` headers."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mime.headers import header_end
from mtaq.protocols.mime.mq_fields import has_mq_fields, parse_mq_field, split_mq_fields, strip_mq_fields
from tests.support.cost import assert_linear_time

LINES = st.sampled_from(
    [
        b"X-MQ-Tag: a\r\n", b"x-mq-Pool : b\n", b"X-Mq-\r\n", b" folded\r\n", b"\tfolded: x\n", b"Subject: x\r\n",
        b"no field\r\n", b"\r\n", b"\n", b"X-MQ-A\x00: b\r\n", b"X-MQ: c\r\n", b" X-MQ-Tag: d\r\n",
        b"a\rX-MQ-Tag: e\r\n", b"From b\n", b" \r\n", b"X-MQ-Tag: last",
    ]
)  # fmt: skip
CONTENTS = st.lists(LINES, max_size=12).map(b"".join)


@pytest.mark.parametrize(
    ("content", "remains", "fields"),
    [
        (b"X-MQ-Tag: a\r\nSubject: x\r\n\r\nbody", b"Subject: x\r\n\r\nbody", [("tag", b"a")]),
        (b"Subject: x\r\nX-MQ-Tag: a\r\n\r\nbody", b"Subject: x\r\n\r\nbody", [("tag", b"a")]),
        (b"A: 1\r\nx-Mq-TAG \t: a\r\nB: 2\r\n\r\n", b"A: 1\r\nB: 2\r\n\r\n", [("tag", b"a")]),
        (b"X-MQ-Tag: a\r\n b\r\n\tc\r\nA: 1\r\n\r\n", b"A: 1\r\n\r\n", [("tag", b"a b\tc")]),
        (b"X-MQ-Tag:\r\n a\r\n\r\n", b"\r\n", [("tag", b"a")]),
        (b"X-MQ-Tag:\r\n\r\n", b"\r\n", [("tag", b"")]),
        (b"X-MQ-Tag: a", b"", [("tag", b"a")]),
        (b"A: 1\r\nX-MQ-A: 1\r\nX-MQ-B: 2", b"A: 1\r\n", [("a", b"1"), ("b", b"2")]),
    ],
    ids=["first", "last", "case and blanks", "folded", "value folded", "empty", "nothing else", "no body"],
)
def test_mq_headers_are_removed_in_any_case_and_folding(
    content: bytes, remains: bytes, fields: list[tuple[str, bytes]]
) -> None:
    kept, found = split_mq_fields(content)
    assert kept == remains
    assert [tuple(parse_mq_field(lines)) for lines in found] == fields


@pytest.mark.parametrize(
    "content",
    [
        b"", b"body", b"\r\nX-MQ-Tag: body\r\n", b"\nX-MQ-Tag: body\n", b"Subject: a\r\n\r\nX-MQ-Tag: body\r\n",
        b"Subject: a\n\nX-MQ-Tag: body\n", b"Subject: a\r\n X-MQ-Tag: folded\r\n\r\n", b"X-MQ: a\r\n\r\n",
        b"XX-MQ-Tag: a\r\n\r\n", b"X-MQ\r\n -Tag: a\r\n\r\n", b"X-MQTag: a\r\n\r\n", b" X-MQ-Tag: a\r\n\r\n",
    ],
)  # fmt: skip
def test_content_without_mq_headers_is_not_copied(content: bytes) -> None:
    assert not has_mq_fields(content)
    assert strip_mq_fields(content) is content
    assert split_mq_fields(content) == (content, [])


def test_mq_headers_are_removed_with_lf_line_endings() -> None:
    assert strip_mq_fields(b"A: 1\nX-MQ-B: 2\n 3\nC: 4\n\nX-MQ-D: body\n") == b"A: 1\nC: 4\n\nX-MQ-D: body\n"


@pytest.mark.parametrize("lines", [b"X-MQ-\r\n foo: bar\r\n", b"X-MQ-Pool\r\n : bar\r\n", b"X-MQ-Pool bar\r\n",
                                   b"X-MQ-\x00Pool: bar\r\n", b"X-MQ-P\xc3\xb6ol: bar\r\n"])  # fmt: skip
def test_malformed_mq_headers_are_removed(lines: bytes) -> None:
    """A lenient parser might still recognize them."""
    kept, [found] = split_mq_fields(b"A: 1\r\n" + lines + b"B: 2\r\n\r\nbody")
    assert kept == b"A: 1\r\nB: 2\r\n\r\nbody"
    assert parse_mq_field(found).name is None


def test_bare_cr_does_not_start_a_new_header() -> None:
    content = b"Subject: a\rX-MQ-Pool: b\r\nX-MQ-Tag: c\rX-MQ-Pool: d\r\n\r\n"
    kept, [found] = split_mq_fields(content)
    assert kept == b"Subject: a\rX-MQ-Pool: b\r\n\r\n"
    assert parse_mq_field(found) == ("tag", b"c\rX-MQ-Pool: d")


def test_message_without_empty_line_is_all_headers() -> None:
    assert strip_mq_fields(b"A: 1\r\nsome text\r\nX-MQ-B: 2\r\nmore") == b"A: 1\r\nsome text\r\nmore"


def test_whitespace_only_line_does_not_end_headers() -> None:
    assert strip_mq_fields(b"A: 1\r\n \r\nX-MQ-B: 2\r\n \r\nC: 3\r\n\r\n") == b"A: 1\r\n \r\nC: 3\r\n\r\n"


def test_mq_headers_of_mime_parts_are_kept() -> None:
    content = b"Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\nX-MQ-Tag: a\r\n\r\ntext\r\n--b--\r\n"
    assert strip_mq_fields(content) is content


@given(CONTENTS)
def test_stripping_is_idempotent(content: bytes) -> None:
    once = strip_mq_fields(content)
    assert strip_mq_fields(once) is once
    assert not has_mq_fields(once)


@given(CONTENTS)
def test_other_content_is_preserved_byte_for_byte(content: bytes) -> None:
    end = header_end(content)
    kept, in_ours = [], False
    for line in re.findall(rb"[^\n]*\n|[^\n]+\Z", content[:end]):
        in_ours = line.lower().startswith(b"x-mq-") or (in_ours and line[:1] in b" \t")
        kept += [] if in_ours else [line]
    assert strip_mq_fields(content) == b"".join(kept) + content[end:]


@given(st.binary(max_size=200))
def test_x_mq_header_parser_does_not_raise_on_arbitrary_content(content: bytes) -> None:
    for lines in split_mq_fields(content)[1]:
        parse_mq_field(lines)


@pytest.mark.parametrize(
    ("start", "piece", "end"),
    [
        pytest.param(b"", b"A: b\r\n", b"\r\nbody", id="many fields"),
        pytest.param(b"", b"X-MQ-Tag: b\r\n", b"\r\nbody", id="many x-mq fields"),
        pytest.param(b"A: ", b"x", b"\r\n\r\n", id="long field"),
        pytest.param(b"X-MQ-A: ", b"x", b"\r\n\r\n", id="long x-mq field"),
        pytest.param(b"X-MQ-A: ", b"x\r\n ", b"\r\n\r\n", id="folded x-mq field"),
        pytest.param(b"", b"X-MQ-", b"", id="long name"),
        pytest.param(b"", b"x-mq-\r\n", b"", id="names without values"),
        pytest.param(b"", b"\n ", b"", id="only continuation lines"),
    ],
)
def test_huge_header_section_is_stripped_in_linear_time(start: bytes, piece: bytes, end: bytes) -> None:
    assert_linear_time(strip_mq_fields, lambda size: start + piece * (size // len(piece)) + end, 250_000)


def test_mq_headers_beyond_requested_limit_are_left_in_place() -> None:
    content = b"X-MQ-A: 1\r\n" * 5 + b"\r\nbody"
    remaining, found = split_mq_fields(content, 3)
    assert found == [b"X-MQ-A: 1\r\n"] * 3
    assert remaining == b"X-MQ-A: 1\r\n" * 2 + b"\r\nbody"


@given(CONTENTS)
def test_stripping_and_extracting_x_mq_headers_leave_same_content(content: bytes) -> None:
    assert strip_mq_fields(content) == split_mq_fields(content)[0]
