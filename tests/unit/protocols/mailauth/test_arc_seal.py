"""ARC sealing, verified by mtaq and by dkimpy."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import dkim
import pytest

from mtaq.protocols.mailauth.arc import check_arc
from mtaq.protocols.mailauth.arc_chain import MAX_INSTANCES, find_chain, find_highest_instance, is_chain_terminated
from mtaq.protocols.mailauth.arc_seal import ChainVerdict, NotSealed, build_arc_set
from mtaq.protocols.mailauth.dkim_message import SignedMessage
from mtaq.protocols.mailauth.dkim_sign import CannotSign, Signer, build_signatures
from mtaq.protocols.mailauth.dkim_tags import parse_tags
from tests.support.dkim_signer import MESSAGE
from tests.support.keys import ed25519_pem, ed25519_record, rsa_pem, rsa_record, signing_key
from tests.support.zones import Zones, run_with_zones

NOW = datetime(2025, 12, 1, tzinfo=UTC)
ZONES: Zones = {
    "s1._domainkey.example.com": {"TXT": [rsa_record()]},
    "ed._domainkey.example.com": {"TXT": [ed25519_record()]},
}
RSA = Signer(domain="example.com", selector="s1", key=signing_key(rsa_pem()))
ED25519 = Signer(domain="example.com", selector="ed", key=signing_key(ed25519_pem()))
RESULTS = b"mx.example.com; spf=pass smtp.mfrom=a@example.net;\r\n\tdkim=none"


def sealed(content: bytes, verdict: ChainVerdict = "none", signer: Signer = RSA, **changes: Any) -> bytes:
    return build_arc_set(content, signer, verdict=verdict, results=RESULTS, now=NOW, **changes) + content


def chain(length: int, signer: Signer = ED25519) -> bytes:
    content = MESSAGE
    for number in range(length):
        content = sealed(content, "pass" if number else "none", signer)
    return content


def verify_chain(content: bytes) -> tuple[str, int]:
    result = run_with_zones(check_arc(find_chain(SignedMessage(content)), now=NOW), ZONES)
    return result.result, result.instances


def header_tags(content: bytes, name: bytes) -> dict[str, str]:
    return parse_tags(SignedMessage(content).get_all(name)[0].value)


@pytest.mark.parametrize("signer", [RSA, ED25519], ids=["rsa", "ed25519"])
@pytest.mark.parametrize("length", [1, 2, 3])
def test_sealed_chain_passes_verification(signer: Signer, length: int) -> None:
    assert verify_chain(chain(length, signer)) == ("pass", length)


def test_dkimpy_verifies_sealed_chain() -> None:
    def lookup(name: bytes, timeout: int = 5) -> bytes:
        return str(ZONES[name.decode().rstrip(".")]["TXT"][0]).encode()

    verdict, results, reason = dkim.arc_verify(chain(3, RSA), dnsfunc=lookup)
    assert (verdict, len(results)) == (b"pass", 3), reason


def test_arc_set_has_expected_tags_and_results() -> None:
    content = b"".join([*build_signatures(SignedMessage(MESSAGE), [RSA], now=NOW), MESSAGE])
    content = sealed(
        content, signer=Signer(domain="example.com", selector="s1", key=RSA.key, extra_headers=(b"x-other",))
    )
    seal_, signature = header_tags(content, b"arc-seal"), header_tags(content, b"arc-message-signature")
    assert [*seal_] == ["a", "b", "cv", "d", "i", "s", "t"]
    assert (seal_["cv"], seal_["i"], seal_["d"]) == ("none", "1", "example.com")
    assert "".join(signature["h"].split()) == "from:from:subject:to:dkim-signature"
    (results,) = SignedMessage(content).get_all(b"arc-authentication-results")
    assert results.raw == b"ARC-Authentication-Results: i=1; " + RESULTS
    assert all(len(line) <= 998 for line in content.split(b"\r\n"))


def test_expiry_tag_is_in_message_signature_but_not_in_seal() -> None:
    """See RFC 8617 §4.1.3."""
    signer = Signer(domain="example.com", selector="s1", key=RSA.key, lifetime=timedelta(days=1))
    content = sealed(MESSAGE, signer=signer)
    assert "x" in header_tags(content, b"arc-message-signature")
    assert "x" not in header_tags(content, b"arc-seal")
    assert verify_chain(content) == ("pass", 1)


def test_broken_chain_is_sealed_with_cv_fail() -> None:
    """Such a seal covers only its own ARC set (RFC 8617 §5.1.2)."""
    broken = chain(2).replace(b"cv=pass", b"cv=none")
    content = sealed(broken, "fail")
    assert (header_tags(content, b"arc-seal")["cv"], header_tags(content, b"arc-seal")["i"]) == ("fail", "3")
    alone = build_arc_set(broken, ED25519, verdict="fail", results=RESULTS, now=NOW)
    without = b"".join(field.raw + b"\r\n" for field in SignedMessage(alone).fields)
    other = broken.replace(b"spf=pass", b"spf=fail", 1)
    assert without == build_arc_set(other, ED25519, verdict="fail", results=RESULTS, now=NOW)


def test_chain_ending_in_cv_fail_is_not_sealed_again() -> None:
    """See RFC 8617 §5.1 step 2."""
    given_up = sealed(chain(1), "fail")
    assert is_chain_terminated(SignedMessage(given_up))
    with pytest.raises(NotSealed, match="cv=fail"):
        sealed(given_up, "fail")


def test_malformed_arc_headers_are_sealed_with_cv_fail() -> None:
    content = b"ARC-Seal: nonsense\r\n" + MESSAGE
    assert find_highest_instance(SignedMessage(content)) == 0
    assert header_tags(sealed(content, "fail"), b"arc-seal")["cv"] == "fail"
    assert header_tags(sealed(content, "none"), b"arc-seal")["cv"] == "fail"


def test_message_with_chain_removed_is_sealed_with_cv_none() -> None:
    assert header_tags(sealed(MESSAGE, "pass"), b"arc-seal")["cv"] == "none"


def test_chain_modified_after_verification_is_not_sealed() -> None:
    content = chain(2)
    (newest, _) = SignedMessage(content).get_all(b"arc-seal")
    with pytest.raises(NotSealed, match="modified"):
        sealed(content.replace(newest.raw + b"\r\n", b""), "pass")


def test_chain_of_fifty_sets_is_not_sealed_again() -> None:
    """See RFC 8617 §4.2.1."""
    content = b"ARC-Seal: i=%d; cv=pass\r\n" % MAX_INSTANCES + MESSAGE
    with pytest.raises(NotSealed, match="50"):
        sealed(content, "pass")


def test_message_without_from_cannot_be_sealed() -> None:
    with pytest.raises(CannotSign):
        sealed(b"Subject: x\r\n\r\n")
