"""How `mtaq send` reads and completes a message."""

from __future__ import annotations

import io
from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.cli.sendmail.message import (
    add_missing_headers,
    deduplicate,
    parse_address,
    qualify_addresses,
    read_message,
    remove_bcc,
    split_recipients,
)
from mtaq.model.address import Address
from mtaq.protocols.mime.headers import header_end, iter_fields
from mtaq.protocols.mime.recipients import extract_recipients

AUTHOR = Address("ada", "example.org")
NOW = datetime(2026, 11, 21, 9, 0, tzinfo=UTC)


@pytest.mark.parametrize(
    ("text", "dot_ends", "content"),
    [
        (b"a\nb\n", True, b"a\r\nb\r\n"),
        (b"a\r\nb\r", True, b"a\r\nb\r\n"),
        (b"no line end", True, b"no line end\r\n"),
        (b"a\n.\nb\n", True, b"a\r\n"),
        (b"a\r\n.\r\nb\n", True, b"a\r\n"),
        (b"a\n.\nb\n", False, b"a\r\n.\r\nb\r\n"),
        (b"a\n..\n.b\n", True, b"a\r\n..\r\n.b\r\n"),
        (b"", True, b""),
        (b"\xff\x00\n", False, b"\xff\x00\r\n"),
        (b"a\r.\rb\r", True, b"a\r\n"),
    ],
)
def test_input_is_normalized_to_crlf_and_ends_at_lone_dot(text: bytes, dot_ends: bool, content: bytes) -> None:
    assert read_message(io.BytesIO(text), stop_at_dot=dot_ends) == content


MESSAGE = b"Subject: gr\xc3\xbcn\r\nTo: a@x.test\r\n\r\nFrom here on\r\n"
SEPARATOR = b"From a@x.test Fri Dec 18 02:10:07 2026\n"


@pytest.mark.parametrize(
    "text",
    [
        b"\xef\xbb\xbf" + MESSAGE,
        b"\n \r\n" + MESSAGE,
        SEPARATOR + MESSAGE,
        b"\xef\xbb\xbf\n>" + SEPARATOR + MESSAGE,
        b"From - unknown\r\n" + MESSAGE,
        MESSAGE.decode().encode("utf-16"),
        MESSAGE.decode().encode("utf-16-le"),
        MESSAGE.decode().encode("utf-16-be"),
        ("\ufeff" + MESSAGE.decode() + ".\nrest").encode("utf-16-be"),
    ],
)
def test_bom_blank_lines_and_mbox_separator_are_skipped(text: bytes) -> None:
    assert read_message(io.BytesIO(text), stop_at_dot=True) == MESSAGE


@pytest.mark.parametrize(
    ("text", "kept"),
    [
        (b"From now on the disk is full\r\n", b"From now on the disk is full\r\n"),
        (b"\r\nError: disk full\r\n", b"\r\nError: disk full\r\n"),
        (SEPARATOR + b"\r\ntext\r\n", b"\r\ntext\r\n"),
    ],
)
def test_text_without_headers_keeps_its_first_lines(text: bytes, kept: bytes) -> None:
    assert read_message(io.BytesIO(text), stop_at_dot=True) == kept


def completed(content: bytes) -> bytes:
    return add_missing_headers(content, author=AUTHOR, hostname="host.test", now=NOW)


def test_message_with_date_from_and_message_id_is_unchanged() -> None:
    content = b"DATE: x\r\nfrom: y\r\nMessage-Id: z\r\n\r\nbody\r\n"
    assert completed(content) == content


@pytest.mark.parametrize(
    ("content", "body"),
    [
        (b"Subject: a\r\n b\r\n\r\nbody\r\n", b"\r\nbody\r\n"),
        (b"Subject: a\r\nbody without an empty line\r\n", b"\r\nbody without an empty line\r\n"),
        (b"only a body\r\n", b"\r\nonly a body\r\n"),
        (b"\r\nonly a body\r\n", b"\r\nonly a body\r\n"),
        (b"Subject: only fields\r\n", b"\r\n"),
        (b"Error: disk full\r\n", b"\r\nError: disk full\r\n"),
        (b"X-A: 1\r\n\r\nbody\r\n", b"\r\nbody\r\n"),
        (b"From:\r\nDate: \r\n\r\nbody\r\n", b"\r\nbody\r\n"),
        (b"", b"\r\n"),
    ],
)
def test_missing_date_from_and_message_id_are_added(content: bytes, body: bytes) -> None:
    message = completed(content)
    names = [field.name for field in iter_fields(message)]
    assert names[-3:] == [b"Date", b"From", b"Message-ID"]
    assert message[header_end(message) :] == body
    values = {field.name: field.value for field in iter_fields(message)}
    assert values[b"From"] == b"ada@example.org"
    assert values[b"Date"] == b"Sat, 21 Nov 2026 09:00:00 +0000"
    assert values[b"Message-ID"].startswith(b"<20261121090000.")
    assert values[b"Message-ID"].endswith(b"@host.test>")


