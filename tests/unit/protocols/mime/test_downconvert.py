"""Converting binary and 8-bit content for servers without BINARYMIME or 8BITMIME."""

from __future__ import annotations

import email
import email.policy
from email.message import EmailMessage

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mime.downconvert import ConversionError, downconvert, normalize_header_line_endings
from mtaq.protocols.mime.entity import MAX_DEPTH
from mtaq.protocols.smtp.data import has_bare_cr_or_lf, has_long_line

PNG = b"\x89PNG\r\n\x1a\n\0\0\xff\r\r-- b"


def multipart(*parts: bytes, subtype: str = "mixed", encoding: str = "binary") -> bytes:
    head = f'MIME-Version: 1.0\r\nContent-Type: multipart/{subtype}; boundary="b"\r\n'.encode()
    head += f"Content-Transfer-Encoding: {encoding}\r\n".encode() if encoding else b""
    return head + b"\r\n" + b"".join(b"--b\r\n" + part + b"\r\n" for part in parts) + b"--b--\r\n"


def image(body: bytes = PNG) -> bytes:
    return b"Content-Type: image/png\r\nContent-Transfer-Encoding: binary\r\n\r\n" + body


def parsed(content: bytes) -> EmailMessage:
    message = email.message_from_bytes(content, policy=email.policy.default)
    assert isinstance(message, EmailMessage)
    return message


def fits(content: bytes) -> bool:
    return not has_bare_cr_or_lf(content) and not has_long_line(content) and b"\0" not in content


def test_binary_part_becomes_base64_and_other_parts_are_unchanged() -> None:
    text = b"Content-Type: text/plain; charset=utf-8\r\nContent-Transfer-Encoding: 8bit\r\n\r\n\xc3\xa9  \t\r\n.dot\r\n"
    content = downconvert(multipart(text, image()))
    assert fits(content)
    assert text in content
    (first, second) = parsed(content).iter_parts()
    assert second.get_payload(decode=True) == PNG
    assert (first["content-transfer-encoding"], second["content-transfer-encoding"]) == ("8bit", "base64")
    assert parsed(content)["content-transfer-encoding"] == "8bit"


@pytest.mark.parametrize("body", [b"x\n", b"x\rx\r\n", b"\0", b"x" * 999, b"\xff" * 5000])
def test_binary_single_part_body_is_encoded(body: bytes) -> None:
    content = downconvert(b"Content-Type: application/x\r\n\r\n" + body)
    assert fits(content)
    assert content.endswith(b"\r\n")
    assert parsed(content).get_payload(decode=True) == body


@pytest.mark.parametrize("body", [b"", b"plain\r\n", b"\xc3\xa9\r\n", b"x" * 998 + b"\r\n"])
def test_binary_body_that_is_valid_7bit_or_8bit_is_relabelled_without_encoding(body: bytes) -> None:
    content = downconvert(b"Subject: x\r\nContent-Transfer-Encoding: binary\r\nTo: a@b.test\r\n\r\n" + body)
    encoding = b"7bit" if body.isascii() else b"8bit"
    assert content == (
        b"Subject: x\r\nTo: a@b.test\r\nContent-Transfer-Encoding: " + encoding + b"\r\n\r\n" + body
    )  # fmt: skip
    assert downconvert(b"Subject: x\r\n\r\n" + body) == b"Subject: x\r\n\r\n" + body


def test_parts_inside_attached_message_are_converted() -> None:
    """message/rfc822 itself must not be encoded (RFC 2046 §5.2.1)."""
    inner = b"Content-Type: message/rfc822\r\nContent-Transfer-Encoding: binary\r\n\r\nSubject: in\r\n" + image(b"\0")
    content = downconvert(multipart(inner))
    (part,) = parsed(content).iter_parts()
    assert part["content-transfer-encoding"] == "7bit"
    assert part.get_content().get_payload(decode=True) == b"\0"
    assert part.get_content()["subject"] == "in"


def test_part_headers_are_normalized_and_unsafe_preamble_is_dropped() -> None:
    content = multipart(image().replace(b"\r\n\r\n", b"\n\n", 1)).replace(b"\r\n\r\n--b", b"\r\n\r\npre\namble\r\n--b")
    content = downconvert(content + b"epi\0logue")
    assert fits(content)
    assert b"amble" not in content
    assert b"logue" not in content
    (part,) = parsed(content).iter_parts()
    assert part.get_payload(decode=True) == PNG


