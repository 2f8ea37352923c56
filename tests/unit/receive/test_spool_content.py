"""Parsing a spool file."""

from __future__ import annotations

import pytest

from mtaq.model.address import Address
from mtaq.receive.spool_content import InvalidSpoolFile, LineEndingConverter, parse_spool_file

pytestmark = pytest.mark.compiled

ADA, GRACE, BOB = Address("ada", "example.org"), Address("grace", "example.com"), Address("bob", "example.net")
FROM_TO = b"From: Ada <ada@example.org>\r\nTo: grace@example.com\r\n"
BODY = b"\r\nhello\r\n"


def reason(content: bytes) -> str:
    """Return the reason why *content* is rejected."""
    with pytest.raises(InvalidSpoolFile) as caught:
        parse_spool_file(content, extract=True)
    return str(caught.value)


def test_recipients_come_from_to_cc_and_bcc_without_duplicates() -> None:
    content = (
        b'From: ada@example.org\r\nTo: "Hopper, Grace" <grace@example.com>, friends: bob@example.net;\r\n'
        b"Cc: grace@example.com\r\nBcc: ada@example.org\r\n\tcarol@example.net\r\nto: carol@example.net\r\n"
    )
    content = content.replace(b"\r\n\tcarol", b",\r\n\tdave")
    read = parse_spool_file(content + BODY, extract=True)
    assert [str(address) for address in read.recipients] == [
        "grace@example.com", "bob@example.net", "ada@example.org", "dave@example.net", "carol@example.net",
    ]  # fmt: skip


def test_bcc_header_is_removed() -> None:
    read = parse_spool_file(FROM_TO + b"Bcc: bob@example.net,\r\n carol@example.net\r\nX: y\r\n" + BODY, extract=True)
    assert read.content == FROM_TO + b"X: y\r\n" + BODY
    assert len(read.recipients) == 3


@pytest.mark.parametrize(
    ("fields", "envelope"),
    [
        (b"X-MQ-Envelope: ada@example.org\r\nReturn-Path: <grace@example.com>\r\nFrom: bob@example.net\r\n", ADA),
        (b"X-MQ-Envelope: <>\r\nFrom: bob@example.net\r\n", None),
        (b"From: bob@example.net\r\nReturn-Path: <grace@example.com>\r\n", GRACE),
        (b"From: bob@example.net\r\nReturn-Path: <>\r\n", None),
        (b"Sender: ada@example.org\r\nFrom: Bob <bob@example.net>\r\n", BOB),
        (b"Sender: ada@example.org\r\nFrom: nobody\r\n", ADA),
        (b"X-MQ-Envelope: nobody\r\nSender: ada@example.org\r\nReturn-Path: <a b@c>\r\n", ADA),
    ],
)
def test_envelope_sender_comes_from_first_valid_sender_header(fields: bytes, envelope: Address | None) -> None:
    """The order is ``X-MQ-Envelope``, ``Return-Path``, ``From``, ``Sender``."""
    assert parse_spool_file(fields + b"To: grace@example.com\r\n" + BODY, extract=True).envelope == envelope


def test_x_mq_envelope_in_spool_file_is_ignored_if_header_extraction_is_off() -> None:
    content = b"x-mq-envelope: bob@example.net\r\n" + FROM_TO + BODY
    read = parse_spool_file(content, extract=False)
    assert read.envelope == ADA
    assert read.content == content


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (b"\x7fELF\x00\x01", "header field"),
        (b"From ada@example.org Sat Nov 21 12:00:00 2026\r\n" + FROM_TO + BODY, "header field"),
        (b"\r\n" + FROM_TO + BODY, "header field"),
        (b"From: ada@example.org\r\n" + BODY, "To, Cc or Bcc"),
        (b"From: ada@example.org\r\nTo: undisclosed-recipients:;\r\n" + BODY, "To, Cc or Bcc"),
        (b"From: ada@example.org\r\nTo: grace@example.com, bob@-.net\r\n" + BODY, "address"),
        (b"To: grace@example.com\r\n" + BODY, "no sender"),
        (FROM_TO + b"X: " + b"x" * 102_400 + b"\r\n" + BODY, "longer than 102400"),
        (FROM_TO + BODY + b"\0\r\n", "NUL"),
        (FROM_TO + b"X: " + b"y" * 70 + b"\r\n" + (b" " + b"z" * 900 + b"\r\n") * 300 + BODY, "longer than 262144"),
        (FROM_TO + b"X: y\r\n" * 998 + BODY, "1000 or more headers"),
        (
            FROM_TO + b"Cc: " + b",\r\n ".join(b"u%d@example.net" % n for n in range(1000)) + b"\r\n" + BODY,
            "1000 or more recipients",
        ),
    ],
    ids=range(12),
)
def test_invalid_file_is_rejected_with_reason(content: bytes, words: str) -> None:
    assert words in reason(content)


@pytest.mark.parametrize("size", [1, 2, 3, 7, 100])
def test_line_endings_become_crlf_at_any_block_size(size: int) -> None:
    text = b"a\nb\r\nc\rd\r\r\ne\n\r\nf\r"
    ends = LineEndingConverter()
    converted = b"".join(ends.feed(text[start : start + size]) for start in range(0, len(text), size)) + ends.finish()
    assert converted == b"a\r\nb\r\nc\r\nd\r\n\r\ne\r\n\r\nf\r\n"
