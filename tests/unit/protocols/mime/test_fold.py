"""Shortening lines that exceed the SMTP limit, without losing content."""

from __future__ import annotations

import email
import email.policy

import pytest

from mtaq.protocols.mime.fold import MAX_LINE_BYTES, shorten_long_lines
from tests.support.cost import assert_linear_time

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


WORDS = b" word" * 600


def test_words_after_an_overlong_word_are_folded_not_split() -> None:
    content = shorten_long_lines(b"Subject: a " + b"x" * 1500 + WORDS + b"\r\n\r\n")
    assert longest(content) <= MAX_LINE_BYTES
    assert content.split() == [b"Subject:", b"a", b"x" * 997, b"x" * 503, *WORDS.split()]


@pytest.mark.parametrize("start", [b"Subject: ", b"Subject: a "])
def test_signed_header_keeps_an_overlong_word_and_is_folded_after_it(start: bytes) -> None:
    original = b"DKIM-Signature: v=1\r\n" + start + b"x" * 1500 + WORDS + b"\r\n\r\n"
    content = shorten_long_lines(original)
    assert content.replace(b"\r\n ", b" ") == original
    [overlong] = [line for line in content.split(b"\r\n") if len(line) > MAX_LINE_BYTES]
    assert overlong.endswith(b"x" * 1500)


def test_signed_header_is_not_folded_inside_a_boundary_after_an_overlong_word() -> None:
    content_type = b'DKIM-Signature: v=1\r\nContent-Type: multipart/mixed; x=%b;boundary="a b"; y=z' % (b"x" * 1500)
    assert b';boundary="a b";\r\n y=z' in shorten_long_lines(multipart(content_type, b"a b"))


@pytest.mark.parametrize("word", [b"a", b"re:"])
def test_header_folding_changes_no_word(word: bytes) -> None:
    original = b"Subject:" + b" %b" % word * 2000 + b"\r\n\r\n"
    content = shorten_long_lines(original)
    assert longest(content) <= MAX_LINE_BYTES
    assert content.replace(b"\r\n ", b" ") == original


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first_field", "piece"),
    [(b"", b"word "), (b"", b"x" * 1500 + b" "), (b"DKIM-Signature: v=1\r\n", b"x" * 1500 + b" ")],
    ids=["short words", "overlong words", "overlong words in signed mail"],
)
def test_long_header_is_folded_in_linear_time(first_field: bytes, piece: bytes) -> None:
    assert_linear_time(
        shorten_long_lines, lambda size: first_field + b"Subject: " + piece * (size // len(piece)), 6_000_000
    )


def test_line_shortening_time_is_linear_in_line_length_up_to_smtp_limit() -> None:
    assert_linear_time(shorten_long_lines, lambda length: b"\r\n" + (b"x" * length + b"\r\n") * 1000, MAX_LINE_BYTES)