def test_bare_lf_is_fixed_in_base64_but_rejected_in_quoted_printable() -> None:
    encoded = b"Content-Type: image/png\r\nContent-Transfer-Encoding: BASE64\r\n\r\nAAEC\nAw==\n"
    (part,) = parsed(downconvert(multipart(encoded))).iter_parts()
    assert part.get_payload(decode=True) == b"\0\1\2\3"
    with pytest.raises(ConversionError, match="quoted-printable"):
        downconvert(multipart(encoded.replace(b"BASE64", b"quoted-printable")))


def nested(depth: int) -> bytes:
    return b"Content-Type: message/rfc822\r\n\r\n" * depth + b"Subject: x\r\n\r\n\0"


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (multipart(image(), subtype="signed"), "multipart/signed"),
        (multipart(image(), subtype="encrypted"), "multipart/encrypted"),
        (b"Content-Type: multipart/mixed\r\n\r\n\0", "ambiguous"),
        (b"Content-Type: multipart/mixed; boundary=b\r\n\r\n\0", "ambiguous"),
        (multipart(b"X: " + b"y" * 999 + b"\r\n\r\n\0"), "a line of more than"),
        (multipart(*[b"\r\n"] * 1100), "ambiguous"),
        (multipart(image(PNG + b"\r--b")), "ambiguous"),
        (nested(MAX_DEPTH + 1), "nested too deep"),
    ],
    ids=["signed", "encrypted", "no boundary", "no delimiter", "long header", "parts", "doubtful", "depth"],
)
def test_signed_or_ambiguous_binary_content_raises_conversion_error(content: bytes, reason: str) -> None:
    with pytest.raises(ConversionError, match=reason):
        downconvert(content)


def test_signed_content_that_needs_no_binarymime_is_not_converted() -> None:
    content = multipart(b"\r\ntext", b"Content-Type: application/pgp-signature\r\n\r\nx", subtype="signed", encoding="")
    assert downconvert(content) == content


def test_8bit_text_becomes_quoted_printable_and_other_parts_base64() -> None:
    text = "Größe \r\n--x\r\n.\r\n" + "ü" * 300
    eight_bit = b"Content-Transfer-Encoding: 8bit\r\n\r\n"
    parts = (
        b"Content-Type: text/plain; charset=utf-8\r\n" + eight_bit + text.encode(),
        b"Content-Type: text/html; charset=utf-8\r\n\r\n" + text.encode(),
        b"Content-Type: application/json\r\n" + eight_bit + text.encode(),
        b"Content-Type: text/plain\r\n\r\nplain",
    )
    content = downconvert(multipart(*parts, encoding="8bit"), seven_bit=True)
    assert content.isascii()
    assert fits(content)
    found = list(parsed(content).iter_parts())
    assert [part["Content-Transfer-Encoding"] for part in found] == [
        "quoted-printable", "quoted-printable", "base64", None,
    ]  # fmt: skip
    assert [part.get_payload(decode=True) for part in found] == [text.encode()] * 3 + [b"plain"]


def test_signed_8bit_content_cannot_be_converted_to_7bit() -> None:
    part = b"Content-Type: text/plain; charset=utf-8\r\n\r\n\xc3\xbc"
    content = multipart(part, b"Content-Type: application/pgp-signature\r\n\r\nx", subtype="signed", encoding="8bit")
    assert downconvert(content) == content
    with pytest.raises(ConversionError):
        downconvert(content, seven_bit=True)


def test_header_line_endings_are_normalized_without_touching_body() -> None:
    assert normalize_header_line_endings(b"A: b\nC: d\n\nx\n\0") == b"A: b\r\nC: d\r\n\r\nx\n\0"
    assert normalize_header_line_endings(b"A: b\r\n\r\nx\n") == b"A: b\r\n\r\nx\n"


@given(st.lists(st.sampled_from([
    b"Content-Type: multipart/mixed; boundary=b", b"Content-Type: message/rfc822", b"Content-Transfer-Encoding: binary",
    b"\r\n", b"\n", b"\r", b"--b", b"--b--", b"\0", b"\xff", b"text", b"\r\n\r\n",
]), max_size=30))  # fmt: skip
def test_binarymime_downconversion_of_arbitrary_content_is_idempotent_or_raises(pieces: list[bytes]) -> None:
    try:
        content = downconvert(b"".join(pieces))
    except ConversionError:
        return
    assert fits(content)
    assert downconvert(content) == content
