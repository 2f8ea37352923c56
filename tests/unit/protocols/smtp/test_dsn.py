"""Parsing and encoding of DSN parameters (RFC 3461)."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.smtp.dsn import (
    decode_xtext,
    encode_orcpt,
    encode_xtext,
    parse_envid,
    parse_notify,
    parse_orcpt,
    parse_ret,
)

pytestmark = pytest.mark.compiled


@pytest.mark.parametrize(
    ("text", "octets"),
    [(b"", b""), (b"abc", b"abc"), (b"a+2Bb+3Dc", b"a+b=c"), (b"+2b", b"+"), (b"+C3+A9", b"\xc3\xa9")],
)
def test_decodes_xtext(text: bytes, octets: bytes) -> None:
    """See RFC 3461 §4."""
    assert decode_xtext(text) == octets


@pytest.mark.parametrize("text", [b"+", b"+2", b"+2G", b"a=b", b"a b", b"a\x01"])
def test_invalid_xtext_is_rejected(text: bytes) -> None:
    with pytest.raises(ValueError, match="xtext"):
        decode_xtext(text)


@pytest.mark.parametrize(("value", "ret"), [(b"FULL", "FULL"), (b"hdrs", "HDRS")])
def test_ret_is_case_insensitive(value: bytes, ret: str) -> None:
    assert parse_ret(value) == ret


@pytest.mark.parametrize("value", [None, b"", b"BODY", b"FULL,HDRS"])
def test_invalid_ret_is_rejected(value: bytes | None) -> None:
    with pytest.raises(ValueError, match="RET"):
        parse_ret(value)


def test_envid_allows_100_decoded_characters() -> None:
    """See RFC 3461 §4.4."""
    assert parse_envid(b"QQ314159") == "QQ314159"
    assert parse_envid(b"a+20b") == "a b"
    assert parse_envid(b"+2B" * 100) == "+" * 100


@pytest.mark.parametrize("value", [None, b"", b"x" * 101, b"a+0D+0Ab", b"+00", b"+7F", b"+E9", b"\xc3\xa9", b"+"])
def test_invalid_envid_is_rejected(value: bytes | None) -> None:
    with pytest.raises(ValueError, match=r"."):
        parse_envid(value)


@pytest.mark.parametrize(
    ("value", "notify"),
    [
        (b"NEVER", ("NEVER",)),
        (b"never", ("NEVER",)),
        (b"SUCCESS,FAILURE", ("SUCCESS", "FAILURE")),
        (b"delay,Failure,SUCCESS", ("DELAY", "FAILURE", "SUCCESS")),
    ],
)
def test_notify_accepts_never_or_a_list_of_conditions(value: bytes, notify: tuple[str, ...]) -> None:
    """See RFC 3461 §4.1."""
    assert parse_notify(value) == notify


@pytest.mark.parametrize(
    "value",
    [None, b"", b"ALWAYS", b"NEVER,FAILURE", b"NEVER,NEVER", b"FAILURE,", b",", b"DELAY,DELAY", b"DELAY, FAILURE"],
)
def test_invalid_notify_is_rejected(value: bytes | None) -> None:
    with pytest.raises(ValueError, match="NOTIFY"):
        parse_notify(value)


@pytest.mark.parametrize(
    ("value", "orcpt"),
    [
        (b"rfc822;Bob@example.com", "rfc822;Bob@example.com"),
        (b"RFC822;a+2Bb@example.com", "rfc822;a+b@example.com"),
        (b"rfc822;+22a+20b+22@example.com", 'rfc822;"a b"@example.com'),
        (b"x400;/C+3DDE/", "x400;/C=DE/"),
        (b"utf-8;\\x{E9}t\\x{e9}@example.com", "utf-8;été@example.com"),
        (b"utf-8;\xc3\xa9@example.com", "utf-8;é@example.com"),
        (b"utf-8;a\\x{5C}b+2B@example.com", "utf-8;a\\b+@example.com"),
        (b"rfc822;a\\x{E9}", "rfc822;a\\x{E9}"),
    ],
)
def test_parses_rfc822_and_utf8_orcpt(value: bytes, orcpt: str) -> None:
    """See RFC 3461 §4.2 and RFC 6533 §3."""
    assert parse_orcpt(value) == orcpt


@pytest.mark.parametrize(
    "value",
    [
        *(None, b"", b"Bob@example.com", b"rfc822;", b";Bob@example.com", b"rfc 822;x", b"rfc822;a+0Ab"),
        *(b"rfc822;\xc3\xa9@example.com", b"rfc822;" + b"x" * 494, b"utf-8;" + b"x" * 495, b"utf-8;\xff"),
        *(b"utf-8;a\\b", b"utf-8;\\x{0A}", b"utf-8;\\x{D800}", b"utf-8;\\x{110000}", b"utf-8;\\x{2028}"),
    ],
)
def test_invalid_orcpt_is_rejected(value: bytes | None) -> None:
    with pytest.raises(ValueError, match=r"."):
        parse_orcpt(value)


@given(st.binary(max_size=40) | st.lists(st.sampled_from([b"utf-8;", b"\\x{", b"41", b"}", b"+", b"a"])).map(b"".join))
def test_parsed_orcpt_and_envid_have_no_control_characters(value: bytes) -> None:
    for parse in (parse_orcpt, parse_envid):
        with contextlib.suppress(ValueError):
            assert not any(ord(char) < 32 or 127 <= ord(char) < 160 for char in parse(value))


@pytest.mark.parametrize("text", ["rfc822;Bob+Box=1@example.com", "utf-8;jörg+x\\y@bücher.example", "x400;/a b/"])
def test_orcpt_round_trips_through_ascii_encoding(text: str) -> None:
    wire = encode_orcpt(text)
    assert wire.isascii()
    assert b" " not in wire
    assert parse_orcpt(wire) == text


def test_printable_ascii_round_trips_through_xtext() -> None:
    """See RFC 3461 §4."""
    text = "".join(map(chr, range(32, 127)))
    assert decode_xtext(encode_xtext(text)) == text.encode()
    assert encode_xtext(" +=") == b"+20+2B+3D"
