"""DKIM signing, verified by mtaq and by dkimpy."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import dkim
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mailauth.dkim import check_dkim, find_signatures
from mtaq.protocols.mailauth.dkim_canonical import parse_canonicalization
from mtaq.protocols.mailauth.dkim_message import MAX_HEADER_BYTES, SignedMessage
from mtaq.protocols.mailauth.dkim_sign import MAX_FIELDS, CannotSign, Signer, build_signatures, normalize_signing_name
from mtaq.protocols.mailauth.dkim_tags import parse_tags
from tests.support.dkim_signer import MESSAGE
from tests.support.keys import ed25519_pem, ed25519_record, rsa_pem, rsa_record, signing_key
from tests.support.zones import Zones, run_with_zones

NOW = datetime(2025, 12, 1, tzinfo=UTC)
ZONES: Zones = {
    "s1._domainkey.example.com": {"TXT": [rsa_record()]},
    "ed._domainkey.example.com": {"TXT": [ed25519_record()]},
}


def rsa_signer(**changes: Any) -> Signer:
    return Signer(**{"domain": "example.com", "selector": "s1", "key": signing_key(rsa_pem())} | changes)


def ed25519_signer(**changes: Any) -> Signer:
    return Signer(**{"domain": "example.com", "selector": "ed", "key": signing_key(ed25519_pem())} | changes)


def signed(content: bytes, *signers: Signer) -> bytes:
    return b"".join([*build_signatures(SignedMessage(content), signers or (rsa_signer(),), now=NOW), content])


def dkim_results(content: bytes, now: datetime = NOW) -> list[str]:
    result = run_with_zones(check_dkim(find_signatures(SignedMessage(content)), now=now), ZONES)
    return [item["dkim"] for item in result.to_json()]


def accepted_by_dkimpy(content: bytes, index: int = 0) -> bool:
    def lookup(name: bytes, timeout: int = 5) -> bytes:
        return str(ZONES[name.decode().rstrip(".")]["TXT"][0]).encode()

    return bool(dkim.DKIM(content).verify(idx=index, dnsfunc=lookup))


def tags(content: bytes) -> dict[str, str]:
    [first, *_] = SignedMessage(content).get_all(b"dkim-signature")
    return parse_tags(first.value)


def names(content: bytes) -> list[str]:
    return "".join(tags(content)["h"].split()).split(":")


@pytest.mark.parametrize("canonicalization", ["simple/simple", "simple/relaxed", "relaxed/simple", "relaxed/relaxed"])
@pytest.mark.parametrize("make", [rsa_signer, ed25519_signer])
def test_signature_verifies_in_mtaq_and_dkimpy(canonicalization: str, make: Any) -> None:
    content = signed(MESSAGE, make(canonicalization=parse_canonicalization(canonicalization)))
    assert dkim_results(content) == ["pass"]
    assert accepted_by_dkimpy(content)


def test_multiple_signatures_verify_independently() -> None:
    content = signed(MESSAGE, ed25519_signer(), rsa_signer())
    assert dkim_results(content) == ["pass", "pass"]
    assert [accepted_by_dkimpy(content, index) for index in (0, 1)] == [True, True]
    assert tags(content)["a"] == "ed25519-sha256"


def test_signature_has_expected_tags_and_is_folded() -> None:
    """See RFC 6376 §3.5."""
    content = signed(MESSAGE, rsa_signer(lifetime=timedelta(days=7)))
    dkim_tags = tags(content)
    assert (dkim_tags["v"], dkim_tags["a"], dkim_tags["c"], dkim_tags["d"], dkim_tags["s"]) == (
        "1", "rsa-sha256", "relaxed/relaxed", "example.com", "s1",
    )  # fmt: skip
    assert (dkim_tags["i"], int(dkim_tags["t"]), int(dkim_tags["x"])) == (
        "@example.com",
        NOW.timestamp(),
        NOW.timestamp() + 604_800,
    )
    field = content.removesuffix(MESSAGE)
    assert max(map(len, field.split(b"\r\n"))) <= 78
    assert field.endswith(b"\r\n")


def test_recommended_and_configured_headers_are_signed() -> None:
    """See RFC 6376 §5.4.1."""
    more = (
        b"Received: from x\r\nReturn-Path: <x@y>\r\nList-Unsubscribe-Post: List-Unsubscribe=One-Click\r\n"
        b"Feedback-ID: 1\r\nX-Other: 2\r\nCc: a@b.test\r\nCc: c@d.test\r\n"
    )
    content = signed(more + MESSAGE, rsa_signer(extra_headers=(b"feedback-id", b"x-absent")))
    assert names(content) == [
        "from", "from", "subject", "to", "cc", "cc", "list-unsubscribe-post", "feedback-id",
    ]  # fmt: skip
    assert dkim_results(content) == ["pass"]


@pytest.mark.parametrize(
    ("oversigned", "expected"),
    [
        (None, ["from", "from", "subject", "subject", "to", "to"]),
        (frozenset({b"from", b"reply-to"}), ["from", "from", "reply-to", "subject", "to"]),
    ],
)
def test_adding_an_oversigned_header_breaks_signature(oversigned: frozenset[bytes] | None, expected: list[str]) -> None:
    content = signed(MESSAGE, rsa_signer(oversigned=oversigned))
    assert names(content) == expected
    added = expected[2] if oversigned else "subject"
    assert dkim_results(f"{added}: x\r\n".encode() + content) == ["fail"]


def test_adding_a_from_header_breaks_signature() -> None:
    """See RFC 6376 §8.15."""
    assert dkim_results(b"From: Bank <bank@example.net>\r\n" + signed(MESSAGE)) == ["fail"]


def test_all_from_headers_are_signed_and_oversigned() -> None:
    content = signed(b"From: x@example.com\r\n" + MESSAGE)
    assert names(content)[:3] == ["from"] * 3
    assert dkim_results(content) == ["pass"]


def test_number_of_signed_repeats_of_a_header_is_capped() -> None:
    content = signed(b"To: a@b.test\r\n" * 1000 + MESSAGE)
    assert names(content).count("to") == MAX_FIELDS
    assert dkim_results(content) == ["pass"]


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"Subject: x\r\n\r\n", "no From header"),
        (b"", "no From header"),
        (b"From: a@b.test\r\n" * (MAX_FIELDS + 1), "too many From headers"),
        (b"From: a@b.test\nSubject: x\r\n\r\n", "the header section contains a bare CR or LF"),
        (
            b"From: a@b.test\r\nX: " + b"y" * MAX_HEADER_BYTES + b"\r\n\r\n",
            f"the header section exceeds {MAX_HEADER_BYTES} bytes",
        ),
    ],
    ids=["no From", "nothing", "many From", "bare LF", "long"],
)
def test_message_without_from_or_with_invalid_headers_is_not_signed(content: bytes, reason: str) -> None:
    with pytest.raises(CannotSign, match=reason):
        signed(content)


def test_signature_expires_and_past_expiry_is_rejected() -> None:
    """See RFC 6376 §3.5."""
    content = signed(MESSAGE, rsa_signer(expires_at=NOW + timedelta(hours=1)))
    assert dkim_results(content) == ["pass"]
    assert dkim_results(content, NOW + timedelta(days=1)) == ["policy"]
    with pytest.raises(CannotSign, match="expiry"):
        signed(MESSAGE, rsa_signer(expires_at=NOW))


def test_signs_8bit_content_and_converts_domains_to_a_labels() -> None:
    """See RFC 8616 §5."""
    content = "From: Zoë <zoë@mañana.example>\r\nSubject: é\r\n\r\nü\xff\r\n".encode("latin-1")
    assert dkim_results(signed(content)) == ["pass"]
    assert normalize_signing_name("Mañana.example", "d=", 2) == "xn--maana-pta.example"
    with pytest.raises(CannotSign, match="d= is not a domain name"):
        normalize_signing_name("-", "d=", 2)


@pytest.mark.parametrize("body", [b"", b"\r\n", b"x", b"x\r\n\r\n\r\n", b".\r\n", b"a  b \t\r\n", b"\0" * 70_000])
def test_dkim_signatures_of_edge_case_bodies_verify(body: bytes) -> None:
    """They also verify after SMTP DATA appends a missing final CRLF."""
    for canonicalization in ("simple/simple", "relaxed/relaxed"):
        content = signed(
            b"From: a@example.com\r\n\r\n" + body, rsa_signer(canonicalization=parse_canonicalization(canonicalization))
        )
        assert dkim_results(content) == ["pass"]
        assert content.endswith(b"\r\n") or dkim_results(content + b"\r\n") == ["pass"]


@given(
    st.lists(st.sampled_from([b"From: ", b"To:\t", b"Subject : a", b" fold", b"\r\n", b"x\t y", b"\xff", b":"])),
    st.binary(max_size=200),
)
def test_any_message_that_is_signed_verifies(parts: list[bytes], body: bytes) -> None:
    content = b"From: a@example.com\r\n" + b"".join(parts) + b"\r\n\r\n" + body
    try:
        result = signed(content, ed25519_signer())
    except CannotSign:
        return
    assert dkim_results(result) == ["pass"]
