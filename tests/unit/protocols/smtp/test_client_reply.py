"""Parsing of SMTP replies."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.model.errors import RemoteProtocolError
from mtaq.model.reply import Reply
from mtaq.protocols.smtp.client_reply import MAX_LINE_BYTES, MAX_LINES, ReplyParser, sanitize_text

pytestmark = pytest.mark.compiled


def parse_all(*blocks: bytes) -> list[Reply]:
    parser = ReplyParser()
    return [reply for block in blocks for reply in parser.feed(block)]


def outcome_of(*blocks: bytes) -> tuple[list[Reply], bool]:
    parser, replies = ReplyParser(), []
    try:
        for block in blocks:
            for reply in parser.feed(block):
                replies.append(reply)
    except RemoteProtocolError:
        return replies, True
    return replies, False


REPLIES = {
    b"250 ok\r\n": Reply(250, None, ("ok",)),
    b"250\r\n": Reply(250, None, ("",)),
    b"250 2.1.0 sender ok\r\n": Reply(250, "2.1.0", ("sender ok",)),
    b"550-5.1.1 no such user\r\n550 5.1.1 here\r\n": Reply(550, "5.1.1", ("no such user", "here")),
    b"250-mx.test\r\n250-SIZE 1\r\n250 PIPELINING\r\n": Reply(250, None, ("mx.test", "SIZE 1", "PIPELINING")),
    b"550 4.7.1 class of another code\r\n": Reply(550, None, ("4.7.1 class of another code",)),
    b"550 5.1.1\r\n": Reply(550, "5.1.1", ("",)),
    b"450-first\r\n550 the last code counts\r\n": Reply(550, None, ("first", "the last code counts")),
    b"250 bare LF\n": Reply(250, None, ("bare LF",)),
    b"550 a\x00b\x07c\x1b[1m\r\n": Reply(550, None, ("a b c [1m",)),
    b"550 \xff\xfe\r\n": Reply(550, None, ("\ufffd\ufffd",)),
    "550 größer\r\n".encode(): Reply(550, None, ("größer",)),
}


@pytest.mark.parametrize(("data", "expected"), REPLIES.items())
def test_replies_are_parsed_whole_or_byte_by_byte(data, expected):
    assert parse_all(data) == [expected]
    assert parse_all(*(data[i : i + 1] for i in range(len(data)))) == [expected]


@pytest.mark.parametrize(
    "data",
    [
        b"hello\r\n",
        b"\r\n",
        b"25\r\n",
        b"2500 ok\r\n",
        b"250ok\r\n",
        b"150 ok\r\n",
        b"650 ok\r\n",
        b"HTTP/1.1 400 Bad Request\r\n",
        b"250-" + b"a" * MAX_LINE_BYTES + b"\r\n",
        b"2" * (MAX_LINE_BYTES + 2),
        b"250-more\r\n" * MAX_LINES,
    ],
)
def test_malformed_or_oversized_reply_is_a_protocol_error(data):
    assert outcome_of(data) == ([], True)
    assert outcome_of(*(data[i : i + 1] for i in range(len(data)))) == ([], True)


def test_reply_with_maximum_line_count_is_accepted():
    data = b"250-line\r\n" * (MAX_LINES - 1) + b"250 end\r\n"
    assert len(parse_all(data)[0].lines) == MAX_LINES


def test_partial_reply_is_detected():
    parser = ReplyParser()
    assert len(list(parser.feed(b"250 ok\r\n250-un"))) == 1
    assert parser.has_partial_reply
    assert list(parser.feed(b"finished\r\n")) == []
    assert parser.has_partial_reply
    assert len(list(parser.feed(b"250 end\r\n"))) == 1
    assert not parser.has_partial_reply


@given(st.lists(st.binary(max_size=40), max_size=20))
def test_arbitrary_bytes_parse_the_same_however_they_are_split(blocks):
    data = b"".join(blocks)
    assert outcome_of(*blocks) == outcome_of(data) == outcome_of(*(data[i : i + 1] for i in range(len(data))))


@given(
    st.lists(
        st.sampled_from([b"250 ok\r\n", b"250-", b"550 5.1.1 no\r\n", b"\n", b"\r", b"354\r\n", b"x"]), max_size=30
    )
)
def test_near_valid_replies_parse_the_same_however_they_are_split(blocks):
    data = b"".join(blocks)
    assert outcome_of(*blocks) == outcome_of(*(data[i : i + 1] for i in range(len(data))))


def test_sanitize_text_replaces_control_characters():
    assert sanitize_text(b"a\x00\x1f\x7f\xc2\x9bb ") == "a b"
