"""Parsing and validation of DKIM public key records."""

from __future__ import annotations

import base64
import subprocess
from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.model.dns import DnsAnswer, DnsStatus
from mtaq.protocols.mailauth.dkim_key import parse_key_record, parse_keys, verify_signature
from mtaq.protocols.mailauth.dkim_signature import SignatureId, VerificationError
from tests.support.dkim_signer import ed25519_key, record, rsa_key, sign

RSA = record(rsa_key())
P = RSA.partition("p=")[2]
DIGEST = b"d" * 32


def answer(*texts: str) -> DnsAnswer:
    """Return a TXT answer split into strings of at most 255 bytes."""
    raw = [text.encode() for text in texts]
    return DnsAnswer(DnsStatus.RECORDS, tuple(tuple(t[at : at + 255] for at in range(0, len(t), 255)) for t in raw))


def problem(text: str, algorithm: str = "rsa-sha256") -> tuple[str, str]:
    with pytest.raises(VerificationError) as caught:
        parse_key_record(text.encode(), algorithm)
    return caught.value.result, caught.value.reason


def der(bits: int, *, exponent: int = 65_537, private: bool = False) -> str:
    """Generate a base64 key with OpenSSL, for parameters that `cryptography` does not allow."""
    options = ["-algorithm", "RSA", "-pkeyopt", f"rsa_keygen_bits:{bits}", "-pkeyopt", f"rsa_keygen_pubexp:{exponent}"]
    generated = subprocess.run(
        ["openssl", "genpkey", *options, "-outform", "DER"], capture_output=True, check=True
    ).stdout
    if not private:
        turn = ["openssl", "pkey", "-inform", "DER", "-pubout", "-outform", "DER"]
        generated = subprocess.run(turn, input=generated, capture_output=True, check=True).stdout
    return base64.b64encode(generated).decode()


@pytest.mark.parametrize(
    "text",
    [
        RSA,
        f"p={P}",
        f"v=DKIM1; h=sha1:sha256; s=email:x; t=y; n=for all; x=1; p={P[:90]} \t {P[90:]};",
        f"k=rsa;s=;p={P}",
    ],
    ids=count(),
)
def test_rsa_key_record_is_parsed(text: str) -> None:
    """Missing tags have defaults; whitespace and unknown tags are ignored (RFC 6376 §3.6.1)."""
    (key,) = parse_keys(answer(text), "rsa-sha256")
    assert key.verifies(base64.b64decode(sign(rsa_key(), DIGEST)), DIGEST)
    assert not key.verifies(b"x" * 256, DIGEST)
    assert not key.verifies(b"", DIGEST)


def test_ed25519_key_record_is_parsed() -> None:
    """See RFC 8463 §4."""
    (key,) = parse_keys(answer(record(ed25519_key())), "ed25519-sha256")
    assert key.verifies(base64.b64decode(sign(ed25519_key(), DIGEST)), DIGEST)
    assert not key.verifies(b"x" * 64, DIGEST)
    assert not key.verifies(b"x", DIGEST)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("v=DKIM1; p=", "the key has been revoked"),
        ("v=DKIM1; k=rsa", "the DNS record is not a DKIM key record"),
        (f"v=DKIM2; p={P}", "the DNS record is not a DKIM key record"),
        (f"v=DKIM1; k=ed25519; p={P}", "the key type does not match the signature algorithm"),
        (f"v=DKIM1; k=RSA; p={P}", "the key type does not match the signature algorithm"),
        (record(ed25519_key()).replace("k=ed25519", "k=rsa"), "malformed public key"),
        (f"v=DKIM1; h=sha1; p={P}", "the key does not allow SHA-256 (h=)"),
        (f"v=DKIM1; s=other; p={P}", "the key is not valid for email (s=)"),
        (f"v=DKIM1; s=emailx; p={P}", "the key is not valid for email (s=)"),
        (f"v=DKIM1; p={P[:-8]}", "malformed public key"),
        ("v=DKIM1; p=!", "malformed key record: p= is not valid base64"),
        (f"v=DKIM1; p={P}; p={P}", "malformed key record: duplicate tag"),
        ("v=spf1 -all", "the DNS record is not a DKIM key record"),
        ("", "malformed key record: invalid tag list"),
    ],
    ids=count(),
)
def test_revoked_or_unusable_key_is_permerror(text: str, reason: str) -> None:
    assert problem(text) == ("permerror", reason)


