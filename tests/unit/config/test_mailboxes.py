"""Parsing of addresses, tags, archive targets and cipher strings."""

from __future__ import annotations

import pytest

from mtaq.config import mailboxes
from mtaq.config.mailboxes import Archive
from mtaq.model.address import Address
from mtaq.protocols.smtp.grammar import parse_mailbox


@pytest.mark.parametrize(
    "text", ["ada@example.org", "a.b+c@EXAMPLE.org", "<ada@example.org>", "a@xn--bcher-kva.example", "a@b", "a@1.b"]
)
def test_address_parsing_agrees_with_smtp_grammar(text: str) -> None:
    assert mailboxes.parse_address(text) == parse_mailbox(text.strip("<>"), strict=True, smtputf8=True)


@pytest.mark.parametrize(
    "text",
    ["", "ada", "@example.org", "ada@", "a b@c.test", "a@b@c", "a..b@c.test", "a@-b.test", "<a@b", "a@b\n", "ä@b.test",
     "x" * 65 + "@b.test", "a@" + "b." * 127 + "b", "a@" + "b" * 64],
)  # fmt: skip
def test_invalid_address_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="expected"):
        mailboxes.parse_address(text)


def test_envelope_sender_list_is_deduplicated_and_rejects_null_sender() -> None:
    assert mailboxes.parse_envelope_senders("a@b.test; <a@b.test>;c@d.test") == (
        Address("a", "b.test"),
        Address("c", "d.test"),
    )
    assert mailboxes.parse_envelope_senders("") == ()
    with pytest.raises(ValueError, match="<>"):
        mailboxes.parse_envelope_senders("a@b.test;<>")


def test_tag_list_is_deduplicated_and_validated() -> None:
    assert mailboxes.parse_tag_list("spring, customer 9,spring,") == ("spring", "customer 9")
    for text in ("a\tb", "x" * 256):
        with pytest.raises(ValueError, match="expected"):
            mailboxes.parse_tag_list(text)


def test_archive_target_is_an_address_or_a_queue() -> None:
    assert mailboxes.parse_archive("journal@example.org") == Archive(address=Address("journal", "example.org"))
    assert mailboxes.parse_archive("journal") == Archive(queue="journal")
    for text in ("journal@", "amq.direct"):
        with pytest.raises(ValueError, match="expected"):
            mailboxes.parse_archive(text)


def test_cipher_string_must_select_a_tls12_cipher() -> None:
    assert mailboxes.validate_cipher_string("ECDHE+AESGCM:!aNULL") == "ECDHE+AESGCM:!aNULL"
    for text in ("NOPE", "TLS_AES_256_GCM_SHA384", "HIGH\0"):
        with pytest.raises(ValueError, match="expected an OpenSSL cipher string"):
            mailboxes.validate_cipher_string(text)
