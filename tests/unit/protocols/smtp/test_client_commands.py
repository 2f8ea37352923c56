"""Parsing EHLO extensions and building MAIL and RCPT commands."""

from __future__ import annotations

import pytest

from mtaq.model.address import Address
from mtaq.model.errors import LocalProtocolError
from mtaq.protocols.smtp.client_commands import (
    PeerExtensions,
    Transaction,
    build_envelope_commands,
    find_incompatibility,
    parse_extensions,
)

pytestmark = pytest.mark.compiled

ALL = PeerExtensions(
    pipelining=True, size=True, eightbitmime=True, smtputf8=True, chunking=True, binarymime=True, starttls=True
)
NONE = PeerExtensions()
ADA, BOB = Address("ada", "example.org"), Address("bob", "example.com")


def transaction(
    sender: Address | None = ADA,
    recipient: Address = BOB,
    content: bytes = b"A: b\r\n\r\n",
    **properties: object,
) -> Transaction:
    return Transaction(reverse_path=sender, forward_paths=(recipient,), content=content, **properties)


def commands(peer: PeerExtensions, **properties: object) -> tuple[bytes, list[bytes]]:
    mail, recipients = build_envelope_commands(transaction(**properties), peer)
    return mail, list(recipients)


@pytest.mark.parametrize(
    ("line", "limit"),
    [
        ("SIZE 1000", 1000),
        ("SIZE", None),
        ("SIZE 0", None),
        ("size 7", 7),
        ("SIZE many", None),
        ("SIZE " + "9" * 30, None),
    ],
)
def test_missing_zero_or_invalid_size_value_means_no_limit(line, limit):
    """See RFC 1870 §4."""
    peer = parse_extensions([line])
    assert peer.size
    assert peer.size_bytes == limit


@pytest.mark.parametrize(
    ("line", "recipients", "transactions"),
    [
        ("LIMITS RCPTMAX=100 MAILMAX=20", 100, 20),
        ("limits rcptmax=7 RCPTDOMAINMAX=1", 7, None),
        ("LIMITS RCPTMAX=0 MAILMAX=-1 RCPTMAX", None, None),
        ("LIMITS", None, None),
    ],
)
def test_parses_limits_extension_and_ignores_invalid_values(line, recipients, transactions):
    """See RFC 9422."""
    peer = parse_extensions([line])
    assert (peer.max_recipients, peer.max_transactions) == (recipients, transactions)


def test_unknown_ehlo_keywords_are_ignored():
    assert parse_extensions(["XCLIENT NAME", "", "ETRN", "VRFY"]) == NONE


def test_auth_mechanisms_are_case_insensitive():
    """See RFC 4954 §3."""
    assert parse_extensions(["auth Plain LOGIN cram-md5"]).auth == {"PLAIN", "LOGIN", "CRAM-MD5"}


def test_mail_parameters_are_sent_only_if_advertised():
    assert commands(NONE) == (b"MAIL FROM:<ada@example.org>\r\n", [b"RCPT TO:<bob@example.com>\r\n"])
    assert commands(ALL)[0] == b"MAIL FROM:<ada@example.org> SIZE=8\r\n"


def test_null_sender_is_sent_as_empty_brackets():
    assert commands(NONE, sender=None)[0] == b"MAIL FROM:<>\r\n"


@pytest.mark.parametrize(
    ("content", "body", "expected"),
    [
        (b"A: b\r\n\r\n\xff\r\n", None, b" BODY=8BITMIME"),
        (b"A: b\r\n\r\n\xff\r\n", "7bit", b" BODY=8BITMIME"),
        (b"A: b\r\n\r\n", "8bitmime", b" BODY=8BITMIME"),
        (b"A: b\r\n\r\n", "7bit", b""),
        (b"A: b\r\n\r\n", "binarymime", b" BODY=BINARYMIME"),
    ],
)
def test_body_parameter_reflects_actual_content(content, body, expected):
    assert commands(ALL, content=content, body=body)[0] == (
        b"MAIL FROM:<ada@example.org> SIZE=%d%b\r\n" % (len(content), expected)
    )


def test_8bit_content_is_sent_unchanged_without_8bitmime():
    """Most other MTAs do the same."""
    assert commands(NONE, content=b"A: b\r\n\r\n\xff\r\n")[0] == b"MAIL FROM:<ada@example.org>\r\n"
    assert find_incompatibility(transaction(content=b"\xff"), NONE) is None


def test_non_ascii_local_part_is_sent_with_smtputf8():
    jörg = Address("jörg", "bücher.example")
    assert commands(ALL, recipient=jörg) == (
        b"MAIL FROM:<ada@example.org> SIZE=8 SMTPUTF8\r\n",
        ["RCPT TO:<jörg@bücher.example>\r\n".encode()],
    )


def test_internationalized_domain_is_sent_as_a_labels_without_smtputf8():
    recipient = Address("bob", "bücher.example")
    for peer in (NONE, ALL):
        mail, recipients = commands(peer, recipient=recipient)
        assert b"SMTPUTF8" not in mail
        assert recipients == [b"RCPT TO:<bob@xn--bcher-kva.example>\r\n"]
    assert find_incompatibility(transaction(recipient=recipient), NONE) is None


@pytest.mark.parametrize(
    ("content", "smtputf8", "expected"),
    [
        ("Subject: ü\r\n\r\n".encode(), True, True),
        ("Subject: ü\r\n\r\n".encode(), False, False),
        ("Subject: u\r\n\r\nü\r\n".encode(), True, False),
        (b"Subject: u\r\n\r\n", True, False),
        ("Subject: ü".encode(), True, True),
    ],
)
def test_utf8_headers_use_smtputf8_only_if_submitted_with_it(content, smtputf8, expected):
    assert (b" SMTPUTF8" in commands(ALL, content=content, smtputf8=smtputf8)[0]) is expected


@pytest.mark.parametrize(
    ("properties", "peer", "expected"),
    [
        ({"body": "binarymime"}, NONE, (554, "5.6.1")),
        ({"body": "binarymime"}, PeerExtensions(chunking=True), (554, "5.6.1")),
        ({"body": "binarymime"}, ALL, None),
        ({"content": b"x" * 11}, PeerExtensions(size=True, size_bytes=10), (552, "5.3.4")),
        ({"content": b"x" * 10}, PeerExtensions(size=True, size_bytes=10), None),
        ({"recipient": Address("jörg", "example.com")}, NONE, (553, "5.6.7")),
        ({"sender": Address("jörg", "example.com")}, NONE, (553, "5.6.7")),
        ({"recipient": Address("jörg", "example.com")}, ALL, None),
    ],
)
def test_unsupported_body_size_or_address_is_detected_before_sending(properties, peer, expected):
    answer = find_incompatibility(transaction(**properties), peer)
    assert (answer and (answer.code, answer.status)) == expected


def test_crlf_in_address_cannot_inject_a_command():
    with pytest.raises(LocalProtocolError):
        commands(NONE, recipient=Address("a\r\nRSET", "example.com"))