@pytest.mark.peers("openssl")
def test_key_of_wrong_type_is_permerror() -> None:
    spki = "MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE="  # Ed25519, RFC 8410 §10.1
    assert problem(f"p={spki}") == ("permerror", "the key type does not match the signature algorithm")
    assert problem(f"p={der(1024, private=True)}") == ("permerror", "malformed public key")
    assert problem(f"k=ed25519; p={P}", "ed25519-sha256") == ("permerror", "malformed public key")
    assert problem(RSA, "ed25519-sha256") == ("permerror", "the key type does not match the signature algorithm")


@pytest.mark.peers("openssl")
@pytest.mark.parametrize("bits", [512, 768])
def test_rsa_key_under_1024_bits_is_rejected(bits: int) -> None:
    """See RFC 8301 §3.2."""
    assert problem(f"p={der(bits)}") == ("policy", f"the key is too short: {bits} bits (RFC 8301 requires 1024)")


@pytest.mark.peers("openssl")
def test_oversized_modulus_or_exponent_is_rejected() -> None:
    """Such keys would make verification slow."""
    assert problem(f"p={der(1024, exponent=2**64 + 13)}")[0] == "permerror"
    assert problem(record(rsa_key(4104)))[0] == "permerror"


@pytest.mark.slow
def test_rsa_keys_of_1024_to_4096_bits_are_accepted() -> None:
    """See RFC 8301 §3.2."""
    for bits in (1024, 4096):
        assert parse_key_record(record(rsa_key(bits)).encode(), "rsa-sha256")


def test_missing_record_is_permerror_and_dns_failure_is_temperror() -> None:
    for found, word in (
        (DnsStatus.NO_NAME, "permerror"),
        (DnsStatus.NO_DATA, "permerror"),
        (DnsStatus.FAILED, "temperror"),
    ):
        with pytest.raises(VerificationError) as caught:
            parse_keys(DnsAnswer(found), "rsa-sha256")
        assert caught.value.result == word


def test_unrelated_txt_records_and_other_key_types_are_skipped() -> None:
    """See RFC 6376 §3.6.2.2."""
    several = answer("v=spf1 -all", record(ed25519_key()), RSA, record(rsa_key(1024)))
    assert len(parse_keys(several, "rsa-sha256")) == 2
    assert len(parse_keys(several, "ed25519-sha256")) == 1
    named = SignatureId("example.com", "s1", algorithm="rsa-sha256")
    verify_signature(named, several, base64.b64decode(sign(rsa_key(1024), DIGEST)), DIGEST)


def test_strict_flag_rejects_subdomains_and_testing_flag_is_reported() -> None:
    named = SignatureId("example.com", "s1", algorithm="rsa-sha256")
    value = base64.b64decode(sign(rsa_key(), DIGEST))
    strict, testing = answer(record(rsa_key(), "t=s;")), answer(record(rsa_key(), "t=y:s;"))
    verify_signature(named, strict, value, DIGEST)
    with pytest.raises(VerificationError) as caught:
        verify_signature(named, strict, value, DIGEST, exact_domain=False)
    assert caught.value.result == "permerror"
    with pytest.raises(VerificationError, match="t=y") as caught:
        verify_signature(named, testing, value, b"x" * 32)
    assert caught.value.result == "fail"


@given(st.binary(max_size=300), st.sampled_from(["rsa-sha256", "ed25519-sha256"]))
def test_arbitrary_record_parses_or_raises_verification_error(raw: bytes, algorithm: str) -> None:
    for published in (raw, b"p=" + base64.b64encode(raw), b"k=ed25519; p=" + base64.b64encode(raw)):
        try:
            key = parse_key_record(published, algorithm)
        except VerificationError:
            continue
        assert not key.verifies(raw, DIGEST)
