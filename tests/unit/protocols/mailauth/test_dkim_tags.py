"""Parsing of DKIM tag lists and tag values."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mailauth.dkim_tags import (
    MAX_TAG_LIST_BYTES,
    TagError,
    clear_b_tag,
    decode_dkim_quoted_printable,
    get_required_tag,
    normalize_domain,
    parse_base64_tag,
    parse_list_tag,
    parse_name_tag,
    parse_number_tag,
    parse_tags,
)


def test_whitespace_around_tags_is_stripped() -> None:
    assert parse_tags(b" v = 1;\r\n\tn=two  words ; b=\r\n ;") == {"v": "1", "n": "two  words", "b": ""}


@pytest.mark.parametrize(
    "raw",
    [b"", b"v", b"v=1;;d=x", b"v=1; v=1", b"=1", b"1a=x", b"a-b=x", b"a b=x", b"v=\x00", b"v=\x7f", b"d=\xff", b";"],
)
def test_malformed_tag_list_is_rejected(raw: bytes) -> None:
    """See RFC 6376 §3.2."""
    with pytest.raises(TagError):
        parse_tags(raw)


def test_oversized_tag_list_is_rejected() -> None:
    assert parse_tags(b"a=" + b"x" * (MAX_TAG_LIST_BYTES - 2))
    with pytest.raises(TagError):
        parse_tags(b"a=" + b"x" * (MAX_TAG_LIST_BYTES - 1))


@pytest.mark.parametrize(
    ("value", "emptied"),
    [
        (b" b=abc; bh=xyz", b" b=; bh=xyz"),
        (b" bh=b=; b = ab\r\n c= ;x=1", b" bh=b=; b =;x=1"),
        (b" a=1;\r\n b\r\n =\r\n abc=\r\n ", b" a=1;\r\n b\r\n ="),
        (b" xb=1; B=2; b", b" xb=1; B=2; b"),
    ],
)
def test_clear_b_tag_removes_only_the_b_value(value: bytes, emptied: bytes) -> None:
    """See RFC 6376 §3.7."""
    assert clear_b_tag(value) == emptied


def test_parses_base64_number_list_and_domain_tags() -> None:
    tags = parse_tags("b=YW Jj; t=12; h= From : :to ; d=Mañana.Example".encode())
    assert parse_base64_tag(tags, "b") == b"abc"
    assert parse_number_tag(tags, "t", 12) == 12
    assert parse_number_tag(tags, "x", 12) is None
    assert parse_list_tag(tags, "h") == ("From", "to")
    assert parse_list_tag(tags, "z") == ()
    assert parse_name_tag(tags, "d", 2) == "xn--maana-pta.example"
    with pytest.raises(TagError):
        get_required_tag(tags, "s")


@pytest.mark.parametrize("value", ["-1", "1 2", "", "٣", "1" * 13, "0x1"])
def test_invalid_number_is_rejected(value: str) -> None:
    with pytest.raises(TagError):
        parse_number_tag({"t": value}, "t", 12)


@pytest.mark.parametrize("value", ["a", "a===", "äöü=", "a_b=", "YWJj;"])
def test_invalid_base64_is_rejected(value: str) -> None:
    with pytest.raises(TagError):
        parse_base64_tag({"b": value}, "b")


@pytest.mark.parametrize(
    "text",
    ["", "com", "example..com", ".example.com", "example.com.", "a b.com", "legitimate.com(.attacker.com", "-a.com",
     "a-.com", "a" * 64 + ".com", ".".join(["abcdefg"] * 32) + ".com", "a@b.com", "\u2024.com", "xn--\u00e4.com"],
)  # fmt: skip
def test_invalid_domain_is_rejected(text: str) -> None:
    with pytest.raises(TagError):
        normalize_domain(text, "d=", 2)


def test_domain_is_normalized_to_lowercase_a_labels() -> None:
    assert normalize_domain("_Mail.EXAMPLE.com", "d=", 2) == "_mail.example.com"
    assert normalize_domain("MAÑANA.example", "d=", 2) == normalize_domain("xn--maana-pta.example", "d=", 2)


@pytest.mark.parametrize(("value", "text"), [("jo=3Dhn@x", "jo=hn@x"), ("a\r\n b@x", "ab@x"), ("=C3=B1@x", "ñ@x")])
def test_decodes_dkim_quoted_printable(value: str, text: str) -> None:
    """See RFC 6376 §2.11."""
    assert decode_dkim_quoted_printable(value) == text


@pytest.mark.parametrize("value", ["a=0D=0Ab@x", "=", "a=3d", "=GG", "=FF", "=E2=80=A8", "=00"])
def test_encoded_line_breaks_and_invalid_escapes_are_rejected(value: str) -> None:
    with pytest.raises(TagError):
        decode_dkim_quoted_printable(value)


@given(st.binary(max_size=200))
def test_arbitrary_bytes_parse_or_raise_tag_error(raw: bytes) -> None:
    try:
        tags = parse_tags(raw)
    except TagError:
        return
    assert parse_tags(clear_b_tag(raw)) == {name: "" if name == "b" else value for name, value in tags.items()}