@pytest.mark.parametrize(
    ("name", "mailbox"),
    [
        ("Cron Daemon", "Cron Daemon <ada@example.org>"),
        ('Ada "A." Countess', '"Ada \\"A.\\" Countess" <ada@example.org>'),
        ("Jörg", "=?utf-8?B?SsO2cmc=?= <ada@example.org>"),
        (" ", "ada@example.org"),
    ],
)
def test_full_name_is_added_to_from_and_quoted_if_needed(name: str, mailbox: str) -> None:
    content = add_missing_headers(b"\r\nx\r\n", author=AUTHOR, full_name=name, hostname="host.test", now=NOW)
    assert next(field.value.decode() for field in iter_fields(content) if field.name == b"From") == mailbox


@pytest.mark.parametrize(
    ("value", "qualified"),
    [
        ("root", "root@host.test"),
        ("root (Cron Daemon)", "root@host.test (Cron Daemon)"),
        (
            "Root <root>, b@x.test,\r\n admin (me, too)",
            "Root <root@host.test>, b@x.test,\r\n admin@host.test (me, too)",
        ),
        ("team: ann, b@x.test;", "team: ann@host.test, b@x.test;"),
        ("undisclosed-recipients:;", "undisclosed-recipients:;"),
        ('"a b"@x.test, "A, B" <b@x.test>, a@[192.0.2.1], <>', '"a b"@x.test, "A, B" <b@x.test>, a@[192.0.2.1], <>'),
        ("Two Words", "Two Words"),
        ("=?utf-8?Q?J=C3=B6rg?=", "=?utf-8?Q?J=C3=B6rg?="),
        ("gr\xfcn <a@x.test>", "gr\xfcn <a@x.test>"),
    ],
)
def test_bare_user_names_are_qualified_with_hostname(value: str, qualified: str) -> None:
    content = "To: {}\r\nSubject: root\r\n\r\nTo: root\r\n"
    assert qualify_addresses(content.format(value).encode("latin-1"), "host.test") == content.format(qualified).encode(
        "latin-1"
    )


@given(st.binary(max_size=200), st.booleans())
def test_arbitrary_input_becomes_a_valid_message(text: bytes, dot_ends: bool) -> None:
    message = completed(read_message(io.BytesIO(text), stop_at_dot=dot_ends))
    assert {b"date", b"from", b"message-id"} <= {field.name.lower() for field in iter_fields(message)}
    assert message.replace(b"\r\n", b"").count(b"\r") == message.replace(b"\r\n", b"").count(b"\n") == 0
    assert header_end(message) < len(message)


def test_recipients_come_from_to_cc_and_bcc_and_bcc_is_removed() -> None:
    content = b"To: A <a@x.test>, b@x.test\r\nBcc: s@x.test\r\n\tt@x.test\r\ncc: a@x.test\r\nFrom: f@x.test\r\n\r\n"
    assert extract_recipients(content) == ["a@x.test", "b@x.test", "s@x.test\tt@x.test", "a@x.test"]
    assert remove_bcc(content) == b"To: A <a@x.test>, b@x.test\r\ncc: a@x.test\r\nFrom: f@x.test\r\n\r\n"


def test_resent_headers_take_precedence_for_recipients() -> None:
    content = b"Resent-To: new@x.test\r\nResent-Bcc: s@x.test\r\nTo: old@x.test\r\nBcc: t@x.test\r\n\r\n"
    assert extract_recipients(content) == ["new@x.test", "s@x.test"]
    assert remove_bcc(content) == b"Resent-To: new@x.test\r\nTo: old@x.test\r\n\r\n"


@pytest.mark.parametrize(
    ("text", "always", "recipients"),
    [
        ("a@x.test,b@x.test", False, ["a@x.test", "b@x.test"]),
        ("a@x.test, B <b@x.test>,", False, ["a@x.test", "b@x.test"]),
        ('"Ada, Countess" <a@x.test>', False, ["a@x.test"]),
        ("root,b@x.test", True, ["root", "b@x.test"]),
        ("a,b@x.test", False, ["a,b@x.test"]),
        ('"a,b"@x.test', True, ['"a,b"@x.test']),
    ],
)
def test_comma_separated_recipients_are_split(text: str, always: bool, recipients: list[str]) -> None:
    """As in a crontab's MAILTO."""
    assert split_recipients(text, allow_unqualified=always) == recipients


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("a@X.test", Address("a", "x.test")),
        (" a@x.test ", Address("a", "x.test")),
        ("Ada <a@x.test>", Address("a", "x.test")),
        ('"Ada, Countess" <a@x.test>', Address("a", "x.test")),
        ("root", Address("root", "host.test")),
        ("jörg@x.test", Address("jörg", "x.test")),
    ],
)
def test_common_address_forms_are_parsed(text: str, address: Address) -> None:
    assert parse_address(text, "host.test") == address


@pytest.mark.parametrize(
    "text", ["", "a@", "@b", "a@b\r\nRCPT TO:<c@d>", "<a@b>, <c@d>", "<>", "a@b c", "x\x00@b.test"]
)
def test_invalid_address_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="is not an address"):
        parse_address(text, "host.test")


def test_duplicate_recipients_are_removed() -> None:
    assert deduplicate([AUTHOR, Address("b", "c"), AUTHOR]) == [AUTHOR, Address("b", "c")]
