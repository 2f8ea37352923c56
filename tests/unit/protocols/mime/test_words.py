"""Encoding and decoding of RFC 2047 encoded-words."""

from __future__ import annotations

import email.header

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mime.words import decode_header_bytes, decode_words, encode_words
from tests.support.cost import assert_linear_time


@pytest.mark.parametrize(
    ("text", "decoded"),
    [
        ("plain", "plain"),
        ("=?utf-8?B?R3LDvMOfZQ==?=", "Grüße"),
        ("=?UTF-8?b?R3LDvMOfZQ?= an alle", "Grüße an alle"),
        ("=?iso-8859-1?Q?Gr=FC=DFe_an?= alle", "Grüße an alle"),
        ("=?iso-8859-1*de?Q?Gr=FC=DFe?=", "Grüße"),
        ("=?utf-8?Q?a?= =?utf-8?Q?b?= c =?utf-8?Q?d?=", "ab c d"),
        ("=?utf-8?B?w7w=?==?utf-8?B?w58=?=", "üß"),
        ("=?utf-8?B?w?= =?utf-8?Q?=C3?= =?utf-8?Q?=BC?=", "=?utf-8?B?w?=ü"),
        ("=?utf-8?Q?=C3?= =?utf-8?Q?=BC?=", "ü"),  # a character split across two words
        ("=?utf-8?Q?Grüße_=C3=A0_tous?=", "Grüße à tous"),  # raw 8-bit text
        ("=?iso-8859-1?Q?Grüße_=E0_tous?=", "Grüße à tous"),
        ("=?koi8-r?Q?да_=C4=C1?=", "да да"),
        ("=?koi8-r?Q?\xc4\xc1?=", "да"),  # the header was decoded as Latin-1
        ("=?iso-8859-1?Q?日本_a?=", "日本 a"),
        ("=?shift_jis?Q?ダ_a?=", "ダ a"),  # its second byte is an underscore
        ("=?utf-8?B?ü?=", "=?utf-8?B?ü?="),
        ("=?nonsense?Q?a?=", "=?nonsense?Q?a?="),
        ("=?zlib?B?eJwDAAAAAAE=?=", "=?zlib?B?eJwDAAAAAAE=?="),
        ("=?idna?Q?xn--a?=", "=?idna?Q?xn--a?="),
        ("=?unicode_escape?Q?=5Cud800?=", "=?unicode_escape?Q?=5Cud800?="),
        ("=?utf-8?Q?=FF?=", "\ufffd"),
        ("=?utf-8?X?a?=", "=?utf-8?X?a?="),
        ("=?utf-8?Q?unfinished", "=?utf-8?Q?unfinished"),
    ],
)
def test_decodes_encoded_words_and_leaves_other_text(text: str, decoded: str) -> None:
    assert decode_words(text) == decoded


@given(st.text())
def test_encoded_words_round_trip(text: str) -> None:
    encoded = encode_words(text)
    assert encoded.isascii()
    assert all(len(word) <= 75 for word in encoded.split(" "))
    assert decode_words(encoded) == text
    assert str(email.header.make_header(email.header.decode_header(encoded))) == text


@given(st.text(st.sampled_from("=?utf-8BQ_ \tAa0*\u00fc\ud800")))
def test_arbitrary_text_decodes_without_error(text: str) -> None:
    decode_words(text)


@given(st.binary(), st.sampled_from(["utf-8", "utf-16", "utf-7", "latin-1", "gb18030", "iso-2022-jp", "cp1252"]))
def test_decoded_text_is_valid_unicode(raw: bytes, charset: str) -> None:
    quoted = "".join(f"={octet:02X}" for octet in raw)
    decode_words(f"=?{charset}?Q?{quoted}?=").encode("utf-8")


def test_raw_header_bytes_are_utf8_with_latin1_fallback() -> None:
    assert decode_header_bytes("grün".encode()) == decode_header_bytes("grün".encode("latin-1")) == "grün"


@pytest.mark.parametrize("piece", ["=?", "=?a?q?", "=?utf-8?Q?a?= ", "?= ", "=?utf-8?B?"])
def test_pathological_text_is_decoded_in_linear_time(piece: str) -> None:
    assert_linear_time(decode_words, lambda size: piece * (size // len(piece)), 100_000)
