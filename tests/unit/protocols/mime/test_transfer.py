"""Content transfer encodings."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mime.charsets import decode, find_codec
from mtaq.protocols.mime.transfer import decode_body, fits_unencoded, to_base64, to_quoted_printable


@given(st.binary(max_size=300))
def test_base64_round_trips(raw: bytes) -> None:
    body = to_base64(raw, b"\r\n")
    assert decode_body(body, "base64") == raw
    assert all(len(line) <= 76 for line in body.split(b"\r\n"))


@given(st.text(alphabet="a-. =ä\t\n", max_size=300))
def test_quoted_printable_round_trips_with_safe_lines(text: str) -> None:
    raw = text.replace("\n", "\r\n").encode()
    body = to_quoted_printable(raw, b"\r\n")
    assert decode_body(body, "quoted-printable") == raw
    for line in body.split(b"\r\n"):
        assert len(line) <= 76
        assert not line.startswith(b"--")
        assert not line.endswith((b" ", b"\t"))


@pytest.mark.parametrize(
    ("body", "raw"),
    [
        (b"YQ==", b"a"),
        (b"YQ", b"a"),
        (b"Y", b""),
        (b"YWJj\r\nZGVm\r\n", b"abcdef"),
        (b"YQ==YWI=YWJj", b"aababc"),
        (b" Y!W-J_j ", b"abc"),
        (b"====", b""),
        (b"", b""),
    ],
)
def test_base64_decoder_skips_invalid_characters_and_inner_padding(body: bytes, raw: bytes) -> None:
    assert decode_body(body, "base64") == raw


@pytest.mark.parametrize(
    ("raw", "eight_bit", "fits"),
    [
        (b"a\r\nb", False, True),
        (b"\xe4", False, False),
        (b"\xe4", True, True),
        (b"\0", True, False),
        (b"x" * 999, True, False),
        (b"a\r\n--b", True, False),
        (b"a --b", True, True),
    ],
)
def test_content_needs_no_transfer_encoding_only_if_valid_as_7bit_or_8bit(
    raw: bytes, eight_bit: bool, fits: bool
) -> None:
    assert fits_unencoded(raw, eight_bit=eight_bit) is fits


@pytest.mark.parametrize(
    ("charset", "codec"),
    [("UTF-8", "utf-8"), ("latin1", "iso8859-1"), ("idna", None), ("unicode_escape", None), ("zlib", None),
     ("rot13", None), ("", None), ("a\x00b", None), ("x" * 500, None), ("undefined", None)],
)  # fmt: skip
def test_find_codec_accepts_only_real_charsets(charset: str, codec: str | None) -> None:
    assert find_codec(charset) == codec


@given(
    st.binary(max_size=100), st.sampled_from([None, "utf-8", "utf-7", "utf-16", "us-ascii", "x", "iso2022_kr", "hz"])
)
def test_arbitrary_bytes_decode_to_valid_unicode(raw: bytes, charset: str | None) -> None:
    decode(raw, charset).encode("utf-8")
