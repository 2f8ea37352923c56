"""Shortening lines that exceed the SMTP limit, without losing content."""

from __future__ import annotations

import email
import email.policy

import pytest

from mtaq.mime.fold import MAX_LINE_BYTES, shorten_long_lines

HTML = b"<p>hi</p>" * 300
MULTIPART = (
    b'MIME-Version: 1.0\r\nContent-Type: multipart/%s; boundary="b"\r\n\r\n--b\r\nContent-Type: text/html\r\n\r\n'
    + HTML
    + b"\r\n--b\r\n\r\nshort\r\n--b--\r\n"
)


def longest(content: bytes) -> int:
    return max(map(len, content.split(b"\r\n")))


def test_long_header_is_folded_at_whitespace() -> None:
    references = b"References: " + b" ".join(b"<%040d@example.org>" % number for number in range(100))
    content = shorten_long_lines(references + b"\r\nSubject: x\r\n\r\nhi\r\n")
    assert longest(content) <= MAX_LINE_BYTES
    assert content.replace(b"\r\n ", b" ") == references + b"\r\nSubject: x\r\n\r\nhi\r\n"


@pytest.mark.parametrize(
    "head", [b"Subject: x\r\n\r\n", b"\r\n", b"MIME-Version: 1.0\r\nContent-Type: text/html\r\n\r\n"]
)
def test_body_with_long_lines_is_reencoded(head: bytes) -> None:
    content = shorten_long_lines(head + HTML + b"\r\n")
    assert longest(content) <= MAX_LINE_BYTES
    read = email.message_from_bytes(content, policy=email.policy.default)
    assert read["MIME-Version"] == "1.0"
    assert read.get_payload(decode=True) == HTML + b"\r\n"


def test_only_the_part_with_long_lines_is_reencoded() -> None:
    content = shorten_long_lines(MULTIPART % b"mixed")
    assert longest(content) <= MAX_LINE_BYTES
    html, text = email.message_from_bytes(content).get_payload()
    assert html.get_payload(decode=True) == HTML
    assert text.get_payload() == "short"


@pytest.mark.parametrize("content", [MULTIPART % b"signed", b"DKIM-Signature: v=1\r\n\r\n" + HTML + b"\r\n"])
def test_signed_body_is_left_unchanged(content: bytes) -> None:
    assert shorten_long_lines(content) == content


@pytest.mark.parametrize("content", [b"X: " + b"x" * 5000 + b"\r\n\r\n", b"x" * 5000, MULTIPART % b"mixed; boundary=c"])
def test_line_that_cannot_be_folded_or_encoded_is_split(content: bytes) -> None:
    cut = shorten_long_lines(content)
    assert longest(cut) <= MAX_LINE_BYTES
    assert cut.replace(b"\r\n ", b"") == content


def multipart(content_type: bytes, boundary: bytes, part: bytes = b"\r\nhello") -> bytes:
    return b"%b\r\n\r\n--%b\r\n%b\r\n--%b--\r\n" % (content_type, boundary, part, boundary)


def leaf_texts(content: bytes) -> list[str]:
    return [part.get_payload() for part in email.message_from_bytes(content).walk() if not part.is_multipart()]


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("separator", [b";", b"; "])
@pytest.mark.parametrize("boundary", [b"0123456789abcdef", b"next part of it"])
def test_boundary_parameter_is_never_split(boundary: bytes, separator: bytes, is_nested: bool) -> None:
    for length in range(925, 1010):
        parameters = (b"Content-Type: multipart/mixed", b"x=" + b"x" * length, b'boundary="%b"' % boundary)
        content = multipart(separator.join(parameters), boundary)
        if is_nested:
            content = multipart(b"Content-Type: multipart/mixed; boundary=outer", b"outer", content)
        shortened = shorten_long_lines(content)
        assert longest(shortened) <= MAX_LINE_BYTES
        assert leaf_texts(shortened) == ["hello"]


def test_overlong_boundary_is_left_intact() -> None:
    boundary = b"b" * 1200
    content = multipart(b'Content-Type: multipart/mixed; boundary="%b"' % boundary, boundary)
    assert leaf_texts(shorten_long_lines(content)) == ["hello"]
